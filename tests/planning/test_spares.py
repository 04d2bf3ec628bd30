"""Where nodes that no pipeline needs stand by."""

from collections.abc import Sequence

from pxd.planning.model import DeviceOffer, ModelCost, Placement
from pxd.planning.problem import Problem
from pxd.planning.spares import LoadedRanges, assign_spares
from pxd.planning.workload import WorkloadTimer
from tests.planning.clusters import GIB, inputs_of, model_of, offer

EIGHT = model_of(8)
PAIR: Placement = (("a", 0, 4), ("b", 4, 8))
HELD: LoadedRanges = {}


def standing(
    placements: Sequence[Placement],
    spares: Sequence[DeviceOffer],
    held: LoadedRanges = HELD,
    model: ModelCost = EIGHT,
) -> dict[str, tuple[int, int]]:
    """What the spares hold beside pipelines of cards that hold five layers each."""
    used = [offer(node, "rtx4090") for placement in placements for node, _, _ in placement]
    problem = Problem(inputs_of(model, (*used, *spares)))
    cuts = [WorkloadTimer(problem).time_placement(placement) for placement in placements]
    found = assign_spares(problem, cuts, [spare.id for spare in spares], held)
    return {spare.node: (spare.start, spare.end) for spare in found}


def card(node: str) -> DeviceOffer:
    return offer(node, "rtx4090")


def test_every_stage_gets_one_spare_before_any_gets_two() -> None:
    found = standing([PAIR], [card("x"), card("y")])
    assert sorted(found.values()) == [(0, 4), (4, 8)]
    found = standing([PAIR], [card("w"), card("x"), card("y"), card("z")])
    assert sorted(found.values()) == [(0, 4), (0, 4), (4, 8), (4, 8)]


def test_largest_stage_gets_a_spare_first() -> None:
    assert standing([(("a", 0, 3), ("b", 3, 8))], [card("x")]) == {"x": (3, 8)}
    assert standing([(("a", 0, 5), ("b", 5, 8))], [card("x")]) == {"x": (0, 5)}


def test_fastest_pipeline_gets_a_spare_first() -> None:
    with_more_hops = (("c", 0, 5), ("d", 5, 6), ("e", 6, 8))
    assert standing([with_more_hops, PAIR], [card("x")]) == {"x": (0, 4)}


def test_spare_keeps_the_range_it_has_loaded() -> None:
    for held in ((0, 4), (4, 8)):
        assert standing([PAIR], [card("x")], {"x": {held}}) == {"x": held}
    assert standing([PAIR], [card("x"), card("y")], {"y": {(0, 4)}}) == {"x": (4, 8), "y": (0, 4)}


def test_spare_whose_loaded_range_matches_no_stage_is_reassigned() -> None:
    assert standing([PAIR], [card("x")], {"x": {(2, 6)}}) == standing([PAIR], [card("x")])


def test_small_nodes_stand_by_for_stages_that_they_can_hold() -> None:
    short: Placement = (("a", 0, 5), ("b", 5, 7), ("c", 7, 8))
    small = DeviceOffer("small", 6 * GIB, 50.0, 500.0)
    tiny = DeviceOffer("tiny", GIB, 50.0, 500.0)
    assert standing([short], [small, tiny]) == {"small": (7, 8), "tiny": (0, 0)}


def test_spare_gets_empty_range_without_pipelines() -> None:
    assert standing([], [card("x")]) == {"x": (0, 0)}
