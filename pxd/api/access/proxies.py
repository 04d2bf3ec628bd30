"""Reads what a reverse proxy says about its client. A proxy that says nothing cannot be noticed."""

from starlette.requests import Request

_CLIENT_HEADERS = ("x-forwarded-for", "x-real-ip")
_PROXY_HEADERS = ("forwarded", "via", "x-forwarded-host", "x-forwarded-proto", *_CLIENT_HEADERS)


def is_forwarded(request: Request) -> bool:
    return any(header in request.headers for header in _PROXY_HEADERS)


def forwarded_clients(request: Request) -> list[str]:
    """Return the addresses of the client and of earlier proxies."""
    lines = (line for header in _CLIENT_HEADERS for line in request.headers.getlist(header))
    return [address.strip() for line in lines for address in line.split(",")]


def is_forwarded_from_tls(request: Request) -> bool:
    # A proxy may add its header to one that the client has sent.
    return set(request.headers.getlist("x-forwarded-proto")) == {"https"}
