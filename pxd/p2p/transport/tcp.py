"""Opens the listening ports, and keeps TCP segments small enough to get through.

Nested tunnels, mobile networks and misconfigured switches silently drop large packets. Linux does
not find out by itself: it would repeat a full packet forever.
"""

import logging
import os
import socket
import sys
from collections.abc import Iterable

import trio

from pxd.settings import parse_endpoint

log = logging.getLogger("pxd.p2p")

SMALLEST = 536
"""Payload of a 576-byte packet, which IPv4 carries everywhere (RFC 9293, 3.7.1). It is used for the
little traffic that keeps the cluster together."""

COMMON = 1220
"""Payload of a 1280-byte packet, which IPv6 and so all tunnels carry (RFC 8200, 5). It is used for
data, and costs 1 % on Ethernet."""

SHORT_MESSAGE_BYTES = 16 * 1024
"""Bytes in a short message. Sending longer ones packet by packet would take much longer."""

HEAVY_LOSS_ONE_IN = 50
"""One lost packet in this many counts as heavy loss."""

# Byte ranges in Linux' tcp_info, whose fields never move.
_RETRANSMITS = slice(100, 104)  # tcpi_total_retrans
_SEGMENTS_OUT = slice(136, 140)  # tcpi_segs_out


def limit_segments(sockets: Iterable[trio.socket.SocketType], size: int) -> None:
    """Limit TCP segments in both directions. Accepted connections inherit the limit."""
    for sock in sockets:
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size)
        except OSError:
            # macOS does not accept this, and finds out by itself.
            return


async def send_some(sock: trio.socket.SocketType, data: memoryview, size: int) -> int:
    """Pass `data`, or the first part of it, to the system; return how many bytes that was.

    With heavy packet loss, a short message is passed on one packet at a time. Some paths treat data
    that the system or the network card splits later as one large packet.

    `size` is the payload of one packet, in bytes.
    """
    if len(data) <= SHORT_MESSAGE_BYTES and _has_heavy_loss(sock):
        # MSG_EOR keeps the kernel from merging this data with the next write.
        return await sock.send(data[:size], socket.MSG_EOR)
    while True:
        try:
            # Skip the trip through the scheduler that `sock.send` always makes.
            return os.write(sock.fileno(), data)
        except BlockingIOError:
            await trio.lowlevel.wait_writable(sock)


def _has_heavy_loss(sock: trio.socket.SocketType) -> bool:
    """Return whether TCP retransmits so much that it is slow anyway; False outside Linux."""
    info = b""
    if sys.platform == "linux":
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SEGMENTS_OUT.stop)
    num_retransmits = int.from_bytes(info[_RETRANSMITS], sys.byteorder)
    num_segments = int.from_bytes(info[_SEGMENTS_OUT], sys.byteorder)
    return num_retransmits * HEAVY_LOSS_ONE_IN > num_segments


def cause_of(error: BaseException) -> BaseException:
    """Find the original error: trio wraps the errors of a host's several addresses."""
    while True:
        cause = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__
        if cause is None:
            return error
        error = cause


def endpoint(wanted: str | None, default: str) -> tuple[str, int]:
    """Parse the wanted HOST:PORT; else take the default, with a free port if that one is taken."""
    if wanted is not None:
        return parse_endpoint(wanted)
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
            return await _listen(host, port)
        try:
            # None means both IPv4 and IPv6. If that fails, IPv4 alone may still work.
            return await _listen(None, port)
        except OSError:
            return await _listen("0.0.0.0", port)
    except OSError as error:
        raise OSError(
            error.errno,
            f"cannot listen on {host} port {port}: {error.strerror or error}; "
            "choose another one with --listen HOST:PORT",
        ) from error


async def _listen(host: str | None, port: int) -> list[trio.SocketListener]:
    listeners = list(await trio.open_tcp_listeners(port, host=host))
    if port == 0 and len(listeners) > 1:
        # A name with several addresses got a port for each. Use the first one for all.
        port = listeners[0].socket.getsockname()[1]
        for listener in listeners:
            await listener.aclose()
        listeners = list(await trio.open_tcp_listeners(port, host=host))
    return listeners


async def listen_beside(host: str, port: int) -> list[trio.SocketListener]:
    """Like `listen`, on the port after `port` if that is free, so that firewalls can be set up."""
    if port < 65535:
        try:
            return await listen(host, port + 1)
        except OSError as error:
            log.debug("the port after the listen port is taken: %s", error)
    return await listen(host, 0)


def keep_alive(
    connection: socket.socket | trio.SocketStream, *, idle_s: int, interval_s: int, probes: int
) -> None:
    """Have the kernel probe an idle connection, and end it after so many unanswered `probes`."""
    options = {
        "TCP_KEEPIDLE": idle_s,  # Linux
        "TCP_KEEPALIVE": idle_s,  # macOS
        "TCP_KEEPINTVL": interval_s,
        "TCP_KEEPCNT": probes,
    }
    for name, value in options.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
