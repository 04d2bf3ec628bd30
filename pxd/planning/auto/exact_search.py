"""Finds the best partition of a few nodes into pipelines, by dynamic programming over subsets.

Interchangeable nodes are only counted, so many nodes of few types stay cheap to search. With three
RTX 4090s and two Macs, the subset (2, 1) means any two of the cards and either Mac.

The best partition of a subset either leaves one node unused, or is one pipeline plus the best
partition of the rest. Nodes are indices into `Problem.node_ids`.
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
"""A `quick` search tries only a few orders for pipelines with more stages than this."""
MAX_STAGES = 8
"""Longer placements are left to the local search."""

Counts = tuple[int, ...]
"""A subset of the nodes, as the number taken from each group of interchangeable ones."""


class Partition(NamedTuple):
    """The node sets of some pipelines, and the sum of those pipelines' scores."""

    score: float
    parts: tuple[Counts, ...]


def _group_equivalent_nodes(problem: Problem, nodes: Sequence[int]) -> list[list[int]]:
    groups: dict[int, list[int]] = {}
    for node in nodes:
        groups.setdefault(problem.equivalence_label[node], []).append(node)
    return list(groups.values())


def estimate_search_cost(problem: Problem, nodes: Sequence[int], *, quick: bool = False) -> float:
    """The effort of `find_best_partitions` of these nodes, in stages times pairs of cuts.

    Infinite where there are too many ways to divide them.
    """
    all_counts = [len(group) for group in _group_equivalent_nodes(problem, nodes)]
    # n equal nodes can be split into a part, a rest and unused ones in (n + 1)(n + 2) / 2 ways.
    if prod((count + 1) * (count + 2) // 2 for count in all_counts) > MAX_PARTITIONS:
        return float("inf")
    # Count the subsets of each size by multiplying polynomials. Groups of 2 and 1 nodes give
    # (1 + x + x²)(1 + x) = 1 + 2x + 2x² + x³, so there are 1, 2, 2 and 1 subsets of size 0 to 3.
    num_subsets_by_size = reduce(
        np.convolve, (np.ones(count + 1) for count in all_counts), np.ones(1)
    )
    num_evaluated_stages = 0.0
    for num_stages in range(1, min(len(nodes), MAX_STAGES, problem.last_cut_index) + 1):
        few = quick and num_stages > MAX_QUICK_EXHAUSTIVE_STAGES
        num_evaluated_stages += (
            num_stages
            * max_num_orders(problem, num_stages, few=few)
            * float(num_subsets_by_size[num_stages])
        )
    return num_evaluated_stages * len(problem.cuts) ** 2


def find_best_partitions(
    problem: Problem, nodes: Sequence[int], *, quick: bool = False
) -> list[list[ScoredPipeline]]:
    """Return the partition of `nodes` into pipelines with the greatest total score.

    If that partition does not survive the loss of a machine, the best one found that does follows
    it. Each lists its best pipeline first. With `quick`, long pipelines are tried only in their
    most promising orders.
    """
    groups = _group_equivalent_nodes(problem, nodes)
    all_counts = tuple(len(group) for group in groups)
    pipeline_by_subset = _solve_all_subsets(problem, groups, all_counts, quick=quick)
    best: dict[Counts, Partition] = {(0,) * len(all_counts): Partition(0.0, ())}
    for counts in _subsets(all_counts):
        best[counts] = max(
            _candidate_partitions(counts, pipeline_by_subset, best), key=_partition_preference
        )
    partitions = [best[all_counts]]
    if best[all_counts].parts and not _survives_machine_loss(best[all_counts], pipeline_by_subset):
        redundant = [
            partition
            for partition in _candidate_partitions(all_counts, pipeline_by_subset, best)
            if _survives_machine_loss(partition, pipeline_by_subset)
        ]
        if redundant:
            partitions.append(max(redundant, key=_partition_preference))
    return [
        _assign_distinct_nodes(
            problem, [pipeline_by_subset[part] for part in partition.parts], nodes
        )
        for partition in partitions
    ]


def _survives_machine_loss(
    partition: Partition, pipeline_by_subset: dict[Counts, ScoredPipeline]
) -> bool:
    return is_redundant([pipeline_by_subset[part] for part in partition.parts])


def _assign_distinct_nodes(
    problem: Problem, pipelines: list[ScoredPipeline], nodes: Sequence[int]
) -> list[ScoredPipeline]:
    """Give each pipeline its own nodes, as all were solved on the first nodes of each group."""
    unclaimed = list(nodes)
    best_first = sorted(pipelines, key=lambda pipeline: (-pipeline.score, pipeline.order))
    return [
        claim_equivalent_nodes(problem, pipeline, unclaimed, loaded_ranges={})
        for pipeline in best_first
    ]


def _partition_preference(partition: Partition) -> tuple[float, int]:
    """Prefer the highest score, and then the fewest pipelines."""
    return partition.score, -len(partition.parts)


def _subsets(all_counts: Counts) -> Iterator[Counts]:
    """Return all non-empty subsets of `all_counts`, each after its own subsets."""
    everything = product(*(range(count + 1) for count in all_counts))
    # Skip the empty set.
    next(everything)
    return everything


def _candidate_partitions(
    counts: Counts, pipeline_by_subset: dict[Counts, ScoredPipeline], best: dict[Counts, Partition]
) -> Iterator[Partition]:
    """Yield the partitions of `counts` that follow from the `best` ones of its subsets."""
    # Either leave one node unused,
    for index, count in enumerate(counts):
        if count:
            yield best[(*counts[:index], count - 1, *counts[index + 1 :])]
    # or make one pipeline of `part`, and partition the rest.
    for part in _subsets(counts):
        if part in pipeline_by_subset:
            remaining = tuple(count - used for count, used in zip(counts, part, strict=True))
            rest = best[remaining]
            yield Partition(rest.score + pipeline_by_subset[part].score, (*rest.parts, part))


def _solve_all_subsets(
    problem: Problem, groups: list[list[int]], all_counts: Counts, *, quick: bool
) -> dict[Counts, ScoredPipeline]:
    """Return the best single pipeline for each subset of the nodes that can hold the model."""
    best: dict[Counts, ScoredPipeline] = {}
    sets = {
        counts: [
            node for group, count in zip(groups, counts, strict=True) for node in group[:count]
        ]
        for counts in _subsets(all_counts)
    }
    # Every stage ends at a different cut, so a pipeline has at most `last_cut_index` stages.
    for num_stages in range(1, min(MAX_STAGES, problem.last_cut_index) + 1):
        orders_of = (
            promising_orders
            if quick and num_stages > MAX_QUICK_EXHAUSTIVE_STAGES
            else candidate_orders
        )
        same_size = [counts for counts, nodes in sets.items() if len(nodes) == num_stages]
        choices = [orders_of(problem, sets[counts]) for counts in same_size]
        pipelines = find_best_pipelines(problem, choices, thorough=not quick)
        best |= {
            counts: pipeline
            for counts, pipeline in zip(same_size, pipelines, strict=True)
            if pipeline is not None
        }
    return best
