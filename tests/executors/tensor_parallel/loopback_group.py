"""Connects the ranks of a group within one process."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import msgspec
import trio

from pxd.executors.tensor_parallel.socket_collective import SocketCollective
from pxd.p2p.group_link import OpenLink, open_link
from pxd.wire import LinkEnd
from tests.support.memory_network import MemoryHub


def links_of(nodes: str, *, ring: bool = False) -> list[OpenLink]:
    """Each letter is the node of a rank."""
    found: dict[int, OpenLink] = {}

    async def link() -> None:
        hub = MemoryHub()
        networks = {node: hub.network(node) for node in nodes}

        async def one(rank: int) -> None:
            found[rank] = await open_link(
                networks[nodes[rank]], b"id", tuple(nodes), rank, ring=ring
            )

        async with trio.open_nursery() as running:
            for network in networks.values():
                await running.start(network.run)
            async with trio.open_nursery() as nursery:
                for rank in range(len(nodes)):
                    nursery.start_soon(one, rank)
            running.cancel_scope.cancel()

    trio.run(link)
    return [found[rank] for rank in range(len(nodes))]


def on_loopback(ranks: int) -> list[OpenLink]:
    """The links between ranks of one node, with addresses for a backend's own collective."""
    end, change = LinkEnd(host="127.0.0.1"), msgspec.structs.replace
    return [
        OpenLink(change(spec, peers=tuple(change(p, here=end) for p in spec.peers)), sockets)
        for spec, sockets in links_of("a" * ranks)
    ]


def on_all(
    ranks: Sequence[SocketCollective], work: Callable[[SocketCollective], Any]
) -> list[Future[Any]]:
    with ThreadPoolExecutor(len(ranks)) as pool:
        return [pool.submit(work, each) for each in ranks]


@contextmanager
def group(nodes: str) -> Iterator[list[SocketCollective]]:
    ranks = [SocketCollective(*link, timeout=30) for link in links_of(nodes)]
    try:
        for done in on_all(ranks, SocketCollective.handshake):
            done.result()
        yield ranks
    finally:
        for each in ranks:
            each.close()
