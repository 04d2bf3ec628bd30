"""What changes when the cluster does, and what does not."""

import math
import random
from collections.abc import Sequence
from itertools import combinations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pxd.control.moves import SLIGHTLY_SLOWER
from pxd.planning.context import with_exact_context
from pxd.planning.links import Link
from pxd.planning.model import AGENT_CONTEXT, DeviceOffer, Placement
from pxd.planning.planner import plan_cluster
from pxd.planning.replan import replan
from pxd.planning.result import (
    ClusterPlan,
    LoadedRange,
    PlanInputs,
    ReplanInputs,
    RequestMix,
    Strategy,
)
from tests.planning.clusters import (
    GIB,
    check_plan,
    inputs_of,
    model_of,
    objective_of,
    offer,
    offers_of,
    placements_of,
    random_inputs,
    replanned,
)

ROUNDING = 1 + 1e-6


def without(inputs: PlanInputs, node: str) -> PlanInputs:
    offers = tuple(offer for offer in inputs.offers if offer.id != node)
    return msgspec.structs.replace(inputs, offers=offers)


def loaded(
    plan: ClusterPlan, held: Sequence[Placement], spares: Sequence[LoadedRange] = ()
) -> dict[str, int]:
    """How many layers each node of a plan has to load that it does not hold yet."""
    there = {
        (node, layer) for placement in held for node, a, b in placement for layer in range(a, b)
    }
    there |= {(spare.node, layer) for spare in spares for layer in range(spare.start, spare.end)}
    stages = [stage for placement in placements_of(plan) for stage in placement]
    found = {node: sum((node, at) not in there for at in range(a, b)) for node, a, b in stages}
    return {node: count for node, count in found.items() if count}


def workload_s(plan: ClusterPlan) -> float:
    return plan.fastest.workload_s if plan.fastest else math.inf


def uses(placement: Placement, node: str) -> bool:
    return any(name == node for name, _, _ in placement)


# Five layers and an end fit into one of these cards, so that eight layers take two of them.
EIGHT = model_of(8)
PAIR = inputs_of(EIGHT, offers_of(["rtx4090"] * 2))
TRIO = inputs_of(EIGHT, offers_of(["rtx4090"] * 3))
# Room for few requests at once: with fewer layers on each card there would be room for more.
CROWDED = inputs_of(model_of(10, kv_bytes_per_token=(128 * 1024,) * 10), PAIR.offers)

pytestmark = pytest.mark.slow


def test_replan_keeps_placements_when_inputs_are_unchanged() -> None:
    previous = placements_of(plan_cluster(TRIO))
    for rebalance in (False, True):
        assert placements_of(replanned(previous, TRIO, rebalance=rebalance)) == previous


@given(random_inputs(), st.data())
def test_node_loss_leaves_unaffected_pipelines_unchanged(
    inputs: PlanInputs, data: st.DataObject
) -> None:
    plan = plan_cluster(inputs)
    dead = data.draw(st.sampled_from([offer.id for offer in inputs.offers]))
    left = without(inputs, dead)
    after = replanned(placements_of(plan), left, spares=plan.spares)
    check_plan(left, after)
    healthy = {each for each in plan.pipelines if not uses(each.placement, dead)}
    assert healthy <= set(after.pipelines)


@given(random_inputs())
def test_node_join_then_leave_restores_previous_placements(
    inputs: PlanInputs,
) -> None:
    joining = inputs.offers[-1].id
    before = plan_cluster(without(inputs, joining))
    grown = replanned(placements_of(before), inputs, spares=before.spares)
    check_plan(inputs, grown)
    assert grown.objective * ROUNDING >= before.objective
    left = replanned(placements_of(grown), without(inputs, joining), spares=grown.spares)
    assert set(placements_of(left)) == set(placements_of(before))


@given(random_inputs())
def test_objective_recomputed_from_placements_equals_plan_objective(inputs: PlanInputs) -> None:
    plan = plan_cluster(inputs)
    assert objective_of(inputs, placements_of(plan)) == pytest.approx(plan.objective)


