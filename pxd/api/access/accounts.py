"""Finds out which account on this machine has sent a request."""

import os

from starlette.requests import Request

from pxd.api.access.control_token import is_local_connection
from pxd.api.access.known_hosts import parse_ip_address
from pxd.api.access.proxies import is_forwarded
from pxd.api.http.http_connection import ConnectionUsage
from pxd.machine.socket_owner import SocketAddress, find_socket_owner


def find_account(request: Request) -> int | None:
    """Return the client's user id. None if it is unknown, on another machine, or behind a proxy."""
    return None if is_forwarded(request) else find_connecting_account(request)


def find_connecting_account(request: Request) -> int | None:
    """Return the user id of the program at the other end, which may be a proxy."""
    usage: ConnectionUsage | None = getattr(request.state, "usage", None)
    if usage is None or not is_local_connection(request):
        return None
    if usage.account is None:
        client_host, client_port = request.scope["client"]
        server_host, server_port = request.scope["server"]
        client = parse_ip_address(client_host)
        server = parse_ip_address(server_host)
        if client and server:
            usage.account = find_socket_owner(
                SocketAddress(client, client_port), SocketAddress(server, server_port)
            )
    return usage.account


def is_daemons_account(request: Request) -> bool:
    """Whether the client runs as the daemon's user or as root, and so can read its files."""
    return find_account(request) in (os.geteuid(), 0)
