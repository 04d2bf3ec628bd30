"""Decides which models and variants a caller may use.

An API key may be limited to some names. A variant and its model do not include each other. Only the
owner's apps see Ollama's models that nobody has pulled; see `private_names.py`.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from starlette.requests import Request

from pxd.api.access.callers import get_caller
from pxd.api.access.private_names import sees_unpulled_models
from pxd.api.daemon import Daemon
from pxd.api.errors import ApiError
from pxd.api_types.status import ClusterStatus
from pxd.cluster.aliases import find_spelling
from pxd.cluster.api_keys import ApiKey
from pxd.cluster.model_names import find_similar_names
from pxd.cluster.model_settings import NamedVariant
from pxd.models.catalog import match_model_name
from pxd.planning.model import encoder_task_from_capabilities
from pxd.serving.requests.find_model import make_unknown_model_error
from pxd.serving.requests.generation import LoadForbidden, UnknownModel
from pxd.settings import DEMO_MODEL
from pxd.views.chat_models import capabilities_by_model


class PermittedModel(NamedTuple):
    model: str | None
    """None for the default model."""
    variant: NamedVariant | None = None


async def resolve_permitted_model(
    request: Request, daemon: Daemon, requested: str | None, capability: str = "completion"
) -> PermittedModel:
    """Resolve the requested model, variant or alias, and check that the caller may use it.

    If no model is requested, a restricted key gets its default model for `capability`.
    Raises `ApiError` (403) if the key is for other models, `UnknownModel` and `ChoiceError`.
    """
    if not requested:
        return await _choose_default(request, daemon, capability)
    settings = daemon.model_settings
    key = get_caller(request).key
    # A key that lists no models may use all.
    if key is not None and key.models:
        name = _match_key(key, settings.follow_alias(requested), daemon.status())
    else:
        if sees_unpulled_models(request) and not await daemon.models.unpulled.use(requested):
            await _suggest_unpulled_models(request, daemon, requested, capability)
        name = settings.follow_alias(requested)
    if settings.table.private_names and not sees_unpulled_models(request):
        name = _avoid_private_name(request, daemon, name, capability)
    table = settings.table
    variant = table.find_variant(name)
    exact = variant.name if variant else match_model_name(name, table.sources)
    return await _resolve(daemon, exact) if exact else PermittedModel(name)


async def _resolve(daemon: Daemon, name: str) -> PermittedModel:
    variant = await daemon.models.loads.resolve(name)
    return PermittedModel(variant.model if variant else name, variant)


async def _choose_default(request: Request, daemon: Daemon, capability: str) -> PermittedModel:
    caller = get_caller(request)
    table = daemon.model_settings.table
    names = []
    if caller.key is not None and caller.key.models:
        names = _list_allowed(caller.key, daemon.status())
        if not names:
            raise _not_allowed_error(caller.key)
    elif not (table.variants or any(entry.has_modelfile for entry in table.names)):
        return PermittedModel(None)
    name = await daemon.loader.find_default(capability, may_load=caller.may_load, permitted=names)
    # A tokenizer's route tells the last resort from a request for it.
    return await _resolve(daemon, name) if names or name != DEMO_MODEL else PermittedModel(None)


def _match_key(key: ApiKey, requested: str, status: ClusterStatus) -> str:
    """Return the exact name that a restricted key asks for. Raises `ApiError` (403)."""
    name = _match_name(requested, status)
    if name is None and requested in key.models:
        # The key allows this model, but the cluster lacks it. A later error explains that.
        return requested
    if name is None or name not in _list_allowed(key, status):
        raise _not_allowed_error(key)
    return name


def _not_allowed_error(key: ApiKey) -> ApiError:
    return ApiError(
        403,
        f"The API key {key.name} is for {', '.join(key.models)} only",
        type="permission_error",
        param="model",
        code="model_not_allowed",
    )


def _avoid_private_name(request: Request, daemon: Daemon, name: str, capability: str) -> str:
    """Return what `name` would mean without the private names. Raises `UnknownModel`."""
    table = daemon.model_settings.table
    exact = name if table.find_variant(name) else match_model_name(name, table.sources)
    if exact not in table.private_names:
        return name
    key = get_caller(request).key
    if not (key and key.models) and (model := match_model_name(name, table.public_sources)):
        return model
    raise _unknown_model_error(name, _list_capabilities(request, daemon.status()), capability)


async def _suggest_unpulled_models(
    request: Request, daemon: Daemon, name: str, capability: str
) -> None:
    """Raise `UnknownModel` if an unknown name resembles one that only the owner's apps see. The
    usual error, which anybody may get, does not mention those."""
    status = daemon.status()
    listed = await daemon.models.unpulled.list_all()
    unpulled = {model.name: model.summary.capabilities for model in listed}
    if find_similar_names(name, [*unpulled, *status.private]):
        raise _unknown_model_error(name, _list_capabilities(request, status) | unpulled, capability)


def _list_capabilities(request: Request, status: ClusterStatus) -> dict[str, Sequence[str]]:
    capabilities = capabilities_by_model(status)
    return {name: capabilities.get(name, ()) for name in sorted(usable_models(request, status))}


def _unknown_model_error(
    name: str, usable: Mapping[str, Sequence[str]], capability: str
) -> UnknownModel:
    if not capability:
        return make_unknown_model_error(name, list(usable), task=None)
    task = encoder_task_from_capabilities([capability])
    capable = [model for model in usable if encoder_task_from_capabilities(usable[model]) == task]
    return make_unknown_model_error(name, capable, task=task)


def require_usable(request: Request, daemon: Daemon, name: str) -> None:
    """Keep a key that may not load models from starting an unloaded model's tokenizer."""
    if not get_caller(request).may_load and name not in usable_models(request, daemon.status()):
        raise LoadForbidden(f"{name} is not loaded, and this API key may use only loaded models")


def usable_models(request: Request, status: ClusterStatus) -> set[str]:
    """Return the models, loaded or on disk, and their variants that the caller can use."""
    caller = get_caller(request)
    names = {model.name for model in status.models if model.state != "stopping"}
    names |= {name for name, load in status.shared_loads.items() if load in names}
    if caller.may_load:
        names |= {model.name for model in status.stored if model.complete}
        # Clients take the first listed model, and requests wait for the default's machine.
        names |= {status.default_model} & set(status.offline_models)
    names |= {variant for variant, model in status.variants.items() if model in names}
    if caller.key is not None and caller.key.models:
        names &= set(_list_allowed(caller.key, status))
    return names if sees_unpulled_models(request) else names - set(status.private)


def _list_allowed(key: ApiKey, status: ClusterStatus) -> list[str]:
    """Return the cluster's model or variant for each of a key's names that matches one."""
    return list(filter(None, (_match_name(name, status) for name in key.models)))


def _match_name(name: str, status: ClusterStatus) -> str | None:
    variant = find_spelling(name, status.variants)
    return variant or match_model_name(name, _map_names_to_sources(status))


def _map_names_to_sources(status: ClusterStatus) -> dict[str, str]:
    """Map the name of each model to its source, even if its machines are away. A private name is
    left out, so that the owner's use of it does not change what a key's names mean."""
    stored = {model.name: model.source for model in status.stored}
    sources = status.offline_models | stored | {model.name: model.source for model in status.models}
    return {name: source for name, source in sources.items() if name not in status.private}
