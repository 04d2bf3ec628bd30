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
    """Return node-disjoint pipelines with the largest k²/s found, at least that of `greedy`.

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
    """Return the score k²/s of k pipelines with s stages in total; 0 without pipelines."""
    stages = sum(len(pipeline) for pipeline in pipelines)
    return Fraction(len(pipelines) ** 2, stages) if stages else Fraction(0)


def exact_groups(capacities: Sequence[Capacity], pieces: int) -> Groups:
    """Return the groups of nodes with the largest k²/s. Each group holds all `pieces`."""
    packer = PipelinePacker(capacities, pieces)
    best: Groups = []
    for num_pipelines in range(packer.max_pipelines, 0, -1):
        num_stages = packer.fewest_stages(num_pipelines)
        best_score = balance(best)
        while (
            num_stages <= len(capacities) and Fraction(num_pipelines**2, num_stages) >= best_score
        ):
            groups = packer.build(num_pipelines, num_stages)
            if groups is not None:
                best = groups
                break
            num_stages += 1
    return best


def bounded_groups(capacities: Sequence[Capacity], pieces: int) -> Groups:
    """Approximate `exact_groups`: best fit first, then a search limited by `SEARCH_STEPS`."""
    packer = PipelinePacker(capacities, pieces)
    num_nodes = len(capacities)
    best: Groups = []
    for pairs in (False, True):
        groups = sorted(fit(capacities, pieces, pairs=pairs), key=len)
        prefixes = [groups[: count + 1] for count in range(len(groups))]
        best = max([best, *prefixes], key=balance)
    for num_pipelines in range(packer.max_pipelines, 0, -1):
        num_stages = packer.fewest_stages(num_pipelines)
        # With more stages these pipelines are no better than what they have to beat.
        max_stages = (
            min(num_nodes, ceil(num_pipelines**2 / balance(best)) - 1) if best else num_nodes
        )
        while num_stages <= max_stages and packer.steps < SEARCH_STEPS:
            better = packer.build(num_pipelines, num_stages, limit=num_nodes + _STEPS_BEYOND_A_WALK)
            if better is not None:
                best = better
                break
            num_stages += max(1, (max_stages - num_stages) // 3)
    return best
