"""Notices within seconds that the path between two ranks is cut, even if their daemons still reach
each other by another one.

Silence on the ranks' own sockets proves nothing, as an executor may compute for minutes. So the
daemons keep an idle connection on the same path, whose TCP keepalive probes the kernel answers.
"""

import socket
import sys
from contextlib import suppress

import trio

PROBE_EVERY_S, PROBES = 1, 4

if sys.platform == "darwin":
    _IDLE = socket.TCP_KEEPALIVE
else:
    _IDLE = socket.TCP_KEEPIDLE


async def wait_until_cut(connection: socket.socket) -> None:
    """Return when the other end of an idle connection is closed, sends, or no longer answers."""
    with suppress(OSError):  # It has ended already.
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, _IDLE, PROBE_EVERY_S)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_EVERY_S)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        await trio.lowlevel.wait_readable(connection)