@given(random_inputs(), st.sampled_from(("greedy", "dp")))
def test_rebalance_is_never_slower_and_within_30_percent_of_fresh_plan(
    inputs: PlanInputs, strategy: Strategy
) -> None:
    before = plan_cluster(inputs, strategy)
    replan_inputs = ReplanInputs(inputs=inputs, max_pipelines=1, rebalance=True)
    after = replan(msgspec.structs.replace(replan_inputs, previous=placements_of(before)))
    assert workload_s(after) <= min(workload_s(before), 1.3 * workload_s(replan(replan_inputs)))


def test_can_serve_rejects_infeasible_placements() -> None:
    for placement in (
        (("rtx4090-0", 0, 7), ("rtx4090-1", 7, 8)),
        (("rtx4090-0", 0, 4), ("somebody", 4, 8)),
        (("rtx4090-0", 0, 4), ("rtx4090-0", 4, 8)),
        (("rtx4090-0", 0, 4),),
        (("rtx4090-0", 0, 3), ("rtx4090-1", 4, 8)),
    ):
        with pytest.raises(ValueError, match="cannot serve"):
            objective_of(PAIR, [placement])


def for_agents(inputs: PlanInputs) -> PlanInputs:
    return with_exact_context(inputs, AGENT_CONTEXT)


def test_rebalance_keeps_placement_if_speedup_is_small() -> None:
    uneven = ((("rtx4090-0", 0, 5), ("rtx4090-1", 5, 8)),)
    kept = replanned(uneven, for_agents(PAIR), rebalance=True)
    assert placements_of(kept) == uneven
    assert 1 < workload_s(kept) / workload_s(replanned((), for_agents(PAIR))) < SLIGHTLY_SLOWER


SLOW_AND_FAST = inputs_of(
    model_of(20), (offer("fast", "a100-80g"), DeviceOffer("slow", 80 * GIB, 30.0, 400.0))
)


def test_layers_move_for_large_speedup_only_with_rebalance() -> None:
    even = ((("fast", 0, 10), ("slow", 10, 20)),)
    assert placements_of(replanned(even, SLOW_AND_FAST)) == even
    [best] = placements_of(replanned(even, SLOW_AND_FAST, rebalance=True))
    assert {node: end - start for node, start, end in best} == {"fast": 19, "slow": 1}


def joined(previous: PlanInputs, machine: str, *, rebalance: bool = True) -> ClusterPlan:
    """What a new machine changes; `previous` is where it is missing."""
    inputs = msgspec.structs.replace(previous, offers=(*previous.offers, offer("new", machine)))
    return replanned(placements_of(plan_cluster(previous)), inputs, rebalance=rebalance)


def test_a_node_that_makes_a_pipeline_much_faster_is_put_into_it() -> None:
    plan = joined(CROWDED, "rtx5090")
    assert workload_s(plan) * SLIGHTLY_SLOWER < workload_s(plan_cluster(CROWDED))
    (placement,) = placements_of(plan)
    assert uses(placement, "new")


def test_joining_node_becomes_spare_without_rebalance() -> None:
    plan = joined(CROWDED, "rtx5090", rebalance=False)
    assert placements_of(plan) == placements_of(plan_cluster(CROWDED))
    assert [spare.node for spare in plan.spares] == ["new"]


def test_rebalance_keeps_pipeline_if_joining_node_adds_little_speed() -> None:
    # Of two layers on the fastest card, a second card can only take one at the price of a hop.
    inputs = inputs_of(
        model_of(2), (offer("old", "a100-80g"),), request_mix=RequestMix(max_requests=1)
    )
    assert (("old", 0, 2),) in placements_of(joined(inputs, "rtx4090"))


def test_new_nodes_form_second_pipeline_without_changing_the_first() -> None:
    previous = placements_of(plan_cluster(PAIR))
    fourth = inputs_of(EIGHT, offers_of(["rtx4090"] * 4))
    for rebalance in (False, True):
        plan = replanned(previous, fourth, rebalance=rebalance)
        assert set(previous) < set(placements_of(plan))
        assert plan.objective == pytest.approx(2 * plan_cluster(PAIR).objective)


