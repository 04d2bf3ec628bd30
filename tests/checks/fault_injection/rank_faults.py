"""What scripts/check kills does to a rank of a group, each time in the middle of an all-reduce."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import psutil
import trio

from tests.checks.bench.errors import BenchError
from tests.checks.bench.processes import wait_ended
from tests.checks.fault_injection.cluster import Cluster, Node, until
from tests.checks.fault_injection.group_links import cut_links, links_of, stop_in_all_reduce
from tests.checks.fault_injection.stranger import stranger_at
from tests.checks.fault_injection.testbed import Testbed
from tests.checks.fault_injection.victims import Kind

AWAY_S = 10.0
NOTICED_S = 120.0
"""The limit for what only a timeout can reveal."""
STRANGER_S = 5.0


class RankFaults:
    """`settled` waits until the group has formed again. All methods raise `BenchError`."""

    def __init__(
        self, cluster: Cluster, testbed: Testbed, settled: Callable[[], Awaitable[None]]
    ) -> None:
        self._cluster, self._testbed, self._settled = cluster, testbed, settled

    async def commit(self, kind: Kind, node: Node, began: Callable[[], None]) -> None:
        """Call `began` when the fault does, and return once it has been undone."""
        if kind == "stranger":
            await self._stranger(node, began)
            return
        executor = await stop_in_all_reduce(node)
        began()
        match kind:
            case "rank-executor":
                executor.kill()
                await _ended(executor, node)
            case "rank-hang":
                await _ended(executor, node)
            case "rank-node":
                node.kill()
                _resume(executor)
                await _ended(executor, node)
                await trio.sleep(AWAY_S)
                await node.start()
            case "rank-freeze":
                node.freeze()
                await trio.sleep(AWAY_S)
                node.thaw()
                _resume(executor)
            case "rank-cut":
                await trio.to_thread.run_sync(self._testbed.part, [self._cluster.nodes.index(node)])
                _resume(executor)
                await trio.sleep(AWAY_S)
            case "rank-link":
                old = await self._links(node)
                await cut_links(node)
                _resume(executor)
                await self._replaced(node, old)
        await trio.to_thread.run_sync(self._testbed.heal)

    async def _stranger(self, node: Node, began: Callable[[], None]) -> None:
        """The stranger must neither break the link, nor keep a new one from forming."""
        async with stranger_at(self._cluster.nodes):
            old = await self._links(node)
            await trio.sleep(STRANGER_S)
            if await self._links(node) != old:
                raise BenchError("the group's link broke while a stranger was sending")
            executor = await stop_in_all_reduce(node)
            began()
            executor.kill()
            await self._replaced(node, old)
            await self._settled()

    async def _links(self, node: Node) -> set[tuple[int, int]]:
        return {(link.port, link.peer_port) for _, link in await links_of(node)}

    async def _replaced(self, node: Node, old: set[tuple[int, int]]) -> None:
        async def is_new() -> bool:
            await trio.sleep(1.0)
            return bool(await self._links(node) - old)

        await until(is_new, f"{node.name} gets a new link", NOTICED_S)


async def _ended(executor: psutil.Process, node: Node) -> None:
    async def is_gone() -> bool:
        return not wait_ended([executor], 0)

    await until(is_gone, f"the executor of {node.name} ends", NOTICED_S)


def _resume(executor: psutil.Process) -> None:
    with suppress(psutil.NoSuchProcess):  # Its daemon was faster.
        executor.resume()
