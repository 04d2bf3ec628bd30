"""Tunes TCP sockets for unreliable paths: segment sizes and keepalive.

Nested tunnels, mobile networks and misconfigured switches can drop large packets without sending
an ICMP error (a path MTU black hole). Linux then retransmits the same packet forever. So pxd clamps
the maximum segment size (MSS) of its connections to values that fit such paths.
"""

import os
import socket
import sys
from collections.abc import Iterable

import trio

CONTROL_MSS = 536
"""For libp2p connections. It fits the 576 bytes that every IPv4 path carries (RFC 9293, 3.7.1)."""

DATA_MSS = 1220
"""For data channels. It fits IPv6's minimum MTU of 1280 bytes (RFC 8200, 5), and costs 1% of the
throughput on Ethernet."""

SHORT_MESSAGE_BYTES = 16 * 1024
"""The largest message that may be sent one segment at a time. For larger ones that is too slow."""

HEAVY_LOSS_ONE_IN = 50
"""A connection has heavy loss if it retransmits more than one in this many segments."""

# Offsets of two uint32 fields in Linux's `struct tcp_info`, whose layout is stable.
_TCPI_TOTAL_RETRANS = 100
_TCPI_SEGS_OUT = 136
_UINT32_BYTES = 4


def clamp_mss(sockets: Iterable[trio.socket.SocketType], mss: int) -> None:
    """Limit TCP segments in both directions. Accepted connections inherit the limit."""
    for sock in sockets:
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, mss)
        except OSError:
            # macOS rejects this option, but detects black holes by itself.
            return


async def send_some(sock: trio.socket.SocketType, data: memoryview, mss: int) -> int:
    """Send as much of `data` as the socket takes, and return the number of bytes sent.

    Under heavy packet loss, a short message goes out in single segments of `mss` bytes. With
    segmentation offload, some paths would treat a larger write as one oversized packet.
    """
    if len(data) <= SHORT_MESSAGE_BYTES and has_heavy_loss(sock):
        # MSG_EOR keeps the kernel from merging this data with the next write.
        return await sock.send(data[:mss], socket.MSG_EOR)
    while True:
        try:
            # Faster than `sock.send`, which always yields to trio's scheduler.
            return os.write(sock.fileno(), data)
        except BlockingIOError:
            await trio.lowlevel.wait_writable(sock)


def has_heavy_loss(sock: trio.socket.SocketType) -> bool:
    """Return whether TCP retransmits so much that it is slow anyway; False outside Linux."""
    is_lossy = False
    if sys.platform == "linux":
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCPI_SEGS_OUT + _UINT32_BYTES)
        num_retransmits = _read_uint32(info, _TCPI_TOTAL_RETRANS)
        num_segments = _read_uint32(info, _TCPI_SEGS_OUT)
        is_lossy = num_retransmits * HEAVY_LOSS_ONE_IN > num_segments
    return is_lossy


def _read_uint32(data: bytes, offset: int) -> int:
    return int.from_bytes(data[offset : offset + _UINT32_BYTES], sys.byteorder)


def find_root_cause(error: BaseException) -> BaseException:
    """Find the original error: trio wraps the errors of a host's several addresses."""
    while True:
        cause = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__
        if cause is None:
            return error
        error = cause


def enable_keepalive(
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
