"""Keeps Ollama's models that nobody has pulled from everybody but the owner's apps."""

from starlette.requests import Request

from pxd.api.access.callers import get_caller
from pxd.api.daemon import Daemon
from pxd.cluster.model_choice import ChoiceError
from pxd.models.catalog import match_model_name


def sees_unpulled_models(request: Request) -> bool:
    """Whether the caller is the owner, or a program of the daemon's account without a key."""
    # The clients of pxd's proxy look like local programs.
    has_proxy = request.app.state.daemon.sharing.has_proxy
    return get_caller(request).is_owner or (request.state.may_see_paths and not has_proxy)


def list_hidden_names(request: Request) -> frozenset[str]:
    """Return the names that a status must not show to the caller. The model of a variant that it
    may use is not among them, as the variant's state is that of its model."""
    if sees_unpulled_models(request):
        return frozenset()
    daemon: Daemon = request.app.state.daemon
    table = daemon.model_settings.table
    return table.private_names - {variant.model for variant in table.variants.values()}


def refuse_private_name(request: Request, name: str) -> None:
    """Raise `ChoiceError` if `name` means a model or variant that the caller may not know of."""
    daemon: Daemon = request.app.state.daemon
    table = daemon.model_settings.table
    variant = table.find_variant(name)
    exact = variant.name if variant else match_model_name(name, table.sources)
    if exact in table.private_names and not sees_unpulled_models(request):
        raise ChoiceError("unknown_model", f"nobody has pulled {name!r}, and only the owner may")
