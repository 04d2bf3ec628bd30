"""Translates the plan into the memory limits that the executor of a stage is given.

`--memory` limits all of a node's processes together, so plans also reserve memory for the daemon,
executors, tokenizers and activations. Short-lived allocations, such as request bodies and decoded
images, are not counted.
"""

import sys
from collections.abc import Sequence
from typing import NamedTuple

from pxd.cluster.plan_memory import bytes_reserved_by_models, usable_bytes
from pxd.cluster.records import Device
from pxd.executors.protocol import (
    CacheTarget,
)
from pxd.pipeline.write_budget import BASE_SPACE_BYTES
from pxd.planning.cost.llama_cpp_cache import bare_layer_sizes
from pxd.planning.cost.llama_cpp_pool import max_num_checkpoints
from pxd.planning.model import make_device_id
from pxd.planning.working_memory import pinned_output_bytes, working_bytes_on
from pxd.scheduler.capabilities import Capabilities
from pxd.serving.pipeline.stage_context import StageContext
from pxd.settings import Settings
from pxd.stages.assignment import Assignment
from pxd.units import GIB


class MemoryLimits(NamedTuple):
    """Limits for `LoadSpec`, in which 0 means that the plan sets none."""

    working_bytes: int = 0
    """For the activations of a forward pass."""
    total_bytes: int = 0
    """All that the stage's device offers to models."""


def get_memory_limits(host: StageContext, assignment: Assignment) -> MemoryLimits:
    record = host.cluster.record
    replan_inputs = assignment.model.replan_inputs
    index = assignment.stage.device
    if replan_inputs is None or index >= len(record.devices):
        return MemoryLimits()
    device = record.devices[index]
    cost = replan_inputs.inputs.model
    usable = device.offer - record.reserved_bytes_on(index) - device.overhead_for_format(cost.gguf)
    return MemoryLimits(working_bytes_on(cost, device.kind, device.card_offer), max(0, usable))


def get_kv_cache_target(host: StageContext, assignment: Assignment) -> CacheTarget:
    """Return what the current plan asks of the stage's KV cache."""
    model, stage = assignment.model, assignment.stage
    if plan := host.cluster.plan:
        # Options may change while the assignment stays.
        model = plan.model(model.name) or model
    # The stages share the spare RAM equally. The record may not list this one yet.
    num_stages = max(1, len(host.cluster.record.stages))
    host_bytes = _get_unreserved_ram_bytes(host) // num_stages
    if (device := host.get_device(stage)).has_own_memory:
        host_bytes -= pinned_output_bytes(model.spec.cost, device.card_offer)
    return CacheTarget(
        kv_bytes=stage.kv_bytes,
        context=stage.context,
        min_context=min(stage.context, model.options.context),
        host_bytes=max(0, host_bytes),
        layout=stage.layout,
    )


def get_bytes_to_double_checkpoints(
    host: StageContext, assignment: Assignment, built: Capabilities
) -> int | None:
    """Return how much more `CacheTarget.host_bytes` gives a fixed cache twice its checkpoints.

    Returns None if no amount does: the cache has enough, or its device has no memory of its own.
    """
    stage = assignment.stage
    if not host.get_device(stage).has_own_memory or not built.host_checkpoints:
        return None
    sizes = bare_layer_sizes(assignment.model.spec.cost)
    layers = slice(stage.start, stage.end)
    checkpoint_bytes = sum(sizes.state_bytes[layers])
    if not sizes.is_paged:
        checkpoint_bytes += built.kv_tokens * sum(sizes.kv_bytes_per_token[layers])
    if not checkpoint_bytes or 2 * built.host_checkpoints > max_num_checkpoints(checkpoint_bytes):
        return None
    return built.host_checkpoints * checkpoint_bytes


def _get_unreserved_ram_bytes(host: StageContext) -> int:
    """Return the host memory that this node may use beyond what the plan has reserved."""
    record = host.cluster.record
    host_ids = [
        make_device_id(record.id, index)
        for index, device in enumerate(record.devices)
        if not device.has_own_memory
    ]
    # Plans account for host memory only on devices that use it. With discrete GPUs alone, it is
    # what their offers leave of `--memory`.
    if host_ids:
        unplanned = usable_bytes([record]) - bytes_reserved_by_models(host.list_reserving_models())
        return sum(unplanned[host_id] for host_id in host_ids)
    limit_gib = host.settings.memory
    if limit_gib is None:
        return sys.maxsize
    return max(0, int(limit_gib * 2**30) - sum(gpu.offer for gpu in record.devices))


def choose_offload_bytes(settings: Settings, devices: Sequence[Device]) -> int:
    """Return the disk space for KV. By default it holds any conversation that the GPUs can hold,
    or without a GPU the RAM."""
    if settings.kv_offload is not None:
        return int(settings.kv_offload * GIB)
    gpus = [device for device in devices if device.kind != "cpu"]
    memory = sum(device.memory_limit or device.memory for device in gpus or devices[:1])
    return max(BASE_SPACE_BYTES, memory)
