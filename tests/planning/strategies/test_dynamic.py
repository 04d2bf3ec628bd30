import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.planning.model import DeviceOffer, ModelCost, PlanSettings
from pxd.planning.strategies.dynamic import (
    MAX_EXHAUSTIVE_NODES,
    allocate_dp,
    score_partition,
    search_bounded,
    search_exhaustively,
)
from pxd.planning.strategies.greedy import allocate_greedy
from pxd.planning.strategies.packing import pack_best_fit
from pxd.planning.strategies.sorted_nodes import Capacity, SortedNodes
from tests.planning.allocations import (
    SETTINGS,
    assert_order_does_not_matter,
    check,
    models,
    offers,
    with_small_ends,
)
from tests.planning.restated import Restated
from tests.planning.vectors import OTHER_SHARES, SHARES, VECTORS, by_kind, gpus_of, model, spans
from tests.planning.vectors import offers as vector_offers

CASES = [case for case in VECTORS["allocators"] if case["strategy"] == "dp"]


@pytest.mark.parametrize("case", CASES)
def test_allocate_dp_matches_reference_vectors(case: dict[str, Any]) -> None:
    placements = allocate_dp(model(case["num_layers"]), vector_offers(gpus_of(case)), SHARES)
    assert spans(placements) == sorted(case["expected_ranges_multiset"])


@pytest.mark.parametrize("shares", [SHARES, OTHER_SHARES])
@pytest.mark.parametrize("case", VECTORS["allocators"] + VECTORS["allocators_other"])
def test_allocate_dp_matches_naive_implementation_on_reference_clusters(
    case: dict[str, Any], shares: PlanSettings
) -> None:
    cost, nodes = model(case["num_layers"]), vector_offers(gpus_of(case))
    expected = Restated(cost, nodes, shares).dynamic()
    assert by_kind(allocate_dp(cost, nodes, shares)) == by_kind(expected)


@given(with_small_ends())
def test_allocate_dp_matches_naive_implementation_on_random_clusters(
    drawn: tuple[ModelCost, list[DeviceOffer]],
) -> None:
    cost, nodes = drawn
    expected = Restated(cost, nodes, SETTINGS).dynamic()
    found = allocate_dp(cost, nodes, SETTINGS)
    assert sorted([node for node, _, _ in placement] for placement in found) == sorted(
        [node for node, _, _ in placement] for placement in expected
    )


def test_allocate_dp_finds_two_pipelines_where_greedy_finds_one() -> None:
    """Interleaved pipelines: (40, 20, 10) twice, where the largest first make one of two nodes."""
    cost = ModelCost(
        layer_bytes=(1,) * 70,
        embedding_bytes=0,
        lm_head_bytes=0,
        tied=False,
        kv_bytes_per_token=(0,) * 70,
        splits=tuple(range(1, 70)),
    )
    sizes = (40, 40, 20, 20, 10, 10)
    nodes = [DeviceOffer(f"n{place}", 2 * size) for place, size in enumerate(sizes)]
    assert len(allocate_greedy(cost, nodes, SETTINGS)) == 1
    assert [len(placement) for placement in allocate_dp(cost, nodes, SETTINGS)] == [3, 3]


@given(models(), offers(MAX_EXHAUSTIVE_NODES + 8), st.randoms(use_true_random=False))
def test_allocate_dp_is_valid_order_independent_and_no_worse_than_greedy(
    cost: ModelCost, nodes: list[DeviceOffer], shuffler: random.Random
) -> None:
    found = allocate_dp(cost, nodes, SETTINGS)
    check(cost, nodes, found)
    assert score_partition(found) >= score_partition(allocate_greedy(cost, nodes, SETTINGS))
    assert_order_does_not_matter(allocate_dp, cost, nodes, shuffler)


def valid_groups(inputs: SortedNodes, groups: list[list[int]]) -> bool:
    """Equal layers: every group can be cut exactly where the counts say so."""
    return all(inputs.place_layers(group) is not None for group in groups)


@given(with_small_ends(most=MAX_EXHAUSTIVE_NODES))
def test_search_bounded_is_valid_and_scores_between_best_fit_and_optimum(
    drawn: tuple[ModelCost, list[DeviceOffer]],
) -> None:
    inputs = SortedNodes(*drawn, SETTINGS)
    best = search_exhaustively(inputs.capacities, inputs.num_pieces)
    found = search_bounded(inputs.capacities, inputs.num_pieces)
    assert valid_groups(inputs, best)
    assert valid_groups(inputs, found)
    assert score_partition(found) <= score_partition(best)
    for pairs in (False, True):
        fitted = pack_best_fit(inputs.capacities, inputs.num_pieces, pairs=pairs)
        assert valid_groups(inputs, fitted)
        assert score_partition(fitted) <= score_partition(found)


def random_capacities(rng: random.Random, nodes: int, pieces: int) -> list[Capacity]:
    plain = sorted((rng.randint(2, pieces * 2 // 3) for _ in range(nodes)), reverse=True)
    return [Capacity(size, size - (size % 2), size - (size % 2), size - 1) for size in plain]


def test_search_bounded_matches_exhaustive_search_in_90_percent_of_cases() -> None:
    rng = random.Random(3)
    ratios = []
    for _ in range(60):
        pieces = rng.choice([12, 24, 36, 61])
        capacities = random_capacities(rng, MAX_EXHAUSTIVE_NODES, pieces)
        best = score_partition(search_exhaustively(capacities, pieces))
        ratios.append(score_partition(search_bounded(capacities, pieces)) / best if best else 1)
    assert sum(ratio == 1 for ratio in ratios) >= 0.9 * len(ratios)
    assert min(ratios) > 0.8


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [100, 1000])
def test_allocate_dp_beats_greedy_on_large_heterogeneous_clusters(nodes: int) -> None:
    rng = random.Random(nodes)
    kinds = [8, 12, 16, 24, 32, 48, 64, 80, 96, 141, 192]
    cluster = [
        DeviceOffer(f"n{place}", int(rng.choice(kinds) * rng.uniform(0.8, 1) * 2**30), 10.0)
        for place in range(nodes)
    ]
    cost = model(36)
    found = allocate_dp(cost, cluster, SHARES)
    check(cost, cluster, found)
    assert score_partition(found) > score_partition(allocate_greedy(cost, cluster, SHARES))


def test_two_offers_of_one_node_are_refused() -> None:
    with pytest.raises(ValueError, match="same node"):
        allocate_dp(model(8), [DeviceOffer("a", 10), DeviceOffer("a", 20)], SHARES)
