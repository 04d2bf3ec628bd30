"""The leader forms groups where they are asked for, and gives up those that fail."""

import itertools
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.plans import PipelinePlan
from pxd.cluster.records import Device, PeerLink
from pxd.control.groups import RETRY_S
from pxd.control.moves import IDLE_S
from pxd.planning.links import GroupPath
from pxd.planning.model import Sharding
from pxd.serving.status.view import model_views
from pxd.views.groups import describe_groups, explain_no_group
from tests.control.leader import GIB, Leader, Models, description

CABLE = GroupPath(median=8e-5, p90=1e-4, bandwidth=1.0)


class Groups(Leader):
    """Nodes that load whatever is planned."""

    def __init__(self, sharding: Sharding | None = None, **memory_gib: float) -> None:
        model = replace(
            description(24, GIB // 8),
            hidden_size=2048,
            kv_bytes_per_token=(8192,) * 24,
            sharding=sharding or Sharding(units=8),
        )
        self.models = Models(lambda: model)
        super().__init__(self.models, **memory_gib)
        self.fails: Callable[[PipelinePlan], bool] = lambda _: False
        for name in memory_gib:
            self.device(name, Device(tflops=0.1, bandwidth=10.0, executors=("mlx",)))
        self.link(CABLE)
        self.ask(replicas="all")

    def link(self, path: GroupPath) -> None:
        for name in self.cluster.members:
            peers = (peer for peer in self.cluster.members if peer != name)
            self.record(name, links=tuple(PeerLink(peer, 0.002, 1.0, path) for peer in peers))

    def set_tp(self, ranks: int) -> None:
        for name in self.cluster.members:
            self.record(name, tensor_parallel=ranks)

    def set_state(self, name: str, state: str) -> None:
        self.cluster.members[name].state = state  # type: ignore[assignment]
        self.record(name, stages=())

    @property
    def holders(self) -> list[str]:
        return [
            stage.device_or_group_id for line in self.model().pipelines for stage in line.stages
        ]

    @property
    def why(self) -> str:
        grouping = self.model().grouping
        return explain_no_group(grouping.why_no_group if grouping else None, {})

    @property
    def groups_formed(self) -> int:
        lines = [()] + [plan.models[0].pipelines for plan in self.plans]
        ids = [{p.id for p in each if any(s.other_ranks for s in p.stages)} for each in lines]
        return sum(len(new - old) for old, new in itertools.pairwise(ids))

    async def follow(self, seconds: float) -> None:
        """Let time pass, in ten steps or more."""
        for _ in range(10):
            await trio.sleep(max(2.0, seconds / 10))
            self.obey()
            lines = {line.id: line for line in self.model().all_pipelines}
            for name, member in self.cluster.members.items():
                reports = (
                    replace(report, state="failed", reason="no good")
                    if report.pipeline in lines and self.fails(lines[report.pipeline])
                    else report
                    for report in member.record.stages
                )
                self.record(name, stages=tuple(reports))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.planner.run)
            await self.follow(20)
            yield
            nursery.cancel_scope.cancel()


async def test_a_group_replaces_replicas_survives_a_loss_and_ends_with_the_option(
    clock: MockClock,
) -> None:
    leader = Groups(a=8, b=8)
    async with leader.running():
        replicas = leader.model().pipelines
        assert (leader.holders, leader.model().grouping) == (["a", "b"], None)
        leader.set_tp(2)
        await leader.follow(20)
        assert leader.holders == ["a*4+b*4"]
        first = next(p.models[0] for p in leader.plans if len(p.models[0].pipelines) == 1)
        assert [line.id for line in first.retiring] == [line.id for line in replicas]
        [view] = model_views(leader.plan, leader.cluster.members)
        assert describe_groups(view, lambda node, _: node) == [
            "group of a 50% and b 50%; all-reduces take 100 µs over TLS",
        ]

        leader.set_state("b", "dead")
        await trio.sleep(1.2)
        assert leader.holders == ["a"]
        leader.set_state("b", "alive")
        await leader.follow(30)
        assert (leader.holders, leader.groups_formed) == (["a*4+b*4"], 2)

        leader.set_tp(1)
        await leader.follow(20)
        assert leader.holders == ["a", "b"]


