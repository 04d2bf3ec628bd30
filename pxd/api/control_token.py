"""Lets a program control the daemon only if it can read the daemon's data directory.

The program must send the token of `daemon.json`, which only the daemon's user can read and which
changes with every start. A web page in a browser on this machine does not know the token, and may
send the header only from an origin in `--cors`. The Host header gives away a page that points its
own name at this machine (DNS rebinding).
"""

import hmac

from starlette.requests import Request

from pxd.api.errors import forbidden
from pxd.api.known_hosts import host_address, host_name

CONTROL_HEADER = "X-Pxd-Control"

_PROXY_HEADERS = ("forwarded", "via", "x-forwarded-for", "x-real-ip")


def _is_here(host: str, listening: str) -> bool:
    """Whether an IP address is loopback, or the address on which the connection came in."""
    address = host_address(host)
    return address is not None and (address.is_loopback or address == host_address(listening))


def require_here(request: Request) -> None:
    """Raises `ApiError` 403 unless the request is from a program on the daemon's machine."""
    server = request.scope.get("server")
    listening = str(server[0]) if server else ""
    client = request.client.host if request.client else ""
    name = host_name(request)
    forwarded = any(header in request.headers for header in _PROXY_HEADERS)
    if forwarded or not _is_here(client, listening):
        raise forbidden("only programs on the daemon's own machine may do this")
    if name != "localhost" and not _is_here(name, listening):
        raise forbidden(
            "the Host header names neither this machine's loopback nor the listening address"
        )


def require_control(request: Request, token: str) -> None:
    """Raises `ApiError` 403 unless the request may control the daemon with that token."""
    require_here(request)
    if not hmac.compare_digest(request.headers.get(CONTROL_HEADER, "").encode(), token.encode()):
        raise forbidden(
            f"the header `{CONTROL_HEADER}` does not hold the token of daemon.json in the daemon's "
            "data directory; use the pxd command, as the user that runs the daemon"
        )
