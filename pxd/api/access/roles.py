"""Enforces what an API key's role allows, and where a key with the role `admin` works."""

import shlex

from starlette.requests import Request

from pxd.api.access.control_token import has_local_host_header, is_local_connection
from pxd.api.access.proxies import is_forwarded, is_forwarded_from_tls
from pxd.api.access.sign_in import is_encrypted
from pxd.api.errors import forbidden
from pxd.cluster.api_keys import ApiKey, Role
from pxd.settings import is_loopback
from pxd.views.formats import sanitize
from pxd.views.messages import with_lines

_RIGHTS: dict[Role, str] = {
    "user": "use models, and read the status and its own usage",
    "metrics": "read the metrics, the health checks and its own usage",
    "admin": "manage models, settings, keys, requests and drains",
}


def require_role(request: Request, key: ApiKey, allowed: frozenset[Role]) -> None:
    """Raise `ApiError` (403) unless the key has an `allowed` role, and may use this connection."""
    name = sanitize(key.name)
    if key.role == "admin" and not _is_private(request):
        raise forbidden(
            with_lines(
                f"the admin key {name} works only over TLS, or directly on loopback",
                "Use an https:// address; see `pxd help sharing`",
                "If others can listen on this network, have the key revoked",
            )
        )
    if key.role == "admin" and key.models:
        # Two changes can merge into such a key. It would have power over every model.
        problem = f"the admin key {name} has --models, which cannot limit what it manages"
        remedy = f"Its owner can lift that limit: `pxd key set {shlex.quote(name)} --models all`"
        raise forbidden(with_lines(problem, remedy))
    if key.role in allowed:
        return
    if not allowed:
        remedy = "No API key may do this. Run it on that machine, as the user who started pxd"
    else:
        remedy = with_lines(
            f"This needs a key with the role {'user' if 'user' in allowed else 'admin'}",
            "Or run it on that machine, as the user who started pxd and without PXD_API_KEY",
        )
    problem = f"the API key {name} has the role {key.role}, so it may only {_RIGHTS[key.role]}"
    raise forbidden(with_lines(problem, remedy))


def _is_private(request: Request) -> bool:
    """Whether nobody on the network can have read the request."""
    if "x-forwarded-proto" in request.headers and not is_forwarded_from_tls(request):
        return False  # The proxy may speak TLS with this node, but not with its client.
    if request.app.state.daemon.sharing.has_plain_proxy and is_local_connection(request):
        return False  # Its clients look like local programs, and may write any header themselves.
    if is_encrypted(request):
        return True
    is_from_loopback = request.client is not None and is_loopback(request.client.host)
    return is_from_loopback and has_local_host_header(request) and not is_forwarded(request)
