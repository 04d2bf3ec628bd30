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

from pxd.planning.capacity import Budget, StageSizes, layer_capacity

_BISECTIONS = 60
_ROUNDING = 1e-6

Ranges = list[tuple[int, int]]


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
    exact = shares(high)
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
    model = sizes.model
    cuts = sizes.cuts
    last = len(budgets) - 1
    kv_bytes = sizes.min_kv_bytes(0, model.layers)
    capacities = []
    for index, budget in enumerate(budgets):
        memory = layer_capacity(
            budget.weight_bytes, model, embedding=index == 0, lm_head=index == last
        )
        kv = budget.kv_bytes * model.layers // kv_bytes if kv_bytes else model.layers
        capacities.append(max(1, min(memory, kv, budget.max_layers)))
    # Unequal layers can make the estimate fall short although an exact split exists.
    targets = water_fill(capacities, compute, model.layers, minimum=1) or capacities
    # For each cut that the stages so far can reach: the distance, and where they end.
    best: dict[int, tuple[int, tuple[int, ...]]] = {0: (0, (0,))}
    for budget, target in zip(budgets, targets, strict=True):
        before = best
        best = {}
        for start, (distance, ends_before) in before.items():
            for end in range(start + 1, sizes.farthest_cut(budget, start) + 1):
                new_distance = distance + (cuts[end] - cuts[start] - target) ** 2
                if end not in best or new_distance < best[end][0]:
                    best[end] = new_distance, (*ends_before, end)
    if len(cuts) - 1 not in best:
        return None
    _, indices = best[len(cuts) - 1]
    return [(cuts[start], cuts[end]) for start, end in pairwise(indices)]


def split_near_targets(
    sizes: StageSizes, budgets: Sequence[Budget], targets: Sequence[int]
) -> Ranges | None:
    """Return layer ranges that end near `targets` (indices of cuts), at least one piece per node.

    Returns None on failure. If some pieces are too large for some nodes, that can happen even
    though a valid split exists.
    """
    cuts = sizes.cuts
    goal = len(sizes.cuts) - 1
    # The earliest start of each stage from which it and those after it reach the end.
    earliest_starts = [goal]
    for stage in reversed(range(len(budgets))):
        budget = budgets[stage]
        end = earliest_starts[0]
        fitting = (at for at in range(stage, end) if sizes.fits(budget, cuts[at], cuts[end]))
        earliest = next(fitting, None)
        if earliest is None:
            return None
        earliest_starts.insert(0, earliest)
    ranges = []
    start = 0
    for stage, budget in enumerate(budgets):
        min_end = max(start + 1, earliest_starts[stage + 1])
        # Leave one piece for each later stage.
        max_end = min(sizes.farthest_cut(budget, start), goal - (len(budgets) - 1 - stage))
        if min_end > max_end:
            return None
        end = min(max(targets[stage], min_end), max_end)
        ranges.append((cuts[start], cuts[end]))
        start = end
    return ranges
