"""Cuts a model for a fixed order of nodes.

Layers are given out in proportion to compute, capped by capacity (water-filling, after the layer
allocator of Parallax v0.1.2), and the boundaries then moved as little as exact sizes demand: fast
by `split_near_targets`, which may miss a split that exists, and exactly by `split_exactly`.

A cut is a layer boundary at which the model may be split (`sizes.cuts`), and a piece is what lies
between two neighboring cuts.
"""

import math
from collections.abc import Sequence
from itertools import cycle, pairwise
from typing import NamedTuple

from pxd.planning.capacity import Budget, StageSizes, layer_capacity

_BISECTIONS = 60
_ROUNDING = 1e-6

Ranges = list[tuple[int, int]]


class _PartialSplit(NamedTuple):
    """The first stages of a split, and how far their sizes are from the targets."""

    squared_error: int
    cut_indices: tuple[int, ...]


def water_fill(
    capacities: Sequence[int], compute: Sequence[float], layers: int, minimum: int = 0
) -> list[int] | None:
    """Return how many layers each node gets. The counts sum to `layers`.

    They are the shares min(capacity, max(minimum, λ·compute)) rounded by largest remainder, where
    ties go to the node that comes first. A node's minimum is never more than its capacity. None
    when the capacities do not sum to `layers`, or the minimums exceed it. Every compute value must
    be positive.
    """
    minimums = [min(minimum, capacity) for capacity in capacities]
    if sum(capacities) < layers or sum(minimums) > layers:
        return None

    def shares(level: float) -> list[float]:
        return [
            min(float(capacity), max(float(floor), level * speed))
            for capacity, floor, speed in zip(capacities, minimums, compute, strict=True)
        ]

    # Bisect for λ, the `level` at which the shares sum to `layers`.
    low = 0.0
    high = max(
        (capacity / speed for capacity, speed in zip(capacities, compute, strict=True)), default=0.0
    )
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        if sum(shares(middle)) >= layers:
            high = middle
        else:
            low = middle
    return _round_by_largest_remainder(shares(high), capacities, layers)


def _round_by_largest_remainder(
    exact: Sequence[float], capacities: Sequence[int], layers: int
) -> list[int]:
    """Round shares to counts that sum to `layers`: [2.7, 2.2, 3.1] gives [3, 2, 3]."""
    counts = [math.floor(share + _ROUNDING) for share in exact]
    by_remainder = sorted(range(len(counts)), key=lambda i: (counts[i] - exact[i], i))
    for index in cycle(by_remainder):
        if sum(counts) >= layers:
            break
        if counts[index] < capacities[index]:
            counts[index] += 1
    return counts


def split_exactly(
    sizes: StageSizes, budgets: Sequence[Budget], compute: Sequence[float]
) -> Ranges | None:
    """Return layer ranges that cover the model, at least one layer for each node in this order.

    The ranges are as proportional to `compute` as sizes and allowed cuts permit: they minimize
    the squared distance from water-filling with layers of mean size. Returns None only if no split
    fits this order. Takes at most len(budgets) * len(cuts)^2 steps.
    """
    cuts = sizes.cuts
    targets = _estimate_layer_counts(sizes, budgets, compute)
    best_by_end = {0: _PartialSplit(squared_error=0, cut_indices=(0,))}
    for stage, (budget, target) in enumerate(zip(budgets, targets, strict=True)):
        max_cut = len(cuts) - len(budgets) + stage  # Each later stage needs a piece.
        best_by_start = best_by_end
        best_by_end = {}
        for start, split in best_by_start.items():
            for end in range(start + 1, sizes.farthest_cut(budget, start, max_cut) + 1):
                if sizes.is_too_short(cuts[start], cuts[end]):
                    continue
                error = split.squared_error + (cuts[end] - cuts[start] - target) ** 2
                if end not in best_by_end or error < best_by_end[end].squared_error:
                    best_by_end[end] = _PartialSplit(error, (*split.cut_indices, end))
    complete = best_by_end.get(len(cuts) - 1)
    if complete is None:
        return None
    return [(cuts[start], cuts[end]) for start, end in pairwise(complete.cut_indices)]


def _estimate_layer_counts(
    sizes: StageSizes, budgets: Sequence[Budget], compute: Sequence[float]
) -> list[int]:
    """Return how many layers each node would get if all layers were of the mean size."""
    model = sizes.model
    last = len(budgets) - 1
    kv_bytes = sizes.min_kv_bytes(0, model.layers)
    capacities = []
    for index, budget in enumerate(budgets):
        by_weights = layer_capacity(
            budget.weight_bytes, model, embedding=index == 0, lm_head=index == last
        )
        by_kv = budget.kv_bytes * model.layers // kv_bytes if kv_bytes else model.layers
        capacities.append(max(1, min(by_weights, by_kv, budget.max_layers)))
    # Unequal layers can make the estimate fall short although an exact split exists.
    return water_fill(capacities, compute, model.layers, minimum=1) or capacities


def split_near_targets(
    sizes: StageSizes, budgets: Sequence[Budget], targets: Sequence[int]
) -> Ranges | None:
    """Return layer ranges that end near `targets` (indices of cuts), at least one piece per node.

    Returns None on failure. If some pieces are too large for some nodes, that can happen even
    though a valid split exists.
    """
    cuts = sizes.cuts
    last_cut = len(sizes.cuts) - 1
    # The earliest start of each stage from which it and those after it reach the end.
    earliest_starts = [last_cut]
    for stage in reversed(range(len(budgets))):
        budget = budgets[stage]
        end = earliest_starts[0]
        # Each earlier stage needs a piece, so stage number n starts no earlier than cut n.
        fitting = (cut for cut in range(stage, end) if sizes.fits(budget, cuts[cut], cuts[end]))
        earliest = next(fitting, None)
        if earliest is None:
            return None
        earliest_starts.insert(0, earliest)
    # Going forward, clamp each target between what later stages need and what this one holds.
    ranges = []
    start = 0
    for stage, budget in enumerate(budgets):
        min_end = max(start + 1, earliest_starts[stage + 1])
        # Leave one piece for each later stage.
        max_end = sizes.farthest_cut(budget, start, last_cut - (len(budgets) - 1 - stage))
        end = min(max(targets[stage], min_end), max_end)
        if min_end > max_end or sizes.is_too_short(cuts[start], cuts[end]):
            return None
        ranges.append((cuts[start], cuts[end]))
        start = end
    return ranges
