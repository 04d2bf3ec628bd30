"""Allocates layers greedily as Parallax v0.1.2 does: largest nodes first.

With three differences: the node that a pipeline starts and ends with pays for both ends; a node
that has no memory for `lm_head` still counts in full as a stage before the last; a pipeline is cut
by exact sizes, and gets one more node if the estimate was too optimistic.
"""

from collections.abc import Sequence

from pxd.planning.model import ModelCost, NodeOffer, Placement, PlanSettings
from pxd.planning.strategies.input_order import SortedNodes


def greedy(
    model: ModelCost, offers: Sequence[NodeOffer], settings: PlanSettings
) -> tuple[Placement, ...]:
    """Node-disjoint pipelines, as few stages as possible in each as it is built.

    The order of `offers` does not matter. Raises ValueError for two offers of one node.
    """
    inputs = SortedNodes(model, offers, settings)
    left = list(range(len(inputs.nodes)))
    placements: list[Placement] = []
    while (built := _next_pipeline(inputs, left)) is not None:
        members, placement = built
        placements.append(placement)
        left = [node for node in left if node not in members]
    return tuple(placements)


def _next_pipeline(inputs: SortedNodes, left: Sequence[int]) -> tuple[set[int], Placement] | None:
    if sum(inputs.capacities[node].plain for node in left) < inputs.pieces:
        return None
    alone = _alone(inputs, left)
    if alone is not None and (placement := inputs.cut([alone])) is not None:
        return {alone}, placement
    members: list[int] = []
    missing = inputs.pieces
    for node in left:
        size = inputs.capacities[node]
        closes = (size.lm_head if members else size.both) >= missing
        if closes and (placement := inputs.cut([*members, node])) is not None:
            return {*members, node}, placement
        # One piece always stays for the node that will hold `lm_head`.
        still_missing = max(1, missing - (size.plain if members else size.embedding))
        if closes or still_missing < missing:
            members.append(node)
            missing = still_missing
        if len(members) == inputs.pieces:
            break
    return None


def _alone(inputs: SortedNodes, left: Sequence[int]) -> int | None:
    """The smallest node that holds the whole model and leaves enough for one more pipeline."""
    pieces, sizes = inputs.pieces, inputs.capacities
    total = sum(sizes[node].plain for node in left)
    if total - pieces < pieces + 1:
        return None
    fitting = [n for n in left if sizes[n].both >= pieces and total - sizes[n].both >= pieces]
    return fitting[-1] if fitting else None
