"""Limits the layers of a model on a node to those that its disk can store."""

from itertools import accumulate

from pxd.cluster.partial_copies import disk_budget
from pxd.cluster.records import NodeRecord
from pxd.planning.model import ModelCost

USABLE_SHARE = 0.99
"""The share of the disk space that weights may take. The rest is for headers and journals."""


def max_layers_on(record: NodeRecord, device: int, model: str, cost: ModelCost) -> int | None:
    """The most layers that `--max-layers` and the disk allow a device; None without a limit."""
    limit = storable_layers(record, model, cost)
    if limit is None:
        return record.max_layers
    if record.devices[device].has_own_memory:
        # A node's GPUs share its disk in proportion to the memory that they offer.
        gpu_memory = sum(gpu.offer for gpu in record.devices if gpu.has_own_memory)
        limit = round(limit * record.devices[device].offer / max(1, gpu_memory))
    # Free space changes all the time, which is no reason to move a stage that has room.
    for stage in record.stages:
        if (stage.model, stage.device) == (model, device) and stage.state != "failed":
            limit = max(limit, stage.end - stage.start)
    return limit if record.max_layers is None else min(limit, record.max_layers)


def storable_layers(record: NodeRecord, model: str, cost: ModelCost) -> int | None:
    """How many consecutive layers fit on the disk, wherever they begin; None if all do.

    Also returns None if the node reports no free space figure.
    """
    stored = next((stored for stored in record.models if stored.name == model), None)
    if record.free_disk_bytes is None or (stored and stored.is_whole):
        return None
    # The layers that the node stores already count as available.
    room = disk_budget(record, stored.revision if stored else "")
    budget_bytes = USABLE_SHARE * (room + (stored.managed_bytes if stored else 0))
    vision_bytes = cost.vision.weight_bytes if cost.vision else 0
    extra_bytes = cost.lazy_bytes + vision_bytes
    if not cost.layers or cost.total_bytes + extra_bytes <= budget_bytes:
        return None
    sizes = list(cost.layer_bytes)
    sizes[0] += cost.embedding_bytes + cost.lazy_bytes + vision_bytes
    sizes[-1] += cost.lm_head_bytes + cost.mtp_bytes
    # Start with the longest range that is on disk already. Add a layer as long as every range of
    # that length fits.
    num_layers = (
        max((end - start for start, end in stored.layer_ranges), default=0) if stored else 0
    )
    while num_layers < cost.layers and _max_window_sum(sizes, num_layers + 1) <= budget_bytes:
        num_layers += 1
    return num_layers


def _max_window_sum(values: list[int], length: int) -> int:
    """Return the largest sum of `length` consecutive values."""
    sums = [0, *accumulate(values)]
    return max(sums[end] - sums[end - length] for end in range(length, len(sums)))
