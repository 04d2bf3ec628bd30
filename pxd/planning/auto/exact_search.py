"""Finds the best division of few nodes into pipelines: every possible set of nodes is tried.

Interchangeable nodes are only counted, so many nodes of few kinds stay cheap to search. The
best plan for a set of nodes is that without one of them, or the best placement of some of them
beside the best plan for the rest (dynamic programming over multisets).

Nodes are indices into `Problem.node_ids`. A group here is a set of interchangeable nodes, not a
tensor-parallel group. A pipeline's value is its throughput score.
"""

from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import product
from math import prod
from typing import NamedTuple

import numpy as np

from pxd.planning.auto.cutting import claim_equivalent_nodes, find_best_pipelines
from pxd.planning.auto.estimate import ScoredPipeline
from pxd.planning.auto.node_orders import candidate_orders, max_num_orders, promising_orders
from pxd.planning.auto.problem import Problem
from pxd.planning.auto.redundancy import is_redundant

MAX_PARTITIONS = 60_000
"""The maximum number of ways to split a set into a part and a rest, over all sets."""
MAX_QUICK_EXHAUSTIVE_STAGES = 3
"""A `thrifty` search tries only a few orders for pipelines with more stages than this."""
MAX_STAGES = 8
"""Longer placements are left to the local search."""

Counts = tuple[int, ...]
"""A set of nodes: how many there are of each group that are alike."""


class Partition(NamedTuple):
    """The node sets of some pipelines, and the sum of those pipelines' values."""

    score: float
    parts: tuple[Counts, ...]


def _group_equivalent_nodes(problem: Problem, nodes: Sequence[int]) -> list[list[int]]:
    groups: dict[int, list[int]] = {}
    for node in nodes:
        groups.setdefault(problem.equivalence_label[node], []).append(node)
    return list(groups.values())


def estimate_search_cost(problem: Problem, nodes: Sequence[int], *, thrifty: bool = False) -> float:
    """The effort of `find_best_partitions` of these nodes, in stages times pairs of cuts.

    Infinite where there are too many ways to divide them.
    """
    all_counts = [len(group) for group in _group_equivalent_nodes(problem, nodes)]
    # n equal nodes can be split into a part, a rest and unused ones in (n + 1)(n + 2) / 2 ways.
    if prod((count + 1) * (count + 2) // 2 for count in all_counts) > MAX_PARTITIONS:
        return float("inf")
    # The number of sets of each size: a product of polynomials.
    sets = reduce(np.convolve, (np.ones(count + 1) for count in all_counts), np.ones(1))
    tries = 0.0
    for stages in range(1, min(len(nodes), MAX_STAGES, problem.last_cut_index) + 1):
        few = thrifty and stages > MAX_QUICK_EXHAUSTIVE_STAGES
        tries += stages * max_num_orders(problem, stages, few=few) * float(sets[stages])
    return tries * len(problem.cuts) ** 2


def find_best_partitions(
    problem: Problem, nodes: Sequence[int], *, thrifty: bool = False
) -> list[list[ScoredPipeline]]:
    """Return the division of `nodes` into pipelines with the greatest total value.

    If that division does not survive the loss of a machine, the best one found that does follows
    it. Each lists its best pipeline first. With `thrifty`, long pipelines are tried only in their
    most promising orders.
    """
    groups = _group_equivalent_nodes(problem, nodes)
    all_counts = tuple(len(group) for group in groups)
    placements = _solve_all_subsets(problem, groups, all_counts, thrifty=thrifty)
    best: dict[Counts, Partition] = {(0,) * len(all_counts): Partition(0.0, ())}
    for counts in _subsets(all_counts):
        best[counts] = max(
            _candidate_partitions(counts, placements, best), key=_partition_preference
        )
    divisions = [best[all_counts]]

    def survives(division: Partition) -> bool:
        return is_redundant([placements[part] for part in division.parts])

    if best[all_counts].parts and not survives(best[all_counts]):
        redundant = [*filter(survives, _candidate_partitions(all_counts, placements, best))]
        if redundant:
            divisions.append(max(redundant, key=_partition_preference))
    plans = []
    for _, parts in divisions:
        # Each part was solved on the first nodes of its groups. Give each its own nodes.
        unclaimed = list(nodes)
        pipelines = sorted(
            (placements[part] for part in parts),
            key=lambda pipeline: (-pipeline.score, pipeline.order),
        )
        plans.append(
            [claim_equivalent_nodes(problem, pipeline, unclaimed, {}) for pipeline in pipelines]
        )
    return plans


def _partition_preference(division: Partition) -> tuple[float, int]:
    return division.score, -len(division.parts)


def _subsets(all_counts: Counts) -> Iterator[Counts]:
    """Return all non-empty subsets of `all_counts`, each after its own subsets."""
    everything = product(*(range(count + 1) for count in all_counts))
    # Skip the empty set.
    next(everything)
    return everything


def _candidate_partitions(
    counts: Counts, placements: dict[Counts, ScoredPipeline], best: dict[Counts, Partition]
) -> Iterator[Partition]:
    """The best plan without one of the nodes, and each placement beside the best plan for the
    rest."""
    for index, count in enumerate(counts):
        if count:
            yield best[(*counts[:index], count - 1, *counts[index + 1 :])]
    for part in _subsets(counts):
        if part in placements:
            value, others = best[tuple(a - b for a, b in zip(counts, part, strict=True))]
            yield Partition(value + placements[part].score, (*others, part))


def _solve_all_subsets(
    problem: Problem, groups: list[list[int]], all_counts: Counts, *, thrifty: bool
) -> dict[Counts, ScoredPipeline]:
    """The best placement of exactly these nodes, wherever there is one."""
    best: dict[Counts, ScoredPipeline] = {}
    sets = {
        counts: [n for group, count in zip(groups, counts, strict=True) for n in group[:count]]
        for counts in _subsets(all_counts)
    }
    for stages in range(1, min(MAX_STAGES, problem.last_cut_index) + 1):
        orders_of = (
            promising_orders
            if thrifty and stages > MAX_QUICK_EXHAUSTIVE_STAGES
            else candidate_orders
        )
        same_size = [counts for counts, nodes in sets.items() if len(nodes) == stages]
        choices = [orders_of(problem, sets[counts]) for counts in same_size]
        pipelines = find_best_pipelines(problem, choices, thorough=not thrifty)
        best |= {
            counts: pipeline
            for counts, pipeline in zip(same_size, pipelines, strict=True)
            if pipeline is not None
        }
    return best
