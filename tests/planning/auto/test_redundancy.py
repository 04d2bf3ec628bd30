"""Two pipelines rather than one that is a little faster: a death is then a short pause."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pxd.planning.auto.cutting import score_placement
from pxd.planning.auto.exact_search import find_best_partitions
from pxd.planning.auto.local_search import LocalSearch
from pxd.planning.auto.problem import Problem
from pxd.planning.auto.redundancy import MAX_REDUNDANCY_COST, total_score
from pxd.planning.model import DeviceOffer, Placement
from pxd.planning.planner import build_cluster_plan, plan_cluster
from pxd.planning.result import ClusterPlan, PlanInputs, Spare, Strategy, Workload
from pxd.planning.speed import BANDWIDTH_EFFICIENCY
from tests.planning.brute_force import best_objectives
from tests.planning.clusters import (
    GIB,
    inputs_of,
    model_of,
    objective_of,
    placements_of,
    random_inputs,
    replanned,
)

ROUNDING = 1 + 1e-6
NEAR = 1 - MAX_REDUNDANCY_COST


def machine(name: str, gib: int, bandwidth: float, **more: int) -> DeviceOffer:
    return DeviceOffer(name, gib * GIB, 100.0, bandwidth / BANDWIDTH_EFFICIENCY, **more)


# Either holds all twelve layers, but together there is room for more requests.
TWINS = inputs_of(
    model_of(12, 1.0, kv_bytes_per_token=(32 * 1024,) * 12),
    (machine("large", 64, 1000), machine("small", 32, 1000)),
)
# By itself the small one is late, and has room for few requests.
UNEQUAL = inputs_of(
    model_of(12, 1.0, kv_bytes_per_token=(128 * 1024,) * 12),
    (machine("large", 64, 500), machine("small", 24, 200)),
    workload=Workload(token_limit_s=0.05),
)
# The first two have one pipeline. With the third, the small ones can hold the model, too.
GROWING = inputs_of(
    model_of(12, 2.0, kv_bytes_per_token=(128 * 1024,) * 12),
    (machine("large", 64, 500), machine("small", 24, 1000), machine("late", 16, 100)),
)
# All but the fastest two together are late.
HASTY = inputs_of(
    model_of(12, 1.0, kv_bytes_per_token=(32 * 1024,) * 12),
    (machine("large", 32, 500), machine("slow", 16, 50), machine("fast", 8, 1000)),
    workload=Workload(token_limit_s=0.02),
)
APART = ((("large", 0, 12),), (("small", 0, 12),))


def machines_of(inputs: PlanInputs, *offers: DeviceOffer) -> PlanInputs:
    return msgspec.structs.replace(inputs, offers=offers)


def best_plans(inputs: PlanInputs) -> list[tuple[Placement, ...]]:
    """The best plan, which must be one pipeline, and the best with more."""
    problem = Problem(inputs)
    plans = [
        build_cluster_plan(problem, cuts)
        for cuts in find_best_partitions(problem, range(len(problem.node_ids)))
    ]
    assert [len(plan.pipelines) for plan in plans] == [1, 2]
    return [placements_of(plan) for plan in plans]


def best_placement(inputs: PlanInputs) -> tuple[Placement, ...]:
    return best_plans(inputs)[0]


def test_two_pipelines_win_over_one_that_is_a_little_faster() -> None:
    plan, alone = plan_cluster(TWINS), objective_of(TWINS, best_placement(TWINS))
    assert placements_of(plan) == APART
    assert alone * NEAR < plan.objective < alone


def test_and_lose_where_one_is_much_faster() -> None:
    plan = plan_cluster(UNEQUAL)
    assert placements_of(plan) == best_placement(UNEQUAL)
    assert objective_of(UNEQUAL, APART) < plan.objective * NEAR


@pytest.mark.parametrize("inputs", [TWINS, UNEQUAL, GROWING, HASTY])
def test_trying_everything_finds_nothing_better(inputs: PlanInputs) -> None:
    found = [objective_of(inputs, plan) for plan in best_plans(inputs)]
    assert found == pytest.approx(best_objectives(Problem(inputs)), rel=0.02)


def test_a_third_pipeline_counts_for_no_more_than_its_tokens() -> None:
    third = machines_of(TWINS, *TWINS.offers, machine("third", 64, 1000))
    apart = tuple(((offer.id, 0, 12),) for offer in third.offers)
    plan = plan_cluster(third)
    assert len(plan.pipelines) == 2
    assert plan.objective > objective_of(third, apart) > plan.objective * NEAR


@pytest.mark.parametrize(("inputs", "pipelines"), [(TWINS, 2), (UNEQUAL, 1)])
def test_the_search_makes_the_last_two_one_only_for_much(
    inputs: PlanInputs, pipelines: int
) -> None:
    problem = Problem(inputs)
    apart = [score_placement(problem, placement) for placement in APART]
    improved = LocalSearch(problem, range(2)).improve(apart, 10_000_000)
    assert len(improved) == pipelines
    assert pipelines == 2 or total_score(improved) * NEAR > total_score(apart)


def grown(inputs: PlanInputs, previous: tuple[Placement, ...], *spares: Spare) -> ClusterPlan:
    return replanned(previous, inputs, spares=spares, rebalance=True)


def test_a_lone_placement_is_divided_once_another_node_makes_two_possible() -> None:
    first = plan_cluster(machines_of(GROWING, *GROWING.offers[:2]))
    [placement] = placements_of(first)
    assert len(placement) == 2
    plan = grown(GROWING, placements_of(first))
    assert [len(placement) for placement in placements_of(plan)] == [1, 2]
    assert grown(GROWING, placements_of(plan)).pipelines == plan.pipelines


def test_what_serves_at_once_is_mended_first_and_divided_then() -> None:
    [((large, _, middle), (small, _, end))] = best_placement(TWINS)
    broken, mended = ((large, 0, middle), ("lost", middle, end)), best_placement(TWINS)
    spares = [Spare(small, middle, end)]
    assert placements_of(replanned([broken], TWINS, spares=spares)) == mended
    assert placements_of(grown(TWINS, mended)) == APART
    assert placements_of(replanned([broken], TWINS)) == APART


@settings(max_examples=40, deadline=None)
@given(random_inputs(most=4, most_layers=6), st.sampled_from(("greedy", "dp")))
def test_looking_again_and_again_comes_to_an_end(inputs: PlanInputs, strategy: Strategy) -> None:
    plan = plan_cluster(inputs, strategy)
    for _ in range(2 * len(inputs.offers)):
        after = grown(inputs, placements_of(plan), *plan.spares)
        assert len(after.pipelines) >= len(plan.pipelines)
        if placements_of(after) == placements_of(plan):
            break
        plan = after
    else:
        pytest.fail("it goes on for ever")
