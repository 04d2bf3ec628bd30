"""Builds the pipelines of nodes that `--layers` gives a fixed range of layers.

Such a node holds exactly its range, on as many of its devices as that takes. The ranges must cover
the model: other nodes hold none of it.

A placement lists stages as (device id, start layer, end layer). A cut is a layer boundary at which
the model may be split, and a piece is what lies between two neighboring cuts.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pxd.planning.capacity import Budget, StageSizes, compute_budgets
from pxd.planning.model import Placement, can_follow, node_ids_of, parse_device_id
from pxd.planning.result import PlanInputs


class FixedRange(NamedTuple):
    """The layers [start, end) that `--layers` assigns to a node."""

    node: str
    start: int
    end: int


class _Segment(NamedTuple):
    """One node's layers [start, end), divided into stages on its devices."""

    start: int
    end: int
    stages: Placement
    can_skip_layers: bool


def has_fixed_layers(inputs: PlanInputs) -> bool:
    return any(offer.fixed_layers for offer in inputs.offers)


def devices_by_fixed_range(inputs: PlanInputs) -> dict[FixedRange, list[str]]:
    """Return the ids of the devices that may hold each fixed range, in order."""
    devices: dict[FixedRange, list[str]] = {}
    for offer in sorted(inputs.offers, key=lambda offer: (offer.node, offer.device)):
        if offer.fixed_layers:
            start, end = offer.fixed_layers
            devices.setdefault(FixedRange(offer.node, start, end), []).append(offer.id)
    return devices


def place_range_on_devices(
    devices: Sequence[str], start: int, end: int, sizes: StageSizes, budgets: Mapping[str, Budget]
) -> Placement:
    """Place layers [start, end) on as few of a node's `devices` as possible, evenly if that fits.

    The node's RAM takes experts, and then layers, only if the GPUs are full. Returns an empty
    placement if the layers do not fit.
    """
    if start not in sizes.cuts or end not in sizes.cuts:
        return ()
    first_cut = sizes.cuts.index(start)
    last_cut = sizes.cuts.index(end)
    num_pieces = last_cut - first_cut
    with_offloading = {device: budgets[device] for device in devices}
    gpus = [device for device in devices if not budgets[device].is_fallback]
    for count in range(1, len(gpus) + 1):
        gpu_only = {
            device: replace(budgets[device], host_expert_bytes=0) for device in gpus[:count]
        }
        even_share = math.ceil(num_pieces / count)
        # Try an even split first, and then let each GPU take all that it can.
        for max_pieces in (even_share, num_pieces):
            if stages := _fill_devices(gpu_only, sizes, first_cut, last_cut, max_pieces):
                return stages
    return _fill_devices(with_offloading, sizes, first_cut, last_cut, num_pieces)


def _fill_devices(
    budgets: Mapping[str, Budget], sizes: StageSizes, first_cut: int, last_cut: int, max_pieces: int
) -> Placement:
    """Fill the devices in turn, each with at most `max_pieces`; empty if the layers do not fit.

    `first_cut` and `last_cut` are indices into `sizes.cuts`.
    """
    stages = []
    start = first_cut
    for device, budget in budgets.items():
        end = sizes.farthest_cut(budget, start, min(start + max_pieces, last_cut))
        if end > start and not sizes.is_too_short(sizes.cuts[start], sizes.cuts[end]):
            stages.append((device, sizes.cuts[start], sizes.cuts[end]))
            start = end
    return tuple(stages) if start == last_cut else ()


def build_fixed_pipelines(
    inputs: PlanInputs, sizes: StageSizes, kept: Sequence[Placement] = ()
) -> list[Placement]:
    """Build as many pipelines as possible from the nodes with fixed layers.

    A pipeline in `kept` stays if each of its nodes holds exactly its fixed range.
    """
    devices_by_range = devices_by_fixed_range(inputs)
    budgets = compute_budgets(inputs)
    layer_skipping_ids = {offer.id for offer in inputs.offers if offer.skips_layers}
    segments = []
    for fixed, devices in devices_by_range.items():
        stages = place_range_on_devices(devices, fixed.start, fixed.end, sizes, budgets)
        if stages:
            first_device, _, _ = stages[0]
            can_skip_layers = first_device in layer_skipping_ids
            segments.append(_Segment(fixed.start, fixed.end, stages, can_skip_layers))
    segments.sort(key=lambda segment: segment.start)

    placements = [
        placement for placement in kept if _matches_fixed_layers(placement, devices_by_range)
    ]
    while True:
        used_nodes = {node for placement in placements for node in _nodes_of(placement)}
        free = [segment for segment in segments if used_nodes.isdisjoint(_nodes_of(segment.stages))]
        pipeline = _chain_segments(free, inputs.model.layers)
        if pipeline is None:
            return placements
        placements.append(pipeline)


def _nodes_of(placement: Placement) -> set[str]:
    return {parse_device_id(device_id)[0] for device_id in node_ids_of(placement)}


def _chain_segments(segments: Sequence[_Segment], num_layers: int) -> Placement | None:
    """Chain segments, which are sorted by their start, into one pipeline over all layers."""
    chain_by_end_layer: dict[int, Placement] = {0: ()}
    for segment in segments:
        _, _, first_stage_end = segment.stages[0]
        for layer, chain in sorted(chain_by_end_layer.items()):
            if not can_follow(layer, segment.start, first_stage_end):
                continue
            # A segment that overlaps the chain must skip the layers that have already run.
            if layer == segment.start or segment.can_skip_layers:
                chain_by_end_layer.setdefault(segment.end, chain + segment.stages)
    return chain_by_end_layer.get(num_layers)


def _matches_fixed_layers(
    placement: Placement, devices_by_range: Mapping[FixedRange, Sequence[str]]
) -> bool:
    """Whether each node of a pipeline has fixed layers, and holds exactly these."""
    range_by_device = {
        device: fixed for fixed, devices in devices_by_range.items() for device in devices
    }
    placed_layers: dict[FixedRange, list[int]] = {}
    for device, start, end in placement:
        if device not in range_by_device:
            return False
        placed_layers.setdefault(range_by_device[device], []).extend(range(start, end))
    return all(
        layers == list(range(fixed.start, fixed.end)) for fixed, layers in placed_layers.items()
    )
