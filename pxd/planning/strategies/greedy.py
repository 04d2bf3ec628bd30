"""Allocates layers greedily as Parallax v0.1.2 does: largest nodes first.

With three differences: the node that a pipeline starts and ends with pays for both ends; a node
that has no memory for `lm_head` still counts in full as a stage before the last; a pipeline is cut
by exact sizes, and gets one more node if the estimate was too optimistic.

Nodes are indices into `SortedNodes`, so lists of them go from large to small. Capacities count
pieces, the runs of layers that cannot be split. In most models, a piece is one layer.
"""

from collections.abc import Sequence

from pxd.planning.model import DeviceOffer, ModelCost, Placement, PlanSettings
from pxd.planning.strategies.sorted_nodes import SortedNodes


def allocate_greedy(
    model: ModelCost, offers: Sequence[DeviceOffer], settings: PlanSettings
) -> tuple[Placement, ...]:
    """Build node-disjoint pipelines one after another, each with as few stages as possible.

    The order of `offers` does not matter. Raises ValueError for two offers of one node.
    """
    sorted_nodes = SortedNodes(model, offers, settings)
    unused = list(range(len(sorted_nodes.nodes)))
    placements: list[Placement] = []
    while (built := _build_next_pipeline(sorted_nodes, unused)) is not None:
        members, placement = built
        placements.append(placement)
        unused = [node for node in unused if node not in members]
    return tuple(placements)


def _build_next_pipeline(
    sorted_nodes: SortedNodes, unused: Sequence[int]
) -> tuple[set[int], Placement] | None:
    """Build one pipeline from `unused` nodes. Return their indices and its placement, or None."""
    if sum(sorted_nodes.capacities[node].as_middle for node in unused) < sorted_nodes.num_pieces:
        return None
    standalone = _find_standalone_node(sorted_nodes, unused)
    if (
        standalone is not None
        and (placement := sorted_nodes.place_layers([standalone])) is not None
    ):
        return {standalone}, placement
    # Add nodes, the largest first, until one can hold all that is missing.
    members: list[int] = []
    missing_pieces = sorted_nodes.num_pieces
    for node in unused:
        capacity = sorted_nodes.capacities[node]
        can_be_last = (capacity.as_last if members else capacity.as_only_stage) >= missing_pieces
        if can_be_last and (placement := sorted_nodes.place_layers([*members, node])) is not None:
            return {*members, node}, placement
        # One piece always stays for the node that will hold `lm_head`.
        still_missing = max(
            1, missing_pieces - (capacity.as_middle if members else capacity.as_first)
        )
        # Skip a node that adds nothing. If `can_be_last` holds here, the exact sizes did not fit:
        # keep the node, and try again with one more.
        if can_be_last or still_missing < missing_pieces:
            members.append(node)
            missing_pieces = still_missing
        if len(members) == sorted_nodes.num_pieces:
            break  # Each stage needs a piece, so no further node can join.
    return None


def _find_standalone_node(sorted_nodes: SortedNodes, unused: Sequence[int]) -> int | None:
    """Return the smallest node that holds the model and leaves enough for another pipeline."""
    pieces = sorted_nodes.num_pieces
    capacities = sorted_nodes.capacities
    total = sum(capacities[node].as_middle for node in unused)
    exceeds_two_copies = total > 2 * pieces
    if not exceeds_two_copies:
        return None
    fitting = [
        node
        for node in unused
        if capacities[node].as_only_stage >= pieces
        and total - capacities[node].as_only_stage >= pieces
    ]
    return fitting[-1] if fitting else None
