"""What the default planner promises."""

import random
from itertools import combinations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pxd.planning.context_choice import choose_context
from pxd.planning.estimate import crowd_tokens_per_s
from pxd.planning.fastest import WorkloadSearch
from pxd.planning.links import Link
from pxd.planning.model import DeviceOffer, MeasuredSpeed
from pxd.planning.planner import _recut, plan_cluster, plan_in_given_order
from pxd.planning.problem import Problem
from pxd.planning.result import ClusterPlan, PlanInputs
from pxd.planning.workload import Workload
from tests.planning.clusters import (
    check_plan,
    inputs_of,
    model_of,
    offer,
    offers_of,
    placements_of,
    random_inputs,
)

ROUNDING = 1 + 1e-6

pytestmark = pytest.mark.slow


def check_against_classic(inputs: PlanInputs) -> None:
    """Machines are grouped for a crowd, but each group's layers are cut for one agent."""
    plan = plan_cluster(inputs)
    check_plan(inputs, plan)
    problem = Problem(choose_context(inputs))
    search = WorkloadSearch(problem)
    own = [search.timer.time_placement(placement) for placement in placements_of(plan)]
    for strategy in ("greedy", "dp"):
        classic = plan_cluster(inputs, strategy)
        check_plan(inputs, classic)
        pipelines = map(search.timer.time_placement, placements_of(classic))
        recut = [_recut(search, pipeline) for pipeline in pipelines]
        assert crowd_tokens_per_s(problem, own) * ROUNDING >= crowd_tokens_per_s(problem, recut)


@given(random_inputs(most=5, most_layers=6))
def test_small_cluster_plan_is_valid_and_no_worse_than_greedy_or_dp(inputs: PlanInputs) -> None:
    check_against_classic(inputs)


@settings(max_examples=settings().max_examples // 6, deadline=None)
@given(random_inputs(least=11, most=40, most_layers=24))
def test_large_cluster_plan_is_valid_and_no_worse_than_greedy_or_dp(inputs: PlanInputs) -> None:
    check_against_classic(inputs)


@given(random_inputs(), st.randoms(use_true_random=False))
def test_the_order_of_offers_and_links_does_not_matter(
    inputs: PlanInputs, shuffler: random.Random
) -> None:
    offers, links = list(inputs.offers), list(inputs.links)
    shuffler.shuffle(offers)
    shuffler.shuffle(links)
    shuffled = msgspec.structs.replace(inputs, offers=tuple(offers), links=tuple(links))
    assert plan_cluster(shuffled) == plan_cluster(inputs)


def sites(nodes: int, count: int) -> tuple[tuple[DeviceOffer, ...], tuple[Link, ...]]:
    """Equal nodes, of which every `count`-th is of one site: 1 ms within, 100 ms between."""
    offers = tuple(offer(f"n{place}", "rtx4090") for place in range(nodes))
    links = tuple(
        Link(f"n{a}", f"n{b}", 0.001 if a % count == b % count else 0.1, 0.117)
        for a, b in combinations(range(nodes), 2)
    )
    return offers, links


@pytest.mark.parametrize(("nodes", "count"), [(4, 2), (6, 3), (12, 3), (24, 4)])
def test_each_pipeline_uses_nodes_of_a_single_low_rtt_site(nodes: int, count: int) -> None:
    # Five layers fit into one node, so that it takes two of them for eight.
    plan = plan_cluster(inputs_of(model_of(8), *sites(nodes, count)))
    assert len(plan.pipelines) == nodes // 2
    for placement in placements_of(plan):
        assert len({int(node[1:]) % count for node, _, _ in placement}) == 1


def test_pipeline_spans_sites_if_no_single_site_fits_the_model() -> None:
    plan = plan_cluster(inputs_of(model_of(8), *sites(2, 2)))
    assert [len(placement) for placement in placements_of(plan)] == [2]


def layers_of(plan: ClusterPlan) -> dict[str, int]:
    return {
        node: end - start for placement in placements_of(plan) for node, start, end in placement
    }


def test_measured_speeds_replace_rooflines() -> None:
    offers = offers_of(["rtx5090", "rtx5090"])
    model = model_of(12, 2.9, embedding_bytes=0, lm_head_bytes=0)
    times = (0.020, 0.010)
    measured = tuple(
        msgspec.structs.replace(offer, measured=MeasuredSpeed(0, 6, seconds))
        for offer, seconds in zip(offers, times, strict=True)
    )
    assert layers_of(plan_cluster(inputs_of(model, measured))) == {"rtx5090-0": 4, "rtx5090-1": 8}


def test_unmeasured_node_inherits_slowdown_factor_of_measured_nodes() -> None:
    model, (known, unknown) = model_of(5), offers_of(["a100-40g", "a100-40g"])
    plain = plan_cluster(inputs_of(model, (unknown,))).estimates[0].token_s
    depth = round(Workload.scaled_to(1024).mean_context)
    slow = msgspec.structs.replace(
        known, measured=MeasuredSpeed(0, 5, 3 * plain, decode_depth=depth)
    )
    times = [each.token_s for each in plan_cluster(inputs_of(model, (slow, unknown))).estimates]
    assert times == pytest.approx([3 * plain, 3 * plain])


def test_plan_reports_missing_layers_when_model_does_not_fit() -> None:
    # 18 GiB each are five layers and the embedding, then six layers: the last is missing.
    plan = plan_cluster(inputs_of(model_of(12), offers_of(["rtx4090", "rtx4090"])))
    assert plan.pipelines == ()
    assert plan.objective == 0
    assert [(spare.start, spare.end) for spare in plan.spares] == [(0, 0), (0, 0)]
    assert plan.shortage is not None
    assert plan.shortage.missing_layers == 1
    more = offers_of(["rtx4090", "rtx4090", "rtx4090"])
    assert plan_cluster(inputs_of(model_of(12), more)).shortage is None


def test_two_offers_of_one_node_are_refused() -> None:
    with pytest.raises(ValueError, match="same node"):
        plan_cluster(inputs_of(model_of(2), [offer("a", "rtx4090"), offer("a", "rtx5090")]))


def test_plan_in_given_order_uses_exactly_the_listed_nodes_in_order() -> None:
    inputs = inputs_of(model_of(8), offers_of(["a100-80g", "rtx4090", "rtx5090"]))
    order = ["rtx4090-1", "a100-80g-0"]
    plan = plan_in_given_order(inputs, order)
    check_plan(inputs, plan)
    assert [[node for node, _, _ in placement] for placement in placements_of(plan)] == [order]
    assert plan_in_given_order(inputs, ["rtx4090-1"]).shortage is not None
    with pytest.raises(ValueError, match="no machine 'x'"):
        plan_in_given_order(inputs, ["x"])
