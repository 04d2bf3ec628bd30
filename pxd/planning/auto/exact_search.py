"""Finds the best division of few nodes into pipelines: every possible set of nodes is tried.

Interchangeable nodes are only counted, so many nodes of few kinds stay cheap to search. The
best plan for a set of nodes is that without one of them, or the best placement of some of them
beside the best plan for the rest (dynamic programming over multisets).
"""

from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import product
from math import prod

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
"""Longer placements are left to the search."""

Counts = tuple[int, ...]
"""A set of nodes: how many there are of each group that are alike."""
Division = tuple[float, tuple[Counts, ...]]
"""The sum of values, and the placements."""


def _groups(problem: Problem, nodes: Sequence[int]) -> list[list[int]]:
    found: dict[int, list[int]] = {}
    for node in nodes:
        found.setdefault(problem.alike[node], []).append(node)
    return list(found.values())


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
    """The placements of some of `nodes` with the greatest sum of values; and where these are not
    redundant, also the best that are, if there are any. Each has its best placement first.

    With `thrifty` long placements are tried in their most likely orders only.
    """
    groups = _groups(problem, nodes)
    whole = tuple(len(group) for group in groups)
    placements = _best_placements(problem, groups, whole, thrifty=thrifty)
    best: dict[Counts, Division] = {(0,) * len(whole): (0.0, ())}
    for counts in _subsets(whole):
        best[counts] = max(_divisions(counts, placements, best), key=_rank)
    found = [best[whole]]

    def survives(division: Division) -> bool:
        return is_redundant([placements[part] for part in division[1]])

    if best[whole][1] and not survives(best[whole]):
        several = [*filter(survives, _divisions(whole, placements, best))]
        found += [max(several, key=_rank)] if several else []
    plans = []
    for _, parts in found:
        left = list(nodes)
        cuts = sorted((placements[part] for part in parts), key=lambda cut: (-cut.value, cut.order))
        plans.append([renamed(problem, cut, left, {}) for cut in cuts])
    return plans


def _rank(division: Division) -> tuple[float, int]:
    return division[0], -len(division[1])


def _subsets(whole: Counts) -> Iterator[Counts]:
    """All but the empty one, each after those that are part of it."""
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
            yield value + placements[part].value, (*others, part)


def _best_placements(
    problem: Problem, groups: list[list[int]], whole: Counts, *, thrifty: bool
) -> dict[Counts, Cut]:
    """The best placement of exactly these nodes, wherever there is one."""
    found: dict[Counts, Cut] = {}
    sets = {
        counts: [n for group, count in zip(groups, counts, strict=True) for n in group[:count]]
        for counts in _subsets(whole)
    }
    for stages in range(1, min(MAX_STAGES, problem.last) + 1):
        orders_of = few_orders if thrifty and stages > THRIFTY_ABOVE else orders
        some = [counts for counts, nodes in sets.items() if len(nodes) == stages]
        choices = [orders_of(problem, sets[counts]) for counts in some]
        cuts = best_cuts(problem, choices, thorough=not thrifty)
        found |= {counts: cut for counts, cut in zip(some, cuts, strict=True) if cut is not None}
    return found
