from collections.abc import Sequence
from typing import Any

import pytest

from pxd.planning.model import DeviceOffer, ModelCost, Placement, PlanSettings
from pxd.planning.planner import plan_in_given_order
from pxd.planning.result import PlanInputs
from tests.planning.clusters import GIB, model_of
from tests.planning.restated import Restated
from tests.planning.vectors import OTHER_SHARES, SHARES, VECTORS, model, offers

WATER_FILLING = VECTORS["water_filling"]
HALVES = PlanSettings(weight_share=0.5, kv_share=0.5, min_kv_tokens=1)


def in_order(
    cost: ModelCost, nodes: Sequence[DeviceOffer], settings: PlanSettings
) -> Placement | None:
    inputs = PlanInputs(model=cost, offers=tuple(nodes), settings=settings)
    pipelines = plan_in_given_order(inputs, [node.id for node in nodes]).pipelines
    return pipelines[0].placement if pipelines else None


@pytest.mark.parametrize("case", WATER_FILLING)
def test_plan_in_given_order_matches_water_filling_reference_vectors(case: dict[str, Any]) -> None:
    nodes = offers(case["gpus"])
    placement = in_order(model(case["num_layers"]), nodes, SHARES)
    assert placement is not None
    assert [node for node, _, _ in placement] == [node.id for node in nodes]
    counts = [end - start for _, start, end in placement]
    assert sorted(counts) == sorted(case["expected_multiset"])
    capacities = [VECTORS["capacities"][gpu]["plain"] for gpu in case["gpus"]]
    capacities[0] = VECTORS["capacities"][case["gpus"][0]]["embed"]
    capacities[-1] = VECTORS["capacities"][case["gpus"][-1]]["lm_head"]
    assert all(count <= room for count, room in zip(counts, capacities, strict=True))


@pytest.mark.parametrize("settings", [SHARES, OTHER_SHARES])
@pytest.mark.parametrize("case", WATER_FILLING)
def test_plan_in_given_order_matches_naive_water_filling(
    case: dict[str, Any], settings: PlanSettings
) -> None:
    cost, nodes = model(case["num_layers"]), offers(case["gpus"])
    assert in_order(cost, nodes, settings) == Restated(cost, nodes, settings).filled(nodes)


def test_first_node_must_fit_embedding_and_last_node_lm_head() -> None:
    cost = model_of(4, 1.0, embedding_bytes=2 * GIB, lm_head_bytes=GIB)
    small, large = DeviceOffer("small", 4 * GIB, 1.0), DeviceOffer("large", 11 * GIB, 9.0)
    assert in_order(cost, [large, small], HALVES) == (("large", 0, 3), ("small", 3, 4))
    assert in_order(cost, [small, large], HALVES) is None


def test_unknown_tflops_default_to_mean_of_other_nodes() -> None:
    nodes = [
        DeviceOffer("a", 90 * GIB),
        DeviceOffer("b", 90 * GIB, 30),
        DeviceOffer("c", 90 * GIB, 10),
    ]
    placement = in_order(model_of(12, 1.0), nodes, HALVES)
    assert placement == (("a", 0, 4), ("b", 4, 10), ("c", 10, 12))


def test_unequal_layers_are_cut_by_their_sizes() -> None:
    cost = model_of(
        5, layer_bytes=(5 * GIB, GIB, GIB, GIB, GIB), embedding_bytes=0, lm_head_bytes=0
    )
    nodes = [DeviceOffer("a", 10 * GIB, 1.0), DeviceOffer("b", 8 * GIB, 1.0)]
    assert in_order(cost, nodes, HALVES) == (("a", 0, 1), ("b", 1, 5))


def test_no_pipeline_if_memory_is_short_or_nodes_outnumber_layers() -> None:
    assert in_order(model(14), offers(["rtx4090", "rtx4090"]), SHARES) is None
    assert in_order(model(2), offers(["rtx4090"] * 3), SHARES) is None
    assert in_order(model(2), [], SHARES) is None


def test_two_offers_of_one_node_are_refused() -> None:
    with pytest.raises(ValueError, match="same node"):
        in_order(model(8), [DeviceOffer("a", GIB), DeviceOffer("a", GIB)], SHARES)