def test_a_spare_that_holds_the_lost_layers_takes_over_without_loading() -> None:
    plan = plan_cluster(TRIO)
    (placement,), (spare,) = placements_of(plan), plan.spares
    lost = next(node for node, start, end in placement if (start, end) == (spare.start, spare.end))
    plan = replanned([placement], without(TRIO, lost), spares=[spare])
    taken = tuple((spare.node if node == lost else node, a, b) for node, a, b in placement)
    assert placements_of(plan) == (taken,)


def test_replacing_lost_node_loads_only_the_lost_layers() -> None:
    plan = plan_cluster(TRIO)
    (placement,) = placements_of(plan)
    for lost, start, end in placement:
        after = replanned([placement], without(TRIO, lost))
        assert sum(loaded(after, [placement]).values()) == end - start


def test_a_spare_can_stand_in_for_a_node_where_links_differ() -> None:
    links = tuple(
        Link(a.id, b.id, 0.001 * (1 + place), 0.117)
        for place, (a, b) in enumerate(combinations(TRIO.offers, 2))
    )
    inputs = msgspec.structs.replace(TRIO, links=links)
    plan = plan_cluster(inputs)
    (placement,), (spare,) = placements_of(plan), plan.spares
    lost = next(node for node, start, end in placement if (start, end) == (spare.start, spare.end))
    after = replanned([placement], without(inputs, lost), spares=[spare])
    assert not loaded(after, [placement], [spare])


def test_node_whose_memory_no_longer_fits_its_stage_is_replaced() -> None:
    previous = placements_of(plan_cluster(TRIO))
    ((shrunk, _, _), (other, _, _)) = previous[0]
    offers = tuple(
        msgspec.structs.replace(offer, memory=2 * GIB) if offer.id == shrunk else offer
        for offer in TRIO.offers
    )
    (placement,) = placements_of(replanned(previous, msgspec.structs.replace(TRIO, offers=offers)))
    assert not uses(placement, shrunk)
    assert uses(placement, other)


def test_replan_reports_shortage_if_remaining_nodes_cannot_fit_model() -> None:
    previous = placements_of(plan_cluster(PAIR))
    plan = replanned(previous, without(PAIR, "rtx4090-0"))
    assert plan.pipelines == ()
    assert plan.shortage is not None


def test_pipelines_of_another_model_are_planned_anew() -> None:
    previous = placements_of(plan_cluster(PAIR))
    other = msgspec.structs.replace(PAIR, model=model_of(9))
    plan = replanned(previous, other)
    check_plan(other, plan)
    assert plan.pipelines


def replan_inputs_of(inputs: PlanInputs, *, rebalance: bool) -> ReplanInputs:
    """After the first node's death, with the second best plan before it."""
    before = plan_cluster(inputs, "greedy")
    left = without(inputs, inputs.offers[0].id)
    previous, spares = placements_of(before), before.spares
    return ReplanInputs(inputs=left, previous=previous, spares=spares, rebalance=rebalance)


@given(random_inputs(), st.booleans(), st.randoms(use_true_random=False))
def test_replan_is_deterministic_across_serialization_and_input_order(
    inputs: PlanInputs, rebalance: bool, shuffler: random.Random
) -> None:
    replan_inputs = replan_inputs_of(inputs, rebalance=rebalance)
    received = msgspec.msgpack.decode(msgspec.msgpack.encode(replan_inputs), type=ReplanInputs)
    assert received == replan_inputs
    decided = replan(replan_inputs)
    assert replan(received) == decided
    offers, links, spares = list(inputs.offers[1:]), list(inputs.links), list(replan_inputs.spares)
    for each in (offers, links, spares):
        shuffler.shuffle(each)
    shuffled = ReplanInputs(
        inputs=msgspec.structs.replace(
            replan_inputs.inputs, offers=tuple(offers), links=tuple(links)
        ),
        previous=replan_inputs.previous,
        spares=tuple(spares),
        rebalance=rebalance,
    )
    assert replan(shuffled) == decided


