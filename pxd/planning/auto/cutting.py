"""Splits a model into stages for a given node order.

Dynamic programming over (stage, cut), for many orders of equally many nodes at once. For each
number of requests it minimises the slowest stage, and among such cuts the total latency. If a round
trip takes longer than the slowest stage needs for all micro-batches, that stage may become slower
to shorten the round trip.
"""

from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet

import msgspec
import numpy as np

from pxd.planning.auto.estimate import Cut, loads, score
from pxd.planning.auto.node_orders import Order
from pxd.planning.auto.problem import Problem, Tables
from pxd.planning.model import Placement
from pxd.planning.speed import Floats

Load = tuple[int, int, int]
LoadedRanges = Mapping[str, AbstractSet[tuple[int, int]]]
"""The ranges of layers that nodes have loaded."""

_SLACK = 1 + 1e-9
_HALVINGS = 5
_RELAXATIONS = (1.1, 1.25, 1.5, 2.0, 4.0)
"""Factors by which the slowest stage may exceed its minimum, to lower the latency of a pipeline
that breaks the latency bound."""
_RUNNERS_UP, _FINALISTS = 2, 4
"""How many orders are refined, and how many if a pipeline breaks the latency bound."""
_ELEMENTS = 1 << 20
"""The maximum elements of one array in a batch of orders, which bounds memory."""


def as_placement(problem: Problem, cut: Cut) -> Placement:
    """The names of the nodes and their layers."""
    layers = problem.cuts
    starts = (0, *cut.ends[:-1])
    return tuple(
        (problem.nodes[node], layers[start], layers[end])
        for node, start, end in zip(cut.order, starts, cut.ends, strict=True)
    )


def as_cut(problem: Problem, placement: Placement) -> Cut:
    """The reverse of `as_placement`. Every node must be usable."""
    order = tuple(problem.index_of[node] for node, _, _ in placement)
    ends = tuple(problem.cut_at[end] for _, _, end in placement)
    return score(problem, order, ends)


def renamed(problem: Problem, cut: Cut, left: list[int], held: LoadedRanges) -> Cut:
    """Move a cut to equivalent nodes, which are removed from `left`. It prefers the node that has
    most of the layers loaded already, then the first."""
    order = []
    for node, (_, start, end) in zip(cut.order, as_placement(problem, cut), strict=True):
        overlaps = {}
        for other in left:
            if problem.alike[other] == problem.alike[node]:
                ranges = held.get(problem.nodes[other], ())
                common = (min(end, high) - max(start, low) for low, high in ranges)
                overlaps[other] = max(common, default=0)
        chosen = min(overlaps, key=lambda other: (-overlaps[other], other))
        order.append(chosen)
        left.remove(chosen)
    return msgspec.structs.replace(cut, order=tuple(order))


