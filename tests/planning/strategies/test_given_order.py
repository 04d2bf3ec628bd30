from collections.abc import Sequence
from itertools import combinations, pairwise

from hypothesis import given
from hypothesis import strategies as st

from pxd.planning.capacity import Budget, StageSizes, compute_budget
from pxd.planning.model import DeviceOffer, ModelCost
from pxd.planning.strategies.given_order import split_near_targets, water_fill
from tests.planning.allocations import SETTINGS, models, offers


def every_cut(sizes: StageSizes, rooms: Sequence[Budget]) -> list[list[tuple[int, int]]]:
    """All the ways in which these stages can hold the model, by trying every set of boundaries."""
    inner = combinations(sizes.cuts[1:-1], len(rooms) - 1)
    ways = [list(pairwise((0, *ends, sizes.model.layers))) for ends in inner]
    return [w for w in ways if all(sizes.fits(r, *s) for r, s in zip(rooms, w, strict=True))]


def sizes_of(*layer_bytes: int) -> StageSizes:
    layers = len(layer_bytes)
    model = ModelCost(
        layer_bytes=layer_bytes,
        embedding_bytes=0,
        lm_head_bytes=0,
        tied=False,
        kv_bytes_per_token=(0,) * layers,
        splits=tuple(range(1, layers)),
    )
    return StageSizes(model, 0)


def rooms_of(*weights: int) -> list[Budget]:
    return [Budget(size, 0, 99) for size in weights]


def test_split_near_targets_keeps_boundaries_that_fit() -> None:
    sizes, rooms = sizes_of(*[1] * 9), rooms_of(5, 5, 5)
    assert split_near_targets(sizes, rooms, [2, 5, 9]) == [(0, 2), (2, 5), (5, 9)]


def test_split_near_targets_moves_boundaries_minimally_to_fit() -> None:
    sizes = sizes_of(*[1] * 9)
    assert split_near_targets(sizes, rooms_of(2, 5, 5), [4, 6, 9]) == [(0, 2), (2, 6), (6, 9)]
    assert split_near_targets(sizes, rooms_of(9, 5, 2), [3, 6, 9]) == [(0, 3), (3, 7), (7, 9)]
    assert split_near_targets(sizes, rooms_of(9, 9, 9), [0, 0, 9]) == [(0, 1), (1, 2), (2, 9)]


@given(models(8), offers(4), st.data())
def test_split_near_targets_is_valid_and_complete_if_each_piece_fits_any_node(
    cost: ModelCost, nodes: list[DeviceOffer], data: st.DataObject
) -> None:
    sizes = StageSizes(cost, SETTINGS.min_kv_tokens)
    rooms = [compute_budget(node, cost, SETTINGS) for node in nodes] or rooms_of(0)
    goal = len(sizes.cuts) - 1
    targets = sorted(data.draw(st.integers(0, goal)) for _ in rooms)
    ways, found = every_cut(sizes, rooms), split_near_targets(sizes, rooms, targets)
    assert found is None or found in ways
    if all(sizes.fits(room, *piece) for room in rooms for piece in pairwise(sizes.cuts)):
        assert (found is None) == (not ways)


nodes = st.lists(st.tuples(st.integers(0, 40), st.floats(0.01, 1000)), min_size=1, max_size=12)


def test_water_fill_splits_layers_equally_among_equal_nodes() -> None:
    assert water_fill([100, 100, 100], [5.0, 5.0, 5.0], 9) == [3, 3, 3]


def test_water_fill_gives_remainder_layer_to_first_node() -> None:
    assert water_fill([100, 100, 100], [5.0, 5.0, 5.0], 10) == [4, 3, 3]


def test_water_fill_assigns_layers_in_proportion_to_compute() -> None:
    assert water_fill([100, 100], [30.0, 10.0], 8) == [6, 2]


def test_water_fill_redistributes_layers_beyond_a_nodes_capacity() -> None:
    assert water_fill([3, 100, 100], [1000.0, 1.0, 1.0], 9) == [3, 3, 3]


def test_water_fill_gives_slow_node_no_layers_unless_minimum_is_set() -> None:
    assert water_fill([100, 100], [1000.0, 1.0], 4) == [4, 0]
    assert water_fill([100, 100], [1000.0, 1.0], 4, minimum=1) == [3, 1]


def test_water_fill_returns_none_if_layers_exceed_total_capacity() -> None:
    assert water_fill([2, 3], [1.0, 1.0], 6) is None


def test_water_fill_returns_none_if_minimums_exceed_layer_count() -> None:
    assert water_fill([5, 5, 5], [1.0, 1.0, 1.0], 2, minimum=1) is None


@given(nodes, st.data())
def test_water_fill_assigns_all_layers_within_minimum_and_capacity(
    given_nodes: list[tuple[int, float]], data: st.DataObject
) -> None:
    capacities = [capacity for capacity, _ in given_nodes]
    compute = [speed for _, speed in given_nodes]
    minimum = data.draw(st.integers(0, 2))
    promised = sum(min(minimum, capacity) for capacity in capacities)
    layers = data.draw(st.integers(promised, sum(capacities)))
    counts = water_fill(capacities, compute, layers, minimum)
    assert counts is not None
    assert sum(counts) == layers
    for count, capacity in zip(counts, capacities, strict=True):
        assert min(minimum, capacity) <= count <= capacity


@given(nodes)
def test_water_fill_never_gives_faster_uncapped_node_fewer_layers(
    given_nodes: list[tuple[int, float]],
) -> None:
    compute = [speed for _, speed in given_nodes]
    layers = 17
    counts = water_fill([layers] * len(compute), compute, layers)
    assert counts is not None
    for i, speed in enumerate(compute):
        for j, other in enumerate(compute):
            if speed > other * 1.0001:
                assert counts[i] >= counts[j] - (1 if abs(speed - other) < 1e-6 else 0)
