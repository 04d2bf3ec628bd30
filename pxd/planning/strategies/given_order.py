"""Cuts a model for a fixed order of nodes.

Layers are given out in proportion to compute, capped by capacity (water-filling, after the layer
allocator of Parallax v0.1.2), and the boundaries then moved as little as exact sizes demand: fast
by `clamp`, which may miss a cut that exists, and exactly by `cut_placement`.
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
    """Whole layers per node, summing to `layers`.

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

    low = 0.0
    high = max((c / f for c, f in zip(capacities, compute, strict=True)), default=0.0)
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


def cut_placement(
    sizes: StageSizes, budgets: Sequence[Budget], compute: Sequence[float]
) -> Ranges | None:
    """Layer ranges for nodes in this order: all of [0, L), at least one layer each.

    As near to proportional to compute as byte sizes and allowed cuts permit: of all cuts the one
    with the smallest squared distance from what water-filling gives for layers of mean size. None
    only if no cut of the model fits this order. Takes len(budgets) * len(cuts)^2 steps at most.
    """
    model, cuts, last = sizes.model, sizes.cuts, len(budgets) - 1
    kv_bytes = sizes.min_kv(0, model.layers)
    capacities = []
    for index, budget in enumerate(budgets):
        memory = layer_capacity(budget.weights, model, embedding=index == 0, lm_head=index == last)
        kv = budget.kv * model.layers // kv_bytes if kv_bytes else model.layers
        capacities.append(max(1, min(memory, kv, budget.layers)))
    # Unequal layers can make the estimate fall short although an exact cut exists.
    targets = water_fill(capacities, compute, model.layers, minimum=1) or capacities
    # For each cut that the stages so far can reach: the distance, and where they end.
    best: dict[int, tuple[int, tuple[int, ...]]] = {0: (0, (0,))}
    for budget, target in zip(budgets, targets, strict=True):
        before, best = best, {}
        for start, (distance, ends_before) in before.items():
            for end in range(start + 1, sizes.reach(budget, start) + 1):
                farther = distance + (cuts[end] - cuts[start] - target) ** 2
                if end not in best or farther < best[end][0]:
                    best[end] = farther, (*ends_before, end)
    if len(cuts) - 1 not in best:
        return None
    _, indices = best[len(cuts) - 1]
    return [(cuts[start], cuts[end]) for start, end in pairwise(indices)]


def clamp(sizes: StageSizes, budgets: Sequence[Budget], targets: Sequence[int]) -> Ranges | None:
    """Layer ranges that end near `targets` (indices of cuts), at least one piece for each node.

    None if this does not come out, which may happen although a cut exists where some pieces are
    too large for some nodes.
    """
    cuts, goal = sizes.cuts, len(sizes.cuts) - 1
    # The earliest begin of each stage from which it and those after it reach the end.
    begins = [goal]
    for stage in reversed(range(len(budgets))):
        budget, end = budgets[stage], begins[0]
        fitting = (at for at in range(stage, end) if sizes.fits(budget, cuts[at], cuts[end]))
        begin = next(fitting, None)
        if begin is None:
            return None
        begins.insert(0, begin)
    ranges, start = [], 0
    for stage, budget in enumerate(budgets):
        min_end = max(start + 1, begins[stage + 1])
        max_end = min(sizes.reach(budget, start), goal - (len(budgets) - 1 - stage))
        if min_end > max_end:
            return None
        end = min(max(targets[stage], min_end), max_end)
        ranges.append((cuts[start], cuts[end]))
        start = end
    return ranges