def best_cuts(
    problem: Problem, choices: Sequence[Sequence[Order]], *, thorough: bool = False
) -> list[Cut | None]:
    """The best cut of each choice of orders, None where none fits; among equals the first wins.

    All orders of all choices must be equally long. With `thorough` more is tried for pipelines that
    break the latency bound, at several times the cost.
    """
    orders = [order for choice in choices for order in choice]
    owners = [index for index, choice in enumerate(choices) for _ in choice]
    if not orders or len(orders[0]) > problem.last:
        return [None] * len(choices)
    batch = max(1, _ELEMENTS // len(problem.cuts) ** 2)
    relaxations = _RELAXATIONS if thorough else ()
    picks: list[dict[Order, tuple[float, Load]]] = [{} for _ in choices]
    for index in range(0, len(orders), batch):
        some = orders[index : index + batch]
        for load, values in _first_estimates(problem, some, relaxations):
            for order, owner, value in zip(some, owners[index:], values, strict=False):
                if value > picks[owner].get(order, (0.0, load))[0] * _SLACK:
                    picks[owner][order] = float(value), load
    return [_best_of(problem, estimated, relaxations) for estimated in picks]


def _best_of(
    problem: Problem, estimated: dict[Order, tuple[float, Load]], relaxations: Sequence[float]
) -> Cut | None:
    """Score the orders with the best estimates exactly, and return the best cut."""
    best: Cut | None = None
    ranked = sorted(estimated, key=lambda order: -estimated[order][0])
    for index, order in enumerate(ranked[: _FINALISTS if relaxations else _RUNNERS_UP]):
        # The estimates rank orders well enough, unless the latency bound is broken.
        if index >= _RUNNERS_UP and best and best.token_s <= problem.workload.token_limit_s:
            break
        # Bisection often yields the same cuts.
        for ends in dict.fromkeys(_refined(problem, order, estimated[order][1], relaxations)):
            scored = score(problem, order, ends)
            if best is None or scored.value > best.value * _SLACK:
                best = scored
    return best


def _first_estimates(
    problem: Problem, orders: Sequence[Order], relaxations: Sequence[float]
) -> Iterator[tuple[Load, Floats]]:
    """For decreasing loads, a quick estimate of each order's value, (orders,); 0 if it does not
    fit."""
    hops = np.array([sum(problem.hops(order)) for order in orders])
    possible = np.isfinite(_Steps(problem, orders, problem.decode(1), 1).min_seconds(np.maximum))
    before = np.zeros(len(orders))
    for load in loads(len(orders[0]), problem.workload.max_requests):
        requests, waves, size = load
        steps = _Steps(problem, orders, problem.balanced(size), requests)
        fastest, alone = steps.min_seconds(np.maximum), _alone(problem, orders, size)
        value = np.zeros(len(orders))
        for longer in (_SLACK, *relaxations):
            slowest = fastest * longer
            way = steps.min_seconds(np.add, slowest)
            with np.errstate(invalid="ignore"):
                speed = requests / np.maximum(waves * slowest, way + hops)
                lateness = (way * alone + hops) / problem.workload.token_limit_s
                found = speed / np.maximum(1.0, lateness) ** 2
            value = np.maximum(value, np.where(np.isfinite(way), found, 0.0))
            if not (np.isfinite(way) & (lateness > 1)).any():
                break
        yield load, value
        if ((value > 0) & (value <= before) | ~possible).all():
            break
        before = np.maximum(before, value)


def _alone(problem: Problem, orders: Sequence[Order], batch: int) -> Floats:
    """The time of a single request's token as a share of a batched step, roughly: (orders,)."""
    one, several = problem.decode(1)[0][:, -1], problem.balanced(batch)[0][:, -1]
    share = one / several
    return np.array([share[[problem.kinds[node] for node in order]].mean() for order in orders])


def _refined(
    problem: Problem, order: Order, load: Load, relaxations: Sequence[float]
) -> Iterator[tuple[int, ...]]:
    """Candidate stage ends that are worth scoring exactly."""
    requests, waves, size = load
    hops = sum(problem.hops(order))
    steps = _Steps(problem, [order], problem.balanced(size), requests)
    low = float(steps.min_seconds(np.maximum)[0])
    way, ends = steps.shortest_way(low * _SLACK)
    yield ends
    if waves * low < way + hops:
        high = (way + hops) / waves
        for _ in range(_HALVINGS):
            middle = (low + high) / 2
            shorter, ends = steps.shortest_way(middle)
            yield ends
            if waves * middle < shorter + hops:
                low = middle
            else:
                high = middle
        yield steps.shortest_way(high)[1]
    if way + hops > problem.workload.token_limit_s:
        for longer in relaxations:
            yield steps.shortest_way(low * longer)[1]
        yield _Steps(problem, [order], problem.decode(1), 1).shortest_way(float("inf"))[1]


class _Steps:
    """Seconds of every possible stage, per order and stage: (order, from cut, to cut)."""

    def __init__(
        self, problem: Problem, orders: Sequence[Order], tables: Tables, requests: int
    ) -> None:
        kinds = np.array([[problem.kinds[node] for node in order] for order in orders])
        self._count = len(orders)
        self._cuts = len(problem.cuts)
        self._seconds: list[Floats] = []
        for index in range(kinds.shape[1]):
            distinct, back = np.unique(kinds[:, index], return_inverse=True)
            took = np.array([problem.stage_table(tables, kind) for kind in distinct])
            if requests > 1:
                took[np.array([problem.max_requests(kind) < requests for kind in distinct])] = (
                    np.inf
                )
            self._seconds.append(took if len(distinct) == 1 else took[back])

    def min_seconds(self, join: np.ufunc, limit: Floats | None = None) -> Floats:
        """The minimum joined seconds of all stages, (orders,), with no stage above `limit`,
        (orders,).

        Joined by `np.maximum` that is the slowest stage, by `np.add` the total latency.
        """
        reached = np.full((self._count, self._cuts), np.inf)
        reached[:, 0] = 0.0
        for took in self._seconds:
            if limit is not None:
                took = np.where(took <= limit[:, None, None], took, np.inf)
            reached = join(reached[:, :, None], took).min(axis=1)
        return reached[:, -1]

    def shortest_way(self, limit: float) -> tuple[float, tuple[int, ...]]:
        """For a single order: the minimum seconds of all stages, and the cuts where they end."""
        reached = np.full(self._cuts, np.inf)
        reached[0] = 0.0
        back = []
        for took in self._seconds:
            way = reached[:, None] + np.where(took[0] <= limit, took[0], np.inf)
            back.append(way.argmin(axis=0))
            reached = way.min(axis=0)
        ends = [self._cuts - 1]
        for came_from in reversed(back[1:]):
            ends.insert(0, int(came_from[ends[0]]))
        return float(reached[-1]), tuple(ends)
