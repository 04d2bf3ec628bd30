"""Detects within seconds that the TCP connection between two tensor-parallel ranks is broken.

A read timeout would not work, because a rank may compute for minutes without sending anything. Its
kernel still acknowledges data and keepalive probes, so this module counts the unacknowledged ones.
`TCP_USER_TIMEOUT` is unsuitable too: it also fires when the receiver's buffer is merely full.
"""

import socket
import struct
import sys
from contextlib import suppress

from pxd.p2p.transport.tcp import enable_keepalive

PROBE_EVERY_S = 1
MAX_UNANSWERED = 4
"""After this many unanswered probes or retransmissions, the link counts as cut."""
_RXT_CONNDROPTIME = 0x80
"""From netinet/tcp.h of macOS: the seconds of retransmissions after which a connection ends."""
_TCP_INFO_PREFIX = struct.Struct("BBBB")
"""The first fields of Linux's `struct tcp_info`: state, ca_state, retransmits and probes."""


def enable_keepalive_probes(connection: socket.socket) -> None:
    """Turn on the TCP keepalive probes that `is_connection_broken` relies on."""
    if connection.family == socket.AF_UNIX:
        return
    with suppress(OSError):  # It has ended already.
        enable_keepalive(
            connection, idle_s=PROBE_EVERY_S, interval_s=PROBE_EVERY_S, probes=MAX_UNANSWERED
        )
        if sys.platform == "darwin":
            connection.setsockopt(
                socket.IPPROTO_TCP, _RXT_CONNDROPTIME, MAX_UNANSWERED * PROBE_EVERY_S
            )


def is_connection_broken(connection: socket.socket) -> bool:
    """Whether the other end is closed or no longer answers. It takes no data from the executor."""
    try:
        if sys.platform == "linux" and connection.family != socket.AF_UNIX:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_PREFIX.size)
            # An acknowledgment resets both counters.
            _, _, num_retransmits, num_probes = _TCP_INFO_PREFIX.unpack(info)
            if max(num_retransmits, num_probes) >= MAX_UNANSWERED:
                return True
        connection.getpeername()  # This fails after a reset, even while there is data to read.
        # An empty read means EOF. An open connection without data raises `BlockingIOError`.
        return not connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    except OSError:
        return True
