"""Builds the pipelines of nodes that `--layers` gives a fixed range of layers.

Such a node holds exactly its range, on as many of its devices as that takes. The ranges must cover
the model: other nodes hold none of it. A group counts as a device of its rank 0's node.

A placement lists stages as (device id, start layer, end layer). A cut is a layer boundary at which
the model may be split, and a piece is what lies between two neighboring cuts.
"""

import math
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from pxd.planning.capacity import Budget, StageSizes, compute_budgets
from pxd.planning.model import Placement, can_follow, parse_device_id
from pxd.planning.result import PlanInputs
from pxd.planning.tensor_parallel.groups import devices_of


def has_fixed_layers(inputs: PlanInputs) -> bool:
    return any(offer.fixed_layers for offer in inputs.offers)


def devices_by_fixed_range(inputs: PlanInputs) -> dict[tuple[str, int, int], list[str]]:
    """Map each fixed range, as (node, start, end), to the node's groups and devices, in order."""
    offers = {offer.id: offer for offer in inputs.offers}
    first_ranks = {group.id: offers[group.ranks[0][0]] for group in inputs.groups}
    grouped = {offer for group in inputs.groups for offer, _ in group.ranks}
    devices = first_ranks | {id: offer for id, offer in offers.items() if id not in grouped}
    # The CPU beside another rank does not hold these layers a second time.
    other_rank_nodes = {offers[id].node for id in grouped} - {
        offer.node for offer in first_ranks.values()
    }
    holders: dict[tuple[str, int, int], list[str]] = {}
    for id, offer in sorted(devices.items(), key=lambda item: (item[1].node, item[1].device)):
        if offer.fixed_layers and offer.node not in other_rank_nodes:
            holders.setdefault((offer.node, *offer.fixed_layers), []).append(id)
    return holders


def place_range_on_devices(
    devices: Sequence[str], start: int, end: int, sizes: StageSizes, budgets: Mapping[str, Budget]
) -> Placement:
    """Place layers [start, end) on as few of a node's `devices` as possible, evenly if that fits.

    The node's RAM takes experts, and then layers, only if the GPUs are full. Returns an empty
    placement if the layers do not fit.
    """
    if not {start, end} <= {*sizes.cuts}:
        return ()
    first = sizes.cuts.index(start)
    last = sizes.cuts.index(end)
    with_ram = {device: budgets[device] for device in devices}
    gpus = [device for device in devices if not budgets[device].is_fallback]
    for count in range(1, len(gpus) + 1):
        without_ram = {
            device: replace(budgets[device], host_expert_bytes=0) for device in gpus[:count]
        }
        for max_pieces in (math.ceil((last - first) / count), last - first):
            if stages := _fill_devices(without_ram, sizes, first, last, max_pieces):
                return stages
    return _fill_devices(with_ram, sizes, first, last, last - first)


def _fill_devices(
    budgets: Mapping[str, Budget], sizes: StageSizes, first: int, last: int, max_pieces: int
) -> Placement:
    """Fill devices in turn from the cut `first` on; empty if they do not get to the cut `last`."""
    stages = []
    start = first
    for device, budget in budgets.items():
        end = min(sizes.farthest_cut(budget, start), start + max_pieces, last)
        if end > start:
            stages.append((device, sizes.cuts[start], sizes.cuts[end]))
        start = end
    return tuple(stages) if start == last else ()


def build_fixed_pipelines(
    inputs: PlanInputs, sizes: StageSizes, kept: Sequence[Placement] = ()
) -> list[Placement]:
    """Build as many pipelines as possible from the nodes with fixed layers.

    A pipeline in `kept` stays if each of its nodes holds exactly its fixed range.
    """
    holders = devices_by_fixed_range(inputs)
    budgets = compute_budgets(inputs)
    placements = [placement for placement in kept if _matches_fixed_layers(placement, holders)]
    skipping = {offer.id for offer in inputs.offers if offer.skips_layers}
    # A segment is the stages of one node. It is empty if the node's range does not fit.
    segments = [
        place_range_on_devices(devices, start, end, sizes, budgets)
        for (_, start, end), devices in holders.items()
    ]
    # Each round chains the segments of free nodes, by start layer, into one more pipeline.
    while True:
        busy = {
            parse_device_id(offer)[0] for placement in placements for offer in devices_of(placement)
        }
        routes: dict[int, Placement] = {0: ()}  # by the layer that they reach
        for stages in sorted(filter(None, segments), key=lambda segment: segment[0][1]):
            device, start, end = stages[0]
            if any(parse_device_id(offer)[0] in busy for offer in devices_of(stages)):
                continue
            for reached in sorted(routes):
                if can_follow(reached, start, end) and (reached == start or device in skipping):
                    _, _, segment_end = stages[-1]
                    routes.setdefault(segment_end, routes[reached] + stages)
        if inputs.model.layers not in routes:
            return placements
        placements.append(routes[inputs.model.layers])


def _matches_fixed_layers(
    placement: Placement, holders: Mapping[tuple[str, int, int], Sequence[str]]
) -> bool:
    """Whether each node of a pipeline has fixed layers, and holds exactly these."""
    owners = {device: key for key, devices in holders.items() for device in devices}
    held: dict[tuple[str, int, int] | None, list[int]] = {}
    for device, start, end in placement:
        held.setdefault(owners.get(device), []).extend(range(start, end))
    return all(key and layers == [*range(*key[1:])] for key, layers in held.items())
