"""Finds the best division of few nodes into pipelines: every possible set of nodes is tried.

Interchangeable nodes are only counted, so many nodes of few kinds stay cheap to search. The
best plan for a set of nodes is that without one of them, or the best placement of some of them
beside the best plan for the rest (dynamic programming over multisets).

Nodes are indices into `Problem.nodes`. A group here is a set of interchangeable nodes, not a
tensor-parallel group. A pipeline's value is its throughput score.
"""

from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import product
from math import prod
from typing import NamedTuple

import numpy as np

from pxd.planning.auto.cutting import best_pipelines, claim_equivalent_nodes
from pxd.planning.auto.estimate import ScoredPipeline
from pxd.planning.auto.node_orders import few_orders, max_orders, orders
from pxd.planning.auto.problem import Problem
from pxd.planning.auto.redundancy import is_redundant

MAX_DIVISIONS = 60_000
"""The maximum number of ways to split a set into a part and a rest, over all sets."""
THRIFTY_ABOVE = 3
"""A `thrifty` search tries only a few orders for pipelines with more stages than this."""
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
    all_counts = [len(group) for group in _groups(problem, nodes)]
    # n equal nodes can be split into a part, a rest and unused ones in (n + 1)(n + 2) / 2 ways.
    if prod((count + 1) * (count + 2) // 2 for count in all_counts) > MAX_DIVISIONS:
        return float("inf")
    # The number of sets of each size: a product of polynomials.
    sets = reduce(np.convolve, (np.ones(count + 1) for count in all_counts), np.ones(1))
    tries = 0.0
    for stages in range(1, min(len(nodes), MAX_STAGES, problem.last) + 1):
        few = thrifty and stages > THRIFTY_ABOVE
        tries += stages * max_orders(problem, stages, few=few) * float(sets[stages])
    return tries * len(problem.cuts) ** 2


def best_partitions(
    problem: Problem, nodes: Sequence[int], *, thrifty: bool = False
) -> list[list[ScoredPipeline]]:
    """Return the division of `nodes` into pipelines with the greatest total value.

    If that division does not survive the loss of a machine, the best one found that does follows
    it. Each lists its best pipeline first. With `thrifty`, long pipelines are tried only in their
    most promising orders.
    """
    groups = _groups(problem, nodes)
    all_counts = tuple(len(group) for group in groups)
    placements = _best_placements(problem, groups, all_counts, thrifty=thrifty)
    best: dict[Counts, Division] = {(0,) * len(all_counts): Division(0.0, ())}
    for counts in _subsets(all_counts):
        best[counts] = max(_divisions(counts, placements, best), key=_rank)
    divisions = [best[all_counts]]

    def survives(division: Division) -> bool:
        return is_redundant([placements[part] for part in division.parts])

    if best[all_counts].parts and not survives(best[all_counts]):
        redundant = [*filter(survives, _divisions(all_counts, placements, best))]
        if redundant:
            divisions.append(max(redundant, key=_rank))
    plans = []
    for _, parts in divisions:
        # Each part was solved on the first nodes of its groups. Give each its own nodes.
        unclaimed = list(nodes)
        pipelines = sorted(
            (placements[part] for part in parts),
            key=lambda pipeline: (-pipeline.value, pipeline.order),
        )
        plans.append(
            [claim_equivalent_nodes(problem, pipeline, unclaimed, {}) for pipeline in pipelines]
        )
    return plans


def _rank(division: Division) -> tuple[float, int]:
    return division.value, -len(division.parts)


def _subsets(all_counts: Counts) -> Iterator[Counts]:
    """Return all non-empty subsets of `all_counts`, each after its own subsets."""
    everything = product(*(range(count + 1) for count in all_counts))
    # Skip the empty set.
    next(everything)
    return everything


def _divisions(
    counts: Counts, placements: dict[Counts, ScoredPipeline], best: dict[Counts, Division]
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
    problem: Problem, groups: list[list[int]], all_counts: Counts, *, thrifty: bool
) -> dict[Counts, ScoredPipeline]:
    """The best placement of exactly these nodes, wherever there is one."""
    best: dict[Counts, ScoredPipeline] = {}
    sets = {
        counts: [n for group, count in zip(groups, counts, strict=True) for n in group[:count]]
        for counts in _subsets(all_counts)
    }
    for stages in range(1, min(MAX_STAGES, problem.last) + 1):
        orders_of = few_orders if thrifty and stages > THRIFTY_ABOVE else orders
        same_size = [counts for counts, nodes in sets.items() if len(nodes) == stages]
        choices = [orders_of(problem, sets[counts]) for counts in same_size]
        pipelines = best_pipelines(problem, choices, thorough=not thrifty)
        best |= {
            counts: pipeline
            for counts, pipeline in zip(same_size, pipelines, strict=True)
            if pipeline is not None
        }
    return best
