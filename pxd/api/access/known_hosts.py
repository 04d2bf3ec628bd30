"""Refuses requests whose Host header names neither an address nor this node.

A web page can point its own name at this node (DNS rebinding), and the browser then takes the node
for a part of that page's site. It cannot do that to an address or to a name that nobody can
register, and it has no API key. So only requests that get in without a key are checked.
"""

import ipaddress
import socket
from collections.abc import Iterable

from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from pxd.api.errors import forbidden
from pxd.settings import DEFAULT_HTTP, Settings, is_loopback, parse_endpoint

PRIVATE_DOMAINS = (".internal", ".localhost", ".home.arpa")
"""Public DNS has no names below these. Containers call their host `host.docker.internal`."""


def collect_known_host_names(settings: Settings) -> frozenset[str]:
    """Return the names that lead to this node, and those given with `--known-hosts`."""
    listening, _ = parse_endpoint(settings.http or DEFAULT_HTTP)
    names = {"localhost", listening}
    # Anybody on the LAN can answer for a machine's name, by mDNS or LLMNR, and so rebind it. That
    # gains nothing only where the LAN reaches the node anyway.
    if not is_loopback(listening):
        machine = socket.gethostname()
        node_names = {machine, machine.partition(".")[0], settings.name}
        names |= node_names | {f"{name}.local" for name in node_names}
    return _normalize_names(names) | configured_host_names(settings)


def configured_host_names(settings: Settings) -> frozenset[str]:
    """Return the names in `--known-hosts`."""
    return _normalize_names(settings.known_hosts.split(","))


def _normalize_names(names: Iterable[str]) -> frozenset[str]:
    return frozenset(name.strip().lower().rstrip(".") for name in names) - {""}


class KnownHosts:
    """Middleware that refuses unknown Host headers. It must run after `IdentifyCaller`."""

    def __init__(self, app: ASGIApp, names: frozenset[str]) -> None:
        self._app = app
        self._names = names

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            request = Request(scope)
            name = parse_host_header(request)
            caller = request.state.caller
            is_keyless = not caller.needs_key and caller.key is None
            # Every browser sends a Host header, so a request without one is safe.
            if name and is_keyless and not self._is_allowed(name):
                error = forbidden(
                    f"pxd does not recognize the host name {name!r}; to allow it, start "
                    "pxd with `pxd start --known-hosts NAME`, send an API key, or require "
                    "keys with `pxd share --url URL`"
                )
                await error.response(request)(scope, receive, send)
                return
        await self._app(scope, receive, send)

    def _is_allowed(self, name: str) -> bool:
        return name in self._names or name.endswith(PRIVATE_DOMAINS) or bool(parse_ip_address(name))


def parse_ip_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address, dropping any zone and IPv4 mapping. Return None for other text."""
    try:
        address = ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def parse_host_header(request: Request) -> str:
    """Return the host in the Host header, without port and brackets."""
    header = request.headers.get("host", "").lower()
    if header.startswith("["):
        return header[1:].partition("]")[0]
    return header.partition(":")[0].rstrip(".")
