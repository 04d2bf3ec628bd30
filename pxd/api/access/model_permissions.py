"""Restricts an API key to the models that it was created for."""

from collections.abc import Iterable

from starlette.requests import Request

from pxd.api.access.callers import get_caller
from pxd.api.daemon import Daemon
from pxd.api.errors import ApiError
from pxd.api_types.status import ClusterStatus
from pxd.models.catalog import match_model_name
from pxd.serving.requests.generation import LoadForbidden


async def resolve_permitted_model(
    request: Request, daemon: Daemon, requested: str | None, capability: str = "completion"
) -> str | None:
    """Resolve the requested model name or alias, and check that the caller's key may use it.

    If no model is requested, a restricted key gets its default model for `capability`.
    Raises `ApiError` (403) if the key is for other models.
    """
    if requested:
        requested = daemon.model_settings.resolve(requested)
    caller = get_caller(request)
    key = caller.key
    # A key that lists no models may use all.
    if key is None or not key.models:
        return requested
    status = daemon.status()
    sources = _map_names_to_sources(status)
    allowed = _match_models(key.models, sources)
    if not requested and allowed:
        return await daemon.loader.find(
            None, capability, may_load=caller.may_load, permitted=allowed
        )
    model = match_model_name(requested, sources) if requested else None
    if model is None and requested in key.models:
        # The key allows this model, but the cluster lacks it. A later error explains that.
        return requested
    if model not in allowed:
        raise ApiError(
            403,
            f"The API key {key.name} is for {', '.join(key.models)} only",
            type="permission_error",
            param="model",
            code="model_not_allowed",
        )
    return model


def require_usable(request: Request, daemon: Daemon, model: str) -> None:
    """Keep a key that may not load models from starting an unloaded model's tokenizer."""
    if not get_caller(request).may_load and model not in usable_models(request, daemon.status()):
        raise LoadForbidden(f"{model} is not loaded, and this API key may use only loaded models")


def usable_models(request: Request, status: ClusterStatus) -> set[str]:
    """Return the models, loaded or on disk, that the request's caller can use."""
    caller = get_caller(request)
    sources = _map_names_to_sources(status)
    names = {model.name for model in status.models if model.state != "stopping"}
    if caller.may_load:
        names |= {model.name for model in status.stored if model.complete}
        # Clients take the first listed model, and requests wait for the default's machine.
        names |= {status.default_model} & set(status.offline_models)
    if caller.key is not None and caller.key.models:
        names &= {match_model_name(name, sources) for name in caller.key.models}
    return names


def _match_models(names: Iterable[str], sources: dict[str, str]) -> list[str]:
    """Return the cluster's model for each of the `names` that matches one."""
    matches = (match_model_name(name, sources) for name in names)
    return [model for model in matches if model]


def _map_names_to_sources(status: ClusterStatus) -> dict[str, str]:
    """Map the name of each model to its source, even if its machines are away."""
    stored = {model.name: model.source for model in status.stored}
    return status.offline_models | stored | {model.name: model.source for model in status.models}
