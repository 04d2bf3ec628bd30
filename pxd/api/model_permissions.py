"""Restricts an API key to the models that it was created for."""

from starlette.requests import Request

from pxd.api.callers import caller_of
from pxd.api.daemon import Daemon
from pxd.api.errors import ApiError
from pxd.models.catalogue import asked_for
from pxd.views.status_types import ClusterStatus


def permitted(request: Request, daemon: Daemon, asked: str | None) -> str | None:
    """Resolve the requested model name, which may be an alias. Raises `ApiError` if its key is for
    other models."""
    asked = asked and daemon.model_settings.resolve(asked)
    key = caller_of(request).key
    if key is None or not key.models:
        return asked
    served = _sources(daemon.status())
    allowed = {name for each in key.models if (name := asked_for(each, served))}
    names = (asked,) if asked else key.models
    found = next(filter(None, (asked_for(each, served) for each in names)), None)
    if found is None and asked in key.models:
        # The ingress says why it is not served, and when to ask again.
        return asked
    if found not in allowed:
        raise ApiError(
            403,
            f"The API key {key.name} is for {', '.join(key.models)} only",
            type="permission_error",
            param="model",
            code="model_not_allowed",
        )
    return found


def usable_models(request: Request, status: ClusterStatus) -> set[str]:
    """The models, loaded or on disk, that the request's caller would get answers from."""
    caller, sources = caller_of(request), _sources(status)
    names = {model.name for model in status.models if model.state != "stopping"}
    if caller.may_load:
        names |= {model.name for model in status.stored if model.complete}
    if caller.key is not None and caller.key.models:
        names &= {asked_for(each, sources) for each in caller.key.models}
    return names


def _sources(status: ClusterStatus) -> dict[str, str]:
    stored = {model.name: model.source for model in status.stored}
    return stored | {model.name: model.source for model in status.models}
