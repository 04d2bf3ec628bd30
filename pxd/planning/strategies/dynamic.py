"""Allocates layers as Parallax v0.1.2 does, weighing concurrency against latency.

Of all numbers of pipelines k it takes the one with the largest k²/s, where s is the fewest stages
that build k pipelines; of equals the smallest k. Up to `EXACT_NODES` nodes s is exact, as far as
layers are equal and a pipeline's nodes stand in canonical order. Beyond, s is the best that
`pxd.planning.strategies.packing` and a search of `SEARCH_STEPS` states find.
"""

from collections.abc import Sequence
from fractions import Fraction
from math import ceil

from pxd.planning.model import ModelCost, NodeOffer, Placement, PlanSettings
from pxd.planning.strategies.greedy import greedy
from pxd.planning.strategies.input_order import Capacity, SortedNodes
from pxd.planning.strategies.packing import Groups, PipelinePacker, fit

EXACT_NODES = 14
SEARCH_STEPS = 15_000
_STEPS_BEYOND_A_WALK = 500
"""The steps that one search may take after the first walk through all nodes."""


def dynamic(
    model: ModelCost, offers: Sequence[NodeOffer], settings: PlanSettings
) -> tuple[Placement, ...]:
    """Node-disjoint pipelines with the largest k²/s that was found, never below that of `greedy`.

    The order of `offers` does not matter. Raises ValueError for two offers of one node.
    """
    candidates: list[tuple[Placement, ...]] = []
    for cautious in (False, True):
        inputs = SortedNodes(model, offers, settings, cautious=cautious)
        search = exact_groups if len(inputs.nodes) <= EXACT_NODES else bounded_groups
        cut = [inputs.cut(members) for members in search(inputs.capacities, inputs.pieces)]
        candidates.append(tuple(placement for placement in cut if placement is not None))
        if None not in cut:
            break
    candidates.append(greedy(model, offers, settings))
    return max(candidates, key=balance)


def balance(pipelines: Sequence[Sequence[object]]) -> Fraction:
    """k²/s: pipelines times pipelines per stage; 0 without any."""
    stages = sum(len(pipeline) for pipeline in pipelines)
    return Fraction(len(pipelines) ** 2, stages) if stages else Fraction(0)


def exact_groups(capacities: Sequence[Capacity], pieces: int) -> Groups:
    """Groups of nodes that each hold a model of `pieces`, with the largest k²/s."""
    packing = PipelinePacker(capacities, pieces)
    best: Groups = []
    for pipelines in range(packing.max_pipelines, 0, -1):
        stages = packing.fewest_stages(pipelines)
        while stages <= len(capacities) and Fraction(pipelines**2, stages) >= balance(best):
            if (found := packing.build(pipelines, stages)) is not None:
                best = found
                break
            stages += 1
    return best


def bounded_groups(capacities: Sequence[Capacity], pieces: int) -> Groups:
    """As `exact_groups`, but with the largest k²/s that is found in a few steps."""
    packing, nodes = PipelinePacker(capacities, pieces), len(capacities)
    best: Groups = []
    for pairs in (False, True):
        groups = sorted(fit(capacities, pieces, pairs=pairs), key=len)
        some = [groups[: count + 1] for count in range(len(groups))]
        best = max([best, *some], key=balance)
    for pipelines in range(packing.max_pipelines, 0, -1):
        stages = packing.fewest_stages(pipelines)
        # With more stages these pipelines are no better than what they have to beat.
        max_stages = min(nodes, ceil(pipelines**2 / balance(best)) - 1) if best else nodes
        while stages <= max_stages and packing.steps < SEARCH_STEPS:
            found = packing.build(pipelines, stages, limit=nodes + _STEPS_BEYOND_A_WALK)
            if found is not None:
                best = found
                break
            stages += max(1, (max_stages - stages) // 3)
    return best
