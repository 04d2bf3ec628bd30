"""The forecast of a drain agrees with what the leader then does."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.operations.drain_cost import estimate_drain_cost, take_snapshot
from pxd.api_types.operations import DrainCost, NodeRef
from pxd.cluster.context_limits import context_limits
from pxd.cluster.drained_nodes import find_models_blocking_drain
from tests.control.leader import Leader, Models, description


@pytest.mark.parametrize("force", [False, True], ids=["graceful", "forced"])
@pytest.mark.parametrize(
    ("memory_gib", "outcome"),
    [
        pytest.param({"a": 16, "b": 16}, "moves", id="the-other-can-hold-it"),
        pytest.param({"a": 8, "b": 8}, "stops", id="the-other-cannot"),
        pytest.param({"a": 8, "b": 8, "c": 8}, "moves", id="a-stage-is-replaced"),
    ],
)
async def test_forecast_agrees_with_the_leader(
    clock: MockClock, memory_gib: dict[str, float], outcome: str, force: bool
) -> None:
    leader = Leader(Models(description), **memory_gib)
    for _ in range(2):
        await leader.run_for(30)
        leader.obey()
    before = leader.plan
    node = leader.model().pipelines[0].tail
    snapshot = take_snapshot(leader.view)
    cost = estimate_drain_cost(
        snapshot, NodeRef(id=node, name=node), trio.current_time(), force=force
    )
    assert leader.plan is before
    [forecast] = cost.models
    assert forecast.outcome == outcome

    ended = {"stages": (), "heads": ()} if force else {}
    leader.record(node, drain="forced" if force else "graceful", **ended)
    await leader.run_for(30)
    members = leader.cluster.members
    model = leader.model()
    assert cost.blocked_by == find_models_blocking_drain(node, leader.plan, members)
    assert bool(cost.blocked_by) == (outcome == "stops" and not force)
    assert forecast.machines == [stage.node for line in model.pipelines for stage in line.stages]
    if outcome == "moves":
        assert forecast.pauses == (not model.retiring)
        assert (
            forecast.new_context == context_limits(replace(model, retiring=()), members).advertised
        )


def forecast_for(leader: Leader, node: str) -> DrainCost:
    snapshot = take_snapshot(leader.view)
    ref = NodeRef(id=node, name=node)
    return estimate_drain_cost(snapshot, ref, trio.current_time(), force=False)


async def test_drain_is_refused_for_a_model_that_is_still_loading(clock: MockClock) -> None:
    leader = Leader(Models(description), a=8, b=8)
    await leader.run_for(30)
    leader.obey("loading")
    cost = forecast_for(leader, "b")
    assert (cost.blocked_by, [model.outcome for model in cost.models]) == (["sums"], ["stops"])


async def test_drain_is_refused_for_the_machine_that_takes_over(clock: MockClock) -> None:
    leader = Leader(Models(description), a=16, b=16, c=1)
    for _ in range(2):
        await leader.run_for(30)
        leader.obey()
    first = leader.model().pipelines[0].tail
    leader.record(first, drain="graceful")
    await leader.run_for(1)
    leader.obey("loading")
    second = leader.model().pipelines[0].tail
    cost = forecast_for(leader, second)
    [model] = cost.models
    assert (cost.blocked_by, model.outcome, model.machines) == (["sums"], "stays", [first])

    # If that drain is forced, the model is stuck, and no other drain is to blame.
    leader.record(second, drain="forced", stages=(), heads=())
    await leader.run_for(1)
    cost = forecast_for(leader, "c")
    assert (cost.blocked_by, cost.models) == ([], [])


async def test_replicas_that_stay_fetch_nothing(clock: MockClock) -> None:
    leader = Leader(Models(description), a=16, b=16)
    leader.replicate()
    for _ in range(2):
        await leader.run_for(30)
        leader.obey()
    [model] = forecast_for(leader, "a").models
    assert (model.outcome, model.machines, model.fetching) == ("stays", ["b"], [])