async def test_tp_neither_groups_nor_changes_the_backend_of_what_works(clock: MockClock) -> None:
    leader = Groups(a=8, b=8)
    changes: list[Callable[[], object]] = [
        lambda: [leader.record(name, tensor_parallel=2) for name in "ab"],
        lambda: leader.link(replace(CABLE, trusted=True)),
    ]
    async with leader.running():
        for change, collective in zip(changes, ("tls", "ring"), strict=True):
            before = [line.id for line in leader.model().pipelines]
            leader.keep_busy("sums")
            change()
            await leader.follow(100)
            assert [line.id for line in leader.model().pipelines] == before
            leader.keep_busy()
            await leader.follow(IDLE_S + 20)
            [[stage]] = (line.stages for line in leader.model().pipelines)
            assert (stage.device_or_group_id, stage.collective) == ("a*4+b*4", collective)


@pytest.mark.parametrize(
    ("path", "sharding", "why"),
    [
        (replace(CABLE, wireless=True), None, "a and b are connected over Wi-Fi"),
        (replace(CABLE, direct=False), None, "a and b cannot reach each other directly"),
        (CABLE, Sharding(refusal="gemma is not sharded"), "gemma is not sharded"),
    ],
)
async def test_a_plan_says_why_it_has_no_group(
    path: GroupPath, sharding: Sharding | None, why: str, clock: MockClock
) -> None:
    leader = Groups(sharding, a=8, b=8)
    leader.link(path)
    leader.set_tp(2)
    async with leader.running():
        assert why in leader.why
        assert not leader.groups_formed


async def test_ranks_get_kv_for_the_same_tokens_of_a_model_that_fits_no_single_node(
    clock: MockClock,
) -> None:
    leader = Groups(a=4, b=1.9)
    leader.set_tp(2)
    async with leader.running():
        assert leader.holders == ["a*5+b*3"]
        first, second = leader.model().pipelines[0].stages[0].ranks
        assert first.kv_bytes / 5 == pytest.approx(second.kv_bytes / 3, rel=0.01)


async def test_tp_forms_groups_at_once_and_falls_back_to_tls_and_then_to_none(
    clock: MockClock,
) -> None:
    leader = Groups(a=8, b=8, c=8)
    leader.link(replace(CABLE, p90=0.1, trusted=True))
    for name in "abc":
        leader.record(name, tensor_parallel=2)
    async with leader.running():
        assert leader.groups_formed == 1
        assert sorted(leader.holders) == ["a*4+b*4", "c"]
        assert leader.why == "`--tp 2` needs 2 devices, but found only 1, on c"
        leader.set_state("c", "dead")
        leader.fails = lambda line: line.stages[0].collective == "ring"
        await leader.follow(20)
        assert [line.stages[0].collective for line in leader.model().pipelines] == ["tls"]
        assert leader.holders == ["a*4+b*4"]
        [view] = model_views(leader.plan, leader.cluster.members)
        assert re.search(
            "uses TLS for the next few hours because MLX's ring failed: .*no good", view.lacks[-1]
        )
        leader.fails = lambda line: bool(line.stages[0].other_ranks)
        await leader.follow(20)
        assert leader.holders == ["a", "b"]
        assert "no good" in leader.why
        for pause_s in (RETRY_S, 2 * RETRY_S):
            formed = leader.groups_formed
            await leader.follow(pause_s - 60)
            assert leader.groups_formed == formed
            await leader.follow(30)
            await leader.follow(40)
            assert (leader.holders, leader.groups_formed) == (["a", "b"], formed + 1)


async def test_a_rank_that_returns_does_not_prolong_the_recovery(clock: MockClock) -> None:
    leader = Groups(a=8, b=8)
    for name in "ab":
        leader.record(name, tensor_parallel=2)
    async with leader.running():
        leader.set_state("b", "dead")
        await trio.sleep(2)
        leader.set_state("b", "alive")
        await trio.sleep(5)
        assert leader.holders[0] == "a"
        await leader.follow(20)
        assert leader.holders == ["a*4+b*4"]


async def test_tp_gives_the_only_pipeline_to_a_group_also_beside_a_faster_node(
    clock: MockClock,
) -> None:
    leader = Groups(a=8, b=8, c=8)
    leader.ask(replicas=None)
    leader.device("c", Device(tflops=10.0, bandwidth=100.0, executors=("mlx",)))
    async with leader.running():
        assert leader.holders == ["c"]
        for name in "ab":
            leader.record(name, tensor_parallel=2)
        await leader.follow(20)
        assert leader.holders == ["a*4+b*4"]
