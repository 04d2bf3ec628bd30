"""Proposes pipelines that are about as fast as the ideal one, and move fewer weights.

These searches add each stage's price to its time. They decide nothing: `score.py` does.
"""

import math
from collections.abc import Iterator, Sequence

import numpy as np

from pxd.planning.fastest import WorkloadSearch, group_by_machine
from pxd.planning.problem import Problem
from pxd.planning.score import MovePrices
from pxd.planning.speed import Floats
from pxd.planning.workload import TimedPipeline, WorkloadTimer

MAX_OTHER_NODES = 16
"""How many nodes are tried beside the ideal ones, which bounds the planner's run time."""
MAX_SEARCHED_MACHINES = 4
"""Up to so many machines, every subset is searched again with prices."""
IMBALANCES = (1.001, 1.3, math.inf)
"""Limits on the slowest stage, as multiples of the ideal pipeline's. A sum of times misses it."""


def propose_pipelines(
    problem: Problem, ideal: TimedPipeline, free: Sequence[int], prices: MovePrices
) -> Iterator[TimedPipeline]:
    """Yield pipelines on `free` nodes. Their `seconds` are not comparable."""
    nodes = _shortlist(problem, ideal, free, prices)
    prices_s = {node: ideal.seconds * prices.stage_table(node) for node in nodes}
    timer = _PricedTimer(problem, prices_s)
    search = WorkloadSearch(problem, timer)
    is_small = len(group_by_machine(problem, nodes)) <= MAX_SEARCHED_MACHINES
    if is_small and (fastest := search.find_fastest(nodes)):
        yield fastest

    def middle_layer(node: int) -> float:
        stored = np.flatnonzero(prices.is_stored[node])
        return float(stored.mean()) if stored.size else math.inf

    # Many machines have too many orders. Start from that of the layers on their disks.
    nodes = [node for node in nodes if node in ideal.order or node not in problem.fallback_cpus]
    nodes.sort(key=middle_layer)
    slowest_s = problem.stage_seconds(timer.chunk_times, ideal.order, ideal.ends).max()
    hop_s = min(timer.serial_hop_seconds(ideal.order))
    orders = set()
    for imbalance in IMBALANCES:
        tables = {}
        for node in nodes:
            chunk_s = problem.stage_table(timer.chunk_times, problem.class_index[node])
            is_allowed = chunk_s <= slowest_s * imbalance
            tables[node] = np.where(is_allowed, timer.serial_table(node) + hop_s, np.inf)
            np.fill_diagonal(tables[node], 0)  # A node may be left out.
        if pipeline := _find_cheap_order(tables, len(problem.cuts)):
            orders.add(pipeline.order)
            yield pipeline
    # That search takes all links as equal.
    yield from (found for found in map(search.find_by_site, sorted(orders)) if found.is_found)


def _shortlist(
    problem: Problem, ideal: TimedPipeline, free: Sequence[int], prices: MovePrices
) -> list[int]:
    """Return the free nodes of `ideal`, and the others that are most likely to save a move."""

    def rank(node: int) -> tuple[bool, ...]:
        is_loaded = bool(prices.loaded_on[node])
        is_gpu = node not in problem.fallback_cpus
        return node in ideal.order, is_loaded, is_gpu, any(prices.is_stored[node])

    return sorted(free, key=rank, reverse=True)[: len(ideal.order) + MAX_OTHER_NODES]


class _PricedTimer(WorkloadTimer):
    """Adds `prices_s[node][from cut, to cut]` to the seconds of each stage."""

    def __init__(self, problem: Problem, prices_s: dict[int, Floats]) -> None:
        super().__init__(problem)
        self._prices_s = prices_s

    def serial_table(self, node: int) -> Floats:
        return super().serial_table(node) + self._prices_s[node]

    def workload_seconds(self, order: Sequence[int], ends: Sequence[int]) -> float:
        stages = zip(order, (0, *ends), ends, strict=False)
        price_s = sum(float(self._prices_s[node][start, end]) for node, start, end in stages)
        return super().workload_seconds(order, ends) + price_s


def _find_cheap_order(tables: dict[int, Floats], num_cuts: int) -> TimedPipeline | None:
    """Minimize the sum of `tables[node][from cut, to cut]` by local search: in two rounds, reinsert
    each node where the shortest path through all stages is cheapest."""

    def costs_to_end(order: list[int]) -> Floats:
        return _min_costs([tables[node].T for node in reversed(order)], num_cuts, origin=-1)[::-1]

    order = list(tables)
    for node in 2 * order:
        index = order.index(node)
        order.remove(node)
        before = _min_costs([tables[other] for other in order], num_cuts, origin=0)
        paths = before[:, :, None] + tables[node] + costs_to_end(order)[:, None, :]
        totals = paths.min(axis=(1, 2))
        if not math.isclose(totals[index], totals.min()):
            index = int(totals.argmin())
        order.insert(index, node)
    remaining = costs_to_end(order)
    if remaining[0, 0] == math.inf:
        return None
    ends = {}
    start = 0
    for node, after in zip(order, remaining[1:], strict=True):
        end = int((tables[node][start] + after).argmin())
        if end > start:
            ends[node] = end
        start = end
    return TimedPipeline(remaining[0, 0], tuple(ends), tuple(ends.values()))


def _min_costs(tables: Sequence[Floats], num_cuts: int, origin: int) -> Floats:
    """The least cost from the cut `origin` to each cut, (number of tables used, cut)."""
    costs = np.full((len(tables) + 1, num_cuts), np.inf)
    costs[0, origin] = 0
    for index, table in enumerate(tables):
        costs[index + 1] = (costs[index, :, None] + table).min(axis=0)
    return costs
