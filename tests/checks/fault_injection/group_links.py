"""Finds the connections between the ranks of a group, and the moment in which they are in use."""

import re
from contextlib import suppress
from typing import NamedTuple

import psutil
import trio

from tests.checks.bench.errors import BenchError
from tests.checks.fault_injection.cluster import Node

ARRIVAL_S = 0.2
"""How long another rank may take to get to its next all-reduce."""
BUSY_WITHIN_S = 60.0

_SOCKET = re.compile(r"(\S+) +(\d+) +\d+ +(\S+):(\d+) +\S+:(\d+|\*) *(.*)")


class TcpSocket(NamedTuple):
    """`unread` bytes have arrived. `peer_port` is 0 if it listens."""

    unread: int
    host: str
    port: int
    peer_port: int
    pids: frozenset[int]

    @property
    def is_local(self) -> bool:
        return self.host == "127.0.0.1"


def parse_sockets(listing: str) -> list[TcpSocket]:
    """Read what `ss -Hatnp` prints; leaves out connections that are not established."""
    found = (_SOCKET.match(line) for line in listing.splitlines())
    return [
        TcpSocket(
            int(each[2]),
            each[3],
            int(each[4]),
            int(each[5]) if each[1] == "ESTAB" else 0,
            frozenset(map(int, re.findall(r"pid=(\d+)", each[6]))),
        )
        for each in found
        if each and each[1] in ("ESTAB", "LISTEN")
    ]


async def sockets_of(node: Node) -> list[TcpSocket]:
    """All in the node's network namespace."""
    done = await trio.run_process([*node.env.prefix, "ss", "-Hatnp"], capture_stdout=True)
    return parse_sockets(done.stdout.decode())


async def links_of(node: Node) -> list[tuple[psutil.Process, TcpSocket]]:
    """The connections of a node's executors. Only ranks have any."""
    connections = [each for each in await sockets_of(node) if each.peer_port and not each.is_local]
    return [(own, each) for own in node.executors() for each in connections if own.pid in each.pids]


async def stop_in_all_reduce(node: Node) -> psutil.Process:
    """Stop the executor of the node's rank while another rank waits for it in an all-reduce, which
    shows in data that it has not read. The caller resumes or kills it. Raises `BenchError`."""
    with trio.move_on_after(BUSY_WITHIN_S):
        while True:
            for executor, _ in (await links_of(node))[:1]:
                with suppress(psutil.NoSuchProcess):  # The next one is tried.
                    if await _is_waited_for(node, executor):
                        return executor
            await trio.sleep(ARRIVAL_S)
    raise BenchError(f"no other rank ever waits for {node.name}")


async def _is_waited_for(node: Node, executor: psutil.Process) -> bool:
    """If so, it is left stopped."""
    waited_for = False
    executor.suspend()
    try:
        await trio.sleep(ARRIVAL_S)
        waited_for = any(link.unread for own, link in await links_of(node) if own == executor)
    finally:
        if not waited_for:
            executor.resume()
    return waited_for


async def cut_links(node: Node) -> None:
    """Silently drop all packets of the connections that its ranks have now, while the daemons stay
    connected. `Testbed.heal` undoes that."""
    assert node.env.machine
    for _, link in await links_of(node):
        incoming = f"incoming tcp sport {link.peer_port} tcp dport {link.port} drop"
        outgoing = f"outgoing tcp sport {link.port} tcp dport {link.peer_port} drop"
        await trio.to_thread.run_sync(node.env.machine.nft, incoming, outgoing)
