"""Starts gossiping nodes on an in-memory network, and waits until they agree."""

from collections.abc import Callable

import trio
import trio.testing

from pxd.cluster.membership.member_list import MemberEvent
from pxd.cluster.records import NodeRecord
from pxd.p2p.gossip import Gossip, GossipEvent
from tests.support.memory_network import MemoryHub, MemoryNetwork
from tests.support.signers import FakeSigner

LIMIT = 30.0


class Node:
    """A gossiping node on a hub, with what it persisted and what it told its listeners."""

    def __init__(
        self,
        hub: MemoryHub,
        name: str,
        *,
        alone: bool = False,
        incarnation: int = 1,
        term: int = 0,
    ) -> None:
        self.network: MemoryNetwork = hub.network(name)
        record = NodeRecord(
            id=name, name=name, incarnation=incarnation, addresses=self.network.addresses()
        )
        self.persisted: list[tuple[int, int]] = []
        self.persist_delay = 0.0
        self.events: list[tuple[GossipEvent, int]] = []
        self.gossip = Gossip(
            self.network,
            record,
            signer=FakeSigner(name),
            seed=len(name),
            term=term,
            expects_peers=not alone,
            persist=self.persist,
        )
        self.gossip.on_event(lambda event: self.events.append((event, self.gossip.leader_term)))
        self.scope = trio.CancelScope()

    async def persist(self, incarnation: int, term: int) -> None:
        await trio.sleep(self.persist_delay)
        self.persisted.append((incarnation, term))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.network.run)
                await nursery.start(self.gossip.run)
                task_status.started()

    def states(self) -> dict[str, str]:
        return {id_: member.state for id_, member in self.gossip.members.items()}

    def kinds(self, node: str) -> list[str]:
        return [
            event.kind
            for event, _ in self.events
            if isinstance(event, MemberEvent) and event.record.id == node
        ]

    async def until(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(LIMIT):
            while not condition():
                await self.gossip.wait_changed()


async def start(nursery: trio.Nursery, hub: MemoryHub, *names: str) -> list[Node]:
    nodes = [Node(hub, name, alone=name == names[0]) for name in names]
    for node in nodes:
        await nursery.start(node.run)
    return nodes


async def settle(*nodes: Node) -> None:
    """All see all alive and settled, and the first one in office."""
    names = {node.gossip.record.id for node in nodes}
    for node in nodes:
        await node.until(
            lambda node=node: (
                {n for n, s in node.states().items() if s == "alive"} == names  # type: ignore[misc]
                and all(m.record.seniority for m in node.gossip.members.values())
                and node.gossip.members[nodes[0].gossip.record.id].record.leader_term > 0
            )
        )
