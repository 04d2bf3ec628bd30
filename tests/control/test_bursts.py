"""Plans wait until nodes have come and gone, but not where nothing is served any more."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.records import Device
from pxd.serving.leader.loop import QUIET_S
from tests.control.leader import Leader, Models, description, nodes


@asynccontextmanager
async def leading(leader: Leader) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(leader.planner.run)
        yield
        nursery.cancel_scope.cancel()


def join(leader: Leader, name: str, gib: float, max_layers: int | None = None) -> None:
    leader.add(name, gib)
    leader.record(name, max_layers=max_layers)


def die(leader: Leader, name: str) -> None:
    leader.cluster.members[name].state = "dead"
    leader.changed.notify()


async def seconds_until_planned(leader: Leader) -> float:
    began, count = trio.current_time(), len(leader.plans)
    with trio.fail_after(60):
        while len(leader.plans) == count:
            await trio.sleep(0.05)
    return trio.current_time() - began


def serving(leader: Leader) -> list[list[str]]:
    return sorted(sorted(placement) for placement in nodes(leader.model().pipelines))


async def test_nodes_that_join_one_after_the_other_are_planned_together(clock: MockClock) -> None:
    leader = Leader(Models(description), a=2)
    leader.replicate()
    async with leading(leader):
        await trio.sleep(10)
        assert leader.model().state == "waiting"
        for name in "bcd":
            join(leader, name, 8)
            await trio.sleep(0.8)
        assert QUIET_S - 0.8 <= await seconds_until_planned(leader) <= QUIET_S
        await trio.sleep(60)
        assert len(leader.plans) == 2
        assert len(serving(leader)) == 2


async def test_first_plan_after_a_start_is_not_debounced(clock: MockClock) -> None:
    leader = Leader(Models(description), a=8)
    leader.described.leader_term = 0
    async with leading(leader):
        await trio.sleep(10)
        join(leader, "b", 8)
        await trio.sleep(0.6 * QUIET_S)
        leader.described.leader_term = 3
        leader.record("a", leader_term=3)
        assert await seconds_until_planned(leader) < 0.1 * QUIET_S


async def test_pinned_model_is_planned_at_once(clock: MockClock) -> None:
    leader = Leader(Models(description), a=16)
    leader.choose()
    async with leading(leader):
        await trio.sleep(10)
        leader.choose("sums")
        await trio.sleep(0.5 * QUIET_S)
        assert serving(leader) == [["a"]]


async def test_continuous_joins_do_not_postpone_planning_forever(clock: MockClock) -> None:
    leader = Leader(Models(description), a=2)
    async with leading(leader):
        await trio.sleep(10)
        for number in range(8):
            join(leader, f"n{number}", 8)
            await trio.sleep(0.6)
        assert len(leader.plans) == 2


async def test_losing_the_only_pipeline_replans_without_debounce(
    clock: MockClock,
) -> None:
    leader = Leader(Models(description), a=8, b=8, c=8)
    async with leading(leader):
        await trio.sleep(10)
        leader.obey()
        await trio.sleep(10)
        die(leader, "b")
        assert await seconds_until_planned(leader) <= 0.5
        assert serving(leader) == [["a", "c"]]
        # The same in the middle of a burst.
        leader.obey()
        await trio.sleep(10)
        join(leader, "d", 8)
        await trio.sleep(0.5)
        die(leader, "c")
        assert await seconds_until_planned(leader) <= 0.5
        assert serving(leader) == [["a", "d"]]


async def test_node_death_is_debounced_while_another_pipeline_serves(clock: MockClock) -> None:
    leader = Leader(Models(description), a=16, b=16)
    async with leading(leader):
        await trio.sleep(10)
        leader.obey()
        await trio.sleep(10)
        die(leader, "b")
        assert await seconds_until_planned(leader) >= QUIET_S


@pytest.mark.slow
async def test_replanning_into_two_pipelines_waits_until_the_only_one_has_loaded(
    clock: MockClock,
) -> None:
    leader = Leader(Models(description), a=24)
    leader.replicate()
    async with leading(leader):
        await trio.sleep(10)
        leader.obey()
        join(leader, "b", 24, max_layers=5)
        leader.device("a", Device(tflops=1.0, bandwidth=50.0))
        leader.device("b", Device(tflops=2.0, bandwidth=100.0))
        await trio.sleep(70)
        assert serving(leader) == [["a"]], "a session would be only seconds shorter"
        leader.device("a", Device(tflops=0.1, bandwidth=2.0))
        await trio.sleep(70)
        assert serving(leader) == [["a", "b"]]
        leader.obey("loading")
        join(leader, "c", 24, max_layers=5)
        leader.device("c", Device(tflops=0.1, bandwidth=2.0))
        await trio.sleep(70)
        assert serving(leader) == [["a", "b"]]
        leader.obey()
        await trio.sleep(10)
        assert serving(leader) == [["a"], ["b", "c"]]
        assert nodes(leader.model().retiring) == [["a", "b"]]
        leader.obey("ready", a=0)
        await trio.sleep(10)
        assert leader.model().retiring == ()
        count = len(leader.plans)
        assert leader.model().spares
        await trio.sleep(1200)
        # The stage that nothing needs any more goes, and that is all.
        assert len(leader.plans) == count + 1
        assert leader.model().spares == ()
        assert serving(leader) == [["a"], ["b", "c"]]
