"""Lets a program control the daemon only if it can read the daemon's data directory.

The program must send the token of `daemon.json`, which only the daemon's user can read and which
changes with every start. A web page in a browser on this machine does not know the token, and may
send the header only from an origin in `--cors`. The Host header gives away a page that points its
own name at this machine (DNS rebinding).
"""

import hmac

from starlette.requests import Request

from pxd.api.access.known_hosts import parse_host_header, parse_ip_address
from pxd.api.access.proxies import is_forwarded
from pxd.api.errors import forbidden

CONTROL_HEADER = "X-Pxd-Control"


def is_local_address(request: Request, host: str) -> bool:
    """Whether an IP address is loopback, or the address on which the request came in."""
    server = request.scope.get("server")
    address = parse_ip_address(host)
    listening = parse_ip_address(str(server[0])) if server else None
    return address is not None and (address.is_loopback or address == listening)


def is_local_connection(request: Request) -> bool:
    """Whether the connection comes from this machine. Its other end may still be a proxy."""
    return is_local_address(request, request.client.host if request.client else "")


def has_local_host_header(request: Request) -> bool:
    """Whether the request's Host header names this machine."""
    name = parse_host_header(request)
    return name == "localhost" or is_local_address(request, name)


def require_local_client(request: Request) -> None:
    """Raises `ApiError` 403 unless the request is from a program on the daemon's machine."""
    if is_forwarded(request) or not is_local_connection(request):
        raise forbidden("only programs on the machine that runs pxd may do this")
    if not has_local_host_header(request):
        raise forbidden(
            "the Host header names neither this machine's loopback nor the listening address"
        )


def require_control_token(request: Request, token: str) -> None:
    """Raises `ApiError` 403 unless the request may control the daemon with that token."""
    require_local_client(request)
    if not hmac.compare_digest(request.headers.get(CONTROL_HEADER, "").encode(), token.encode()):
        raise forbidden(
            f"the header `{CONTROL_HEADER}` does not hold the token of daemon.json in pxd's "
            "data directory; use the pxd command, as the user that runs pxd"
        )