@settings(max_examples=20, deadline=None)
@given(random_inputs(), st.data())
def test_link_rtt_and_bandwidth_changes_alone_keep_placements(
    inputs: PlanInputs, data: st.DataObject
) -> None:
    plan = plan_cluster(inputs)
    names = [offer.id for offer in inputs.offers]
    rtts, bandwidths = st.floats(0, 1), st.floats(0, 100)
    links = tuple(
        Link(a, b, data.draw(rtts), data.draw(bandwidths)) for a, b in combinations(names, 2)
    )
    measured = msgspec.structs.replace(inputs, links=links)
    replan_inputs = ReplanInputs(inputs=measured, previous=placements_of(plan), spares=plan.spares)
    after = replan(replan_inputs)
    assert placements_of(after) == placements_of(plan)
    assert after.spares == plan.spares


def test_replan_reuses_loaded_ranges_unless_other_split_is_much_faster() -> None:
    inputs = inputs_of(model_of(20), offers_of(["a100-80g"] * 2))
    one, other = (offer.id for offer in inputs.offers)

    for cut in (9, 10, 11):
        held = [LoadedRange(one, 0, cut), LoadedRange(other, cut, 20), LoadedRange(other, 0, 2)]
        assert placements_of(replanned((), inputs, spares=held)) == (
            ((one, 0, cut), (other, cut, 20)),
        )
    # It does not matter which of two equal nodes has which half.
    swapped = [LoadedRange(other, 0, 11), LoadedRange(one, 11, 20)]
    assert not loaded(replanned((), inputs, spares=swapped), [], swapped)
    even = [LoadedRange("fast", 0, 10), LoadedRange("slow", 10, 20)]
    assert placements_of(replanned((), SLOW_AND_FAST, spares=even)) == (
        (("fast", 0, 19), ("slow", 19, 20)),
    )


def test_stages_do_not_swap_their_layers_for_a_somewhat_faster_link() -> None:
    offers = [msgspec.structs.replace(offer(node, "rtx4090"), max_layers=3) for node in "abc"]
    links = [Link("a", "b", 1e-4, 0.01), Link("a", "c", 1e-4, 1.0), Link("b", "c", 1e-4, 1.0)]
    inputs = for_agents(inputs_of(model_of(9), offers, links))
    previous = ((("a", 0, 3), ("b", 3, 6), ("c", 6, 9)),)
    kept = replanned(previous, inputs, rebalance=True)
    assert placements_of(kept) == previous
    assert workload_s(kept) / workload_s(replanned((), inputs)) > SLIGHTLY_SLOWER


@pytest.mark.parametrize("order", ["abc", "bca", "cab"])
def test_stages_keep_their_order_when_the_boundaries_move(order: str) -> None:
    offers = [msgspec.structs.replace(offer(node, "rtx4090"), max_layers=3) for node in "abc"]
    links = [Link("a", "b", 1e-4, 0.5), Link("a", "c", 5e-4, 1.0), Link("b", "c", 2e-3, 2.0)]
    inputs = for_agents(inputs_of(model_of(9), offers, links))
    first, middle, last = order
    previous = (((first, 0, 3), (middle, 3, 7), (last, 7, 9)),)
    moved = replanned(previous, inputs, rebalance=True)
    assert placements_of(moved) == (((first, 0, 3), (middle, 3, 6), (last, 6, 9)),)


@pytest.mark.parametrize("first", ["a", "b"])
@pytest.mark.parametrize("cut", [14, 16, 17])
def test_replan_after_restart_assigns_ranges_already_stored_on_disk(first: str, cut: int) -> None:
    offers = [msgspec.structs.replace(offer(name, "a100-80g"), max_layers=20) for name in "abc"]
    inputs = inputs_of(model_of(32), offers)
    placement = (first, 0, cut), ("c", cut, 32)
    stored = tuple(LoadedRange(*stage) for stage in placement)
    replan_inputs = ReplanInputs(inputs=inputs, rebalance=True, max_pipelines=1, stored=stored)
    assert [*placements_of(replan(replan_inputs))] == [placement]
