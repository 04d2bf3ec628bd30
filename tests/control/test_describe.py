"""Plans in clusters whose nodes do not all run the same models."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import msgspec
import pytest
import trio
from trio.testing import MockClock

from pxd.admin.status.planner_inputs import Planning
from pxd.admin.status.view import model_views
from pxd.cli.commands.plan_inputs import query_for_known_model
from pxd.cluster.causes import Cause
from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.models.errors import ModelError
from pxd.serving.leader.describer import Describer
from pxd.serving.leader.loop import Leader as LeaderLoop
from tests.control.leader import Leader, Models, description, nodes
from tests.scheduler.configs import with_capabilities
from tests.serving.views import view


def refusing(reason: str = "no such layers") -> Models:
    def describe() -> ModelDescription:
        raise ExecutorError(reason)

    return Models(describe)


def cutting(*splits: int, width: int = 1) -> Models:
    return Models(lambda: msgspec.structs.replace(description(), splits=splits, hidden_size=width))


class Mixed(Leader):
    """Nodes with the same `Models` have the same software."""

    nursery: trio.Nursery

    async def join(self, name: str, gib: float, models: Models) -> None:
        self.add(name, gib)
        self.record(name, software=str(id(models)))
        network = self.hub.network(name)
        cluster = view(name, self.cluster.members)
        cluster.model_settings = self.view.model_settings
        Describer(network, cluster, models)  # type: ignore[arg-type]
        await self.nursery.start(network.run)

    @property
    def lacks(self) -> list[str]:
        return model_views(self.plan, self.cluster.members)[0].lacks

    @property
    def used(self) -> set[str]:
        return {node for line in nodes(self.model().pipelines) for node in line} | {
            spare.node for spare in self.model().spares
        }

    @property
    def cuts(self) -> set[int]:
        return {stage.start for line in self.model().pipelines for stage in line.stages} - {0}


@asynccontextmanager
async def mixed(gib: float, own: Models, **others: Models) -> AsyncIterator[Mixed]:
    leader = Mixed(own, a=gib)
    leader.record("a", software=str(id(own)))
    async with trio.open_nursery() as leader.nursery:
        await leader.nursery.start(leader.network.run)
        for name, models in others.items():
            await leader.join(name, gib, models)
        await leader.run_for(5)
        yield leader
        leader.nursery.cancel_scope.cancel()


async def test_model_unsupported_on_the_leader_is_planned_on_other_nodes(clock: MockClock) -> None:
    own, able = refusing(), Models(description)
    async with mixed(8, own, b=able, c=able) as leader:
        await leader.run_for(100)
        assert leader.used == {"b", "c"}
        assert leader.lacks == ["a cannot run it: no such layers"]
        assert (len(leader.plans), own.calls, able.calls) == (1, 1, 1)
        live = Planning(leader.view.idle_snapshot(), "sums", leader.model().spec)
        shown = query_for_known_model(live)
        assert {offer.node for offer in shown.inputs.offers} == {"b", "c"}


async def test_plans_exclude_nodes_that_cannot_run_the_model(clock: MockClock) -> None:
    able, unable = Models(description), refusing()
    async with mixed(8, able, b=unable) as leader:
        assert leader.states() == {"sums": "waiting"}
        assert leader.lacks == ["b cannot run it: no such layers"]
        await leader.join("c", 8, able)
        await leader.join("d", 64, unable)
        await leader.run_for(100)
        assert leader.used == {"a", "c"}
        assert leader.lacks == ["b, d cannot run it: no such layers"]
        assert unable.calls == 1


async def test_unsupported_model_lists_each_nodes_reason_until_a_capable_one_joins(
    clock: MockClock,
) -> None:
    async with mixed(16, refusing("no code"), b=refusing("no kernel")) as leader:
        assert leader.reason() == "a cannot run it: no code; b cannot run it: no kernel"
        await leader.join("c", 16, Models(description))
        await leader.run_for(5)
        assert leader.used == {"c"}


async def test_node_that_loses_an_engine_while_describing_refuses_only_for_itself(
    clock: MockClock,
) -> None:
    def lose_engine() -> ModelDescription:
        leader.record("a", software="only GGUF")
        raise ExecutorError("it runs only GGUF")

    leader = Mixed(Models(lose_engine), a=16)
    async with trio.open_nursery() as leader.nursery:
        await leader.nursery.start(leader.network.run)
        await leader.join("b", 16, Models(description))
        leader.record("a", software=leader.cluster.members["b"].record.software)
        await leader.run_for(100)
        assert leader.used == {"b"}
        assert leader.lacks == ["a cannot run it: it runs only GGUF"]
        leader.nursery.cancel_scope.cancel()


async def test_layer_split_is_one_that_both_nodes_executors_support(clock: MockClock) -> None:
    async with mixed(8, cutting(2, 3), b=cutting(2, 4)) as leader:
        assert (leader.used, leader.cuts) == ({"a", "b"}, {2})


@pytest.mark.parametrize("other", [lambda: cutting(2), lambda: cutting(3, width=2)])
async def test_executors_without_a_common_cut_share_no_pipeline(
    clock: MockClock, other: Callable[[], Models]
) -> None:
    own = cutting(3)
    async with mixed(8, own, b=other(), c=own) as leader:
        assert leader.used == {"a", "c"}
        [lack] = leader.lacks
        assert lack.startswith("b cannot run it: its engine cannot split")


async def test_a_node_that_cannot_cut_a_model_may_hold_all_of_it(clock: MockClock) -> None:
    async with mixed(8, Models(description)) as leader:
        await leader.join("b", 16, cutting())
        await leader.run_for(5)
        assert leader.used == {"b"}


async def test_joining_node_with_other_split_points_leaves_the_pipeline_unchanged(
    clock: MockClock,
) -> None:
    own = Models(description)
    async with mixed(8, own, b=own) as leader:
        leader.obey()
        before = leader.model().pipelines
        await leader.join("c", 8, cutting(1))
        await leader.run_for(100)
        assert (leader.model().pipelines, leader.used) == (before, {"a", "b"})


async def test_new_leader_keeps_the_plan_and_redescribes_only_on_unused_nodes(
    clock: MockClock,
) -> None:
    own, able = refusing(), Models(description)
    async with mixed(16, own, b=able) as leader:
        leader.obey()
        network = leader.hub.network("a again")
        leader.planner = LeaderLoop(network, leader.view, own, leader.sync)  # type: ignore[arg-type]
        await leader.run_for(100)
        assert all(plan.models[0].pipelines == leader.model().pipelines for plan in leader.plans)
        assert (own.calls, able.calls) == (2, 1)


async def test_describe_is_retried_after_a_transient_error(clock: MockClock) -> None:
    def describe() -> ModelDescription:
        if other.calls == 1:
            raise ModelError("the hub is down")
        return description()

    other = Models(describe)
    async with mixed(8, Models(description), b=other) as leader:
        assert "the hub is down" in leader.lacks[0]
        await leader.run_for(40)
        assert (leader.used, leader.lacks) == ({"a", "b"}, [])


async def test_node_dying_during_describe_does_not_block_planning(clock: MockClock) -> None:
    frozen = Models(description)
    frozen.takes_s["sums"] = 1000
    async with mixed(16, Models(description), b=frozen) as leader:
        leader.nursery.start_soon(leader.planner.run)
        await trio.sleep(5)
        assert leader.model().cause == Cause("describing")
        leader.cluster.members["b"].state = "dead"
        leader.changed.notify()
        await trio.sleep(5)
        assert leader.used == {"a"}


async def test_status_names_the_nodes_without_prefix_caching_or_speculation(
    clock: MockClock,
) -> None:
    own = Models(description)
    async with mixed(8, own, b=own) as leader:
        assert leader.lacks == []
        leader.obey()
        for name in "ab":
            [report] = leader.cluster.members[name].record.stages
            report = with_capabilities(report, prefix_cache=name == "a", can_rollback=name == "b")
            leader.record(name, stages=(report,))
        assert leader.lacks == [
            "on b it has no prefix caching, so each prompt is computed in full",
            "on a it has no speculative decoding",
        ]


async def test_status_says_if_only_one_request_runs_at_a_time(clock: MockClock) -> None:
    own = Models(description)
    async with mixed(8, own, b=own) as leader:
        leader.obey()
        for name, max_requests in (("a", 2), ("b", 1)):
            [report] = leader.cluster.members[name].record.stages
            leader.record(name, stages=(with_capabilities(report, max_requests=max_requests),))
        expected = "on b it has no room for a second request, so only one runs at a time"
        assert expected in leader.lacks


@pytest.mark.slow
@pytest.mark.parametrize("returns", [True, False], ids=["updated", "never-back"])
async def test_replica_of_restarting_node_moves_to_idle_node_only_after_timeout(
    clock: MockClock, returns: bool
) -> None:
    old = Models(description)
    async with mixed(5, old, b=old, c=old, d=old, e=old) as leader:
        leader.ask(replicas=2)
        await leader.run_for(5)
        leader.obey()
        before = leader.model().placements
        name = leader.model().pipelines[1].head
        leader.record(name, departure="restart")
        leader.cluster.members[name].state = "left"
        await leader.run_for(20)
        assert leader.model().placements == before[:1]
        assert not leader.model().standby
        if returns:
            old.takes_s["sums"] = 5
            leader.add(name, 5)
            leader.record(name, software="updated")
        await leader.run_for(20 if returns else 100)
        assert len(leader.model().placements) == 2
        assert (leader.model().placements == before) == returns


async def test_surviving_replica_node_becomes_standby_once_a_restart_is_overdue(
    clock: MockClock,
) -> None:
    models = Models(description)
    async with mixed(5, models, b=models, c=models, d=models) as leader:
        leader.ask(replicas=2)
        await leader.run_for(5)
        leader.obey()
        gone, remaining = leader.model().pipelines[1].stages
        leader.record(gone.node, departure="restart")
        leader.cluster.members[gone.node].state = "left"
        await leader.run_for(100)
        assert [standby.node for standby in leader.model().standby] == [remaining.node]
