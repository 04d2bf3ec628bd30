"""Chooses and opens the TCP ports on which a node listens."""

import logging
import socket

import trio

from pxd.settings import parse_endpoint

log = logging.getLogger(__name__)


def choose_endpoint(configured: str | None, default: str) -> tuple[str, int]:
    """Return the host and port to listen on. Both arguments are HOST:PORT.

    A `configured` endpoint is used as it is. If the default port is taken, any free one will do.
    """
    if configured is not None:
        return parse_endpoint(configured)
    host, port = parse_endpoint(default)
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("" if host == "*" else host, port))
        except OSError:
            return host, 0  # Port 0 lets the system choose.
    return host, port


async def listen(host: str, port: int) -> list[trio.SocketListener]:
    """Listen on every address of `host`, all with one port; 0 takes a free one.

    `*` stands for all addresses, including IPv6 if there is any. Raises OSError, with a message for
    people, if that is not possible.
    """
    try:
        if host != "*":
            return await _listen_on_one_port(host, port)
        try:
            # None means both IPv4 and IPv6. If that fails, IPv4 alone may still work.
            return await _listen_on_one_port(None, port)
        except OSError:
            return await _listen_on_one_port("0.0.0.0", port)
    except OSError as error:
        raise OSError(
            error.errno,
            f"cannot listen on {host} port {port}: {error.strerror or error}; "
            "choose another one with --listen HOST:PORT",
        ) from error


async def _listen_on_one_port(host: str | None, port: int) -> list[trio.SocketListener]:
    listeners = list(await trio.open_tcp_listeners(port, host=host))
    if port == 0 and len(listeners) > 1:
        # A name with several addresses got a port for each. Use the first one for all.
        port = listeners[0].socket.getsockname()[1]
        for listener in listeners:
            await listener.aclose()
        listeners = list(await trio.open_tcp_listeners(port, host=host))
    return listeners


async def listen_on_next_port(host: str, port: int) -> list[trio.SocketListener]:
    """Listen on `port + 1`, which firewall rules can rely on, or on any port if that is taken."""
    if port < 65535:
        try:
            return await listen(host, port + 1)
        except OSError as error:
            log.debug("the port after the listen port is taken: %s", error)
    return await listen(host, 0)
