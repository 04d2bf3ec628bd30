"""Divides nodes into pipelines with the "dp" allocator of Parallax v0.1.2.

More pipelines serve more requests, and fewer stages per pipeline answer sooner. So k pipelines with
s stages in total score k / (s / k) = k²/s. For each k, `PipelinePacker` looks for the fewest
stages, and the best score wins.

The search only picks groups: the nodes of each pipeline, as indices into the nodes sorted by
capacity. It counts capacity in pieces, the runs of layers that cannot be split, and takes all
pieces to be equally large. `SortedNodes.place_layers` then assigns layers by their true sizes,
which may fail.
"""

from collections.abc import Sequence
from fractions import Fraction
from math import ceil

from pxd.planning.model import DeviceOffer, ModelCost, Placement, PlanSettings
from pxd.planning.strategies.greedy import allocate_greedy
from pxd.planning.strategies.packing import Groups, PipelinePacker, pack_best_fit
from pxd.planning.strategies.sorted_nodes import Capacity, SortedNodes

MAX_EXHAUSTIVE_NODES = 14
"""Up to this many nodes, the search is exhaustive."""
SEARCH_STEPS = 15_000
"""With more nodes, no further attempt starts once so many search states were visited."""
_BACKTRACKING_STEPS = 500
"""The states that one attempt may visit, in addition to one for each node."""
_SKIP_DIVISOR = 3
"""After a failed attempt, the bounded search skips a third of the stage counts that remain."""


def allocate_dp(
    model: ModelCost, offers: Sequence[DeviceOffer], settings: PlanSettings
) -> tuple[Placement, ...]:
    """Return node-disjoint pipelines with the largest k²/s found, at least that of `greedy`.

    The order of `offers` does not matter. Raises ValueError for two offers of one node.
    """
    candidates: list[tuple[Placement, ...]] = []
    # First assume pieces of the mean size. If a group then turns out too small (None), search again
    # with every piece counted as the largest.
    for assume_largest in (False, True):
        sorted_nodes = SortedNodes(model, offers, settings, assume_largest=assume_largest)
        search = (
            search_exhaustively
            if len(sorted_nodes.nodes) <= MAX_EXHAUSTIVE_NODES
            else search_bounded
        )
        placements = [
            sorted_nodes.place_layers(members)
            for members in search(sorted_nodes.capacities, sorted_nodes.num_pieces)
        ]
        candidates.append(tuple(placement for placement in placements if placement is not None))
        if None not in placements:
            break
    candidates.append(allocate_greedy(model, offers, settings))
    return max(candidates, key=score_partition)


def score_partition(pipelines: Sequence[Sequence[object]]) -> Fraction:
    """Return the score k²/s of k pipelines with s stages in total; 0 without pipelines."""
    stages = sum(len(pipeline) for pipeline in pipelines)
    return Fraction(len(pipelines) ** 2, stages) if stages else Fraction(0)


def search_exhaustively(capacities: Sequence[Capacity], pieces: int) -> Groups:
    """Return the groups of nodes with the largest k²/s. Each group holds all `pieces`.

    Among equal scores, the fewest pipelines win.
    """
    packer = PipelinePacker(capacities, pieces)
    best: Groups = []
    for num_pipelines in range(packer.max_pipelines, 0, -1):
        num_stages = packer.fewest_stages(num_pipelines)
        best_score = score_partition(best)
        while (
            num_stages <= len(capacities) and Fraction(num_pipelines**2, num_stages) >= best_score
        ):
            groups = packer.build(num_pipelines, num_stages)
            if groups is not None:
                best = groups
                break
            num_stages += 1
    return best


def search_bounded(capacities: Sequence[Capacity], pieces: int) -> Groups:
    """Approximate `search_exhaustively`: best fit first, then a search limited by
    `SEARCH_STEPS`."""
    packer = PipelinePacker(capacities, pieces)
    num_nodes = len(capacities)
    best: Groups = []
    # Start from greedy packings, which complete a pipeline with the best-fitting node or pair of
    # nodes. Long pipelines can lower the score, so also try only the shortest ones.
    for pairs in (False, True):
        groups = sorted(pack_best_fit(capacities, pieces, pairs=pairs), key=len)
        prefixes = [groups[: count + 1] for count in range(len(groups))]
        best = max([best, *prefixes], key=score_partition)
    for num_pipelines in range(packer.max_pipelines, 0, -1):
        num_stages = packer.fewest_stages(num_pipelines)
        # The largest s for which k²/s still beats the best score.
        max_stages = (
            min(num_nodes, ceil(num_pipelines**2 / score_partition(best)) - 1)
            if best
            else num_nodes
        )
        while num_stages <= max_stages and packer.steps < SEARCH_STEPS:
            better = packer.build(num_pipelines, num_stages, limit=num_nodes + _BACKTRACKING_STEPS)
            if better is not None:
                best = better
                break
            num_stages += max(1, (max_stages - num_stages) // _SKIP_DIVISOR)
    return best
