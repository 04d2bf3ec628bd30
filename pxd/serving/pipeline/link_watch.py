"""Notices within seconds that the path between two ranks is cut, even if their daemons still reach
each other by another one.

Silence on the ranks' own sockets proves nothing, as an executor may compute for minutes. So the
daemons keep an idle connection on the same path, whose TCP keepalive probes the kernel answers.
"""

import socket
from contextlib import suppress

import trio

from pxd.p2p.transport.tcp import keep_alive

PROBE_EVERY_S, PROBES = 1, 4


async def wait_until_cut(connection: socket.socket) -> None:
    """Return when the other end of an idle connection is closed, sends, or no longer answers."""
    with suppress(OSError):  # It has ended already.
        if connection.family != socket.AF_UNIX:
            keep_alive(connection, idle_s=PROBE_EVERY_S, interval_s=PROBE_EVERY_S, probes=PROBES)
        await trio.lowlevel.wait_readable(connection)
