"""A node is drained by any member that asks it, and by nobody without it."""

import contextlib
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from pxd.admin.operations.drain import CHANGES_AT_ONCE, DRAIN, Drain, Drains
from pxd.admin.operations.find_node import NodeCallError
from pxd.cluster.records import NodeRecord, Quarantine
from pxd.p2p.network import CallFailed
from tests.control.leader import CRASH
from tests.serving.views import NOW, Described, Member, Remembered, view
from tests.support.memory_network import MemoryHub


class Node:
    """The parts of a daemon that a drain needs."""

    def __init__(self, hub: MemoryHub, name: str, members: dict[str, Member]) -> None:
        self.network = hub.network(name)
        self.members = members
        members[name] = Member(NodeRecord(id=name, name=f"{name}-name"))
        self.records = Described(name, members, lambda: seen.changed.notify())
        self.disk = Remembered()
        self.resets, self.failures = 0, SimpleNamespace(has_active_fallbacks=False)
        self.now, self.keeps_ready = NOW, True
        seen = view(name, gossip=self.records, saved=self.disk, clock=lambda: self.now)
        self.drains = Drains(self.network, seen, self, self.keep_ready)  # type: ignore[arg-type]

    async def keep_ready(self, wanted: bool) -> None:
        self.keeps_ready = wanted

    def reconcile_again(self) -> None:
        """It has no stages."""

    def reset_failures(self) -> None:
        self.resets += 1

    @property
    def record(self) -> NodeRecord:
        return self.records.record


@contextlib.asynccontextmanager
async def two_nodes() -> AsyncIterator[tuple[Node, Node]]:
    hub, members = MemoryHub(), dict[str, Member]()
    pair = Node(hub, "a", members), Node(hub, "b", members)
    async with trio.open_nursery() as nursery:
        for node in pair:
            await nursery.start(node.network.run)
            nursery.start_soon(node.drains.run)
        yield pair
        nursery.cancel_scope.cancel()


async def test_drain_state_is_set_and_persisted_for_remote_or_own_node(clock: MockClock) -> None:
    async with two_nodes() as (a, b):
        done = await a.drains.set("b-name", Drain(True))
        assert (done.node.id, done.drained, done.changed) == ("b", True, True)
        assert (b.record.is_drained, b.disk.state.drained) == (True, True)
        assert (await a.drains.set("b", Drain(True))).changed is False
        assert (await b.drains.set("b", Drain(False))).changed is True
        assert (b.record.is_drained, b.disk.state.drained, a.record.is_drained) == (
            False,
            False,
            False,
        )


async def test_timed_drain_expires_by_wall_clock_of_drained_node(clock: MockClock) -> None:
    async with two_nodes() as (a, b):
        b.now += 500
        done = await a.drains.set("b", Drain(True, force=True, seconds=7200))
        assert done.until == b.record.drained_until == b.disk.state.drained_until == NOW + 7700
        b.now += 7199
        await trio.sleep(5)
        assert (b.record.drain == "forced", b.disk.state.drain_forced, b.keeps_ready) == (
            True,
            True,
            False,
        )
        # The machine sleeps: its timers stand still.
        b.now += 3600
        await trio.sleep(2)
        assert (b.record.is_drained, b.record.drain == "forced", b.record.drained_until) == (
            False,
            False,
            0,
        )
        assert (b.disk.state.drained, b.keeps_ready) == (False, True)

        await b.drains.set(None, Drain(True, seconds=10))
        assert (await b.drains.set(None, Drain(True))).changed
        b.now += 20
        await trio.sleep(5)
        assert b.record.is_drained


async def test_undrain_resets_failures_of_quarantined_node(
    clock: MockClock,
) -> None:
    async with two_nodes() as (a, b):
        b.records.update(quarantined=(Quarantine("m", CRASH),))
        done = await a.drains.set("b", Drain(True))
        assert (done.changed, b.resets) == (True, 0)
        assert (await a.drains.set("b", Drain(False))).changed
        assert (b.resets, b.disk.state.drained) == (1, False)
        b.records.update(quarantined=())
        assert not (await a.drains.set("b", Drain(False))).changed


async def test_drain_fails_without_effect_if_it_cannot_be_persisted(clock: MockClock) -> None:
    async with two_nodes() as (a, b):
        a.disk.full = b.disk.full = True
        with pytest.raises(NodeCallError, match="cannot write") as own:
            await a.drains.set("a", Drain(True))
        with pytest.raises(NodeCallError, match="cannot write") as other:
            await a.drains.set("b", Drain(True))
        assert (own.value.code, other.value.code) == ("storage", "storage")
        assert (a.record.is_drained, b.record.is_drained) == (False, False)


async def test_draining_unknown_or_offline_node_raises_node_call_error(clock: MockClock) -> None:
    async with two_nodes() as (a, b):
        with pytest.raises(NodeCallError, match="no such machine"):
            await a.drains.set("c", Drain(True))
        b.members["gone"] = Member(NodeRecord(id="gone", name="gone"), "dead")
        with pytest.raises(NodeCallError, match=r"gone is offline"):
            await a.drains.set("gone", Drain(True))


async def test_drain_changes_from_a_peer_are_rate_limited(clock: MockClock) -> None:
    async with two_nodes() as (a, b):
        for number in range(int(CHANGES_AT_ONCE)):
            await a.network.call("b", DRAIN, Drain(number % 2 == 0), timeout=5)
        with pytest.raises(CallFailed, match="too many"):
            await a.network.call("b", DRAIN, Drain(True), timeout=5)
        assert b.disk.saves == CHANGES_AT_ONCE
