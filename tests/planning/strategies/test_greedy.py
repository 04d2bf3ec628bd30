import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.planning.model import DeviceOffer, ModelCost, PlanSettings
from pxd.planning.strategies.greedy import allocate_greedy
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

CASES = [case for case in VECTORS["allocators"] if case["strategy"] == "greedy"]


@pytest.mark.parametrize("case", CASES)
def test_allocate_greedy_matches_reference_vectors(case: dict[str, Any]) -> None:
    placements = allocate_greedy(model(case["num_layers"]), vector_offers(gpus_of(case)), SHARES)
    assert spans(placements) == sorted(case["expected_ranges_multiset"])


@pytest.mark.parametrize("shares", [SHARES, OTHER_SHARES])
@pytest.mark.parametrize("case", VECTORS["allocators"] + VECTORS["allocators_other"])
def test_greedy_matches_naive_implementation_on_reference_clusters(
    case: dict[str, Any], shares: PlanSettings
) -> None:
    cost, nodes = model(case["num_layers"]), vector_offers(gpus_of(case))
    expected = Restated(cost, nodes, shares).greedy()
    assert by_kind(allocate_greedy(cost, nodes, shares)) == by_kind(expected)


@given(with_small_ends(most=12))
def test_greedy_matches_naive_implementation_on_random_clusters(
    drawn: tuple[ModelCost, list[DeviceOffer]],
) -> None:
    cost, nodes = drawn
    expected = Restated(cost, nodes, SETTINGS).greedy()
    found = allocate_greedy(cost, nodes, SETTINGS)
    assert [[node for node, _, _ in placement] for placement in found] == [
        [node for node, _, _ in placement] for placement in expected
    ]


def test_single_node_pipeline_must_fit_both_embedding_and_lm_head() -> None:
    # Twelve layers fit beside both ends of an 80 GiB card, thirteen beside one of them.
    nodes = vector_offers(["a100-80g", "a100-80g"])
    assert spans(allocate_greedy(model(12), nodes, SHARES)) == [[0, 12], [0, 12]]
    assert spans(allocate_greedy(model(13), nodes, SHARES)) == [[0, 7], [7, 13]]


def test_each_node_that_fits_the_whole_model_gets_its_own_pipeline() -> None:
    placements = allocate_greedy(
        model(5), vector_offers(["a100-80g", "a100-40g", "rtx4090"]), SHARES
    )
    assert by_kind(placements) == [[("a100-40g", 0, 5)], [("a100-80g", 0, 5)]]


def test_greedy_adds_a_node_if_unequal_layers_defeat_mean_size_estimate() -> None:
    cost = ModelCost(
        layer_bytes=(30, 30, 6, 6),
        embedding_bytes=0,
        lm_head_bytes=0,
        tied=False,
        kv_bytes_per_token=(0,) * 4,
        splits=(1, 2, 3),
    )
    nodes = [DeviceOffer(name, 74) for name in "abc"]
    assert [len(placement) for placement in allocate_greedy(cost, nodes, SETTINGS)] == [3]


def test_allocate_greedy_returns_no_pipelines_if_a_layer_fits_no_node() -> None:
    cost = ModelCost(
        layer_bytes=(100, 1, 1, 1),
        embedding_bytes=0,
        lm_head_bytes=0,
        tied=False,
        kv_bytes_per_token=(0,) * 4,
        splits=(1, 2, 3),
    )
    assert (
        allocate_greedy(cost, [DeviceOffer(f"n{place}", 120) for place in range(9)], SETTINGS) == ()
    )


@given(models(), offers(), st.randoms(use_true_random=False))
def test_allocate_greedy_is_valid_and_independent_of_node_order(
    cost: ModelCost, nodes: list[DeviceOffer], shuffler: random.Random
) -> None:
    check(cost, nodes, allocate_greedy(cost, nodes, SETTINGS))
    assert_order_does_not_matter(allocate_greedy, cost, nodes, shuffler)


def test_two_offers_of_one_node_are_refused() -> None:
    with pytest.raises(ValueError, match="same node"):
        allocate_greedy(model(8), [DeviceOffer("a", 10), DeviceOffer("a", 20)], SHARES)
