"""Finds the best division of few nodes into pipelines: every possible set of nodes is tried.

Interchangeable nodes are only counted, so many nodes of few kinds stay cheap to search. The
best plan for a set of nodes is that without one of them, or the best placement of some of them
beside the best plan for the rest (dynamic programming over multisets).
"""

from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import product
from math import prod
from typing import NamedTuple

import numpy as np

from pxd.planning.auto.cutting import best_cuts, renamed
from pxd.planning.auto.estimate import Cut
from pxd.planning.auto.node_orders import few_orders, max_orders, orders
from pxd.planning.auto.problem import Problem
from pxd.planning.auto.redundancy import is_redundant

MAX_DIVISIONS = 60_000
"""The maximum number of ways to split a set into a part and a rest, over all sets."""
THRIFTY_ABOVE = 3
MAX_STAGES = 8
"""Longer placements are left to the local search."""

Counts = tuple[int, ...]
"""A set of nodes: how many there are of each group that are alike."""


class Division(NamedTuple):
    """The node sets of some pipelines, and the sum of those pipelines' values."""

    value: float
    parts: tuple[Counts, ...]


def _groups(problem: Problem, nodes: Sequence[int]) -> list[list[int]]:
    groups: dict[int, list[int]] = {}
    for node in nodes:
        groups.setdefault(problem.alike[node], []).append(node)
    return list(groups.values())


def effort_of(problem: Problem, nodes: Sequence[int], *, thrifty: bool = False) -> float:
    """The effort of `best_partitions` of these nodes, in stages times pairs of cuts.

    Infinite where there are too many ways to divide them.
    """
    whole = [len(group) for group in _groups(problem, nodes)]
    if prod((count + 1) * (count + 2) // 2 for count in whole) > MAX_DIVISIONS:
        return float("inf")
    # The number of sets of each size: a product of polynomials.
    sets = reduce(np.convolve, (np.ones(count + 1) for count in whole), np.ones(1))
    tries = 0.0
    for stages in range(1, min(len(nodes), MAX_STAGES, problem.last) + 1):
        few = thrifty and stages > THRIFTY_ABOVE
        tries += stages * max_orders(problem, stages, few=few) * float(sets[stages])
    return tries * len(problem.cuts) ** 2


def best_partitions(
    problem: Problem, nodes: Sequence[int], *, thrifty: bool = False
) -> list[list[Cut]]:
    """Return the division of `nodes` into pipelines with the greatest total value.

    If that division does not survive the loss of a machine, the best one found that does follows
    it. Each lists its best pipeline first. With `thrifty`, long pipelines are tried only in their
    most promising orders.
    """
    groups = _groups(problem, nodes)
    whole = tuple(len(group) for group in groups)
    placements = _best_placements(problem, groups, whole, thrifty=thrifty)
    best: dict[Counts, Division] = {(0,) * len(whole): Division(0.0, ())}
    for counts in _subsets(whole):
        best[counts] = max(_divisions(counts, placements, best), key=_rank)
    divisions = [best[whole]]

    def survives(division: Division) -> bool:
        return is_redundant([placements[part] for part in division.parts])

    if best[whole].parts and not survives(best[whole]):
        redundant = [*filter(survives, _divisions(whole, placements, best))]
        if redundant:
            divisions.append(max(redundant, key=_rank))
    plans = []
    for _, parts in divisions:
        left = list(nodes)
        cuts = sorted((placements[part] for part in parts), key=lambda cut: (-cut.value, cut.order))
        plans.append([renamed(problem, cut, left, {}) for cut in cuts])
    return plans


def _rank(division: Division) -> tuple[float, int]:
    return division.value, -len(division.parts)


def _subsets(whole: Counts) -> Iterator[Counts]:
    """Return all non-empty subsets of `whole`, each after its own subsets."""
    everything = product(*(range(count + 1) for count in whole))
    next(everything)
    return everything


def _divisions(
    counts: Counts, placements: dict[Counts, Cut], best: dict[Counts, Division]
) -> Iterator[Division]:
    """The best plan without one of the nodes, and each placement beside the best plan for the
    rest."""
    for index, count in enumerate(counts):
        if count:
            yield best[(*counts[:index], count - 1, *counts[index + 1 :])]
    for part in _subsets(counts):
        if part in placements:
            value, others = best[tuple(a - b for a, b in zip(counts, part, strict=True))]
            yield Division(value + placements[part].value, (*others, part))


def _best_placements(
    problem: Problem, groups: list[list[int]], whole: Counts, *, thrifty: bool
) -> dict[Counts, Cut]:
    """The best placement of exactly these nodes, wherever there is one."""
    best: dict[Counts, Cut] = {}
    sets = {
        counts: [n for group, count in zip(groups, counts, strict=True) for n in group[:count]]
        for counts in _subsets(whole)
    }
    for stages in range(1, min(MAX_STAGES, problem.last) + 1):
        orders_of = few_orders if thrifty and stages > THRIFTY_ABOVE else orders
        same_size = [counts for counts, nodes in sets.items() if len(nodes) == stages]
        choices = [orders_of(problem, sets[counts]) for counts in same_size]
        cuts = best_cuts(problem, choices, thorough=not thrifty)
        best |= {
            counts: cut for counts, cut in zip(same_size, cuts, strict=True) if cut is not None
        }
    return best
