"""Adds up the memory that loaded models take, for `pxd status` and the page."""

from collections import Counter

from pxd.cluster.plan_memory import (
    bytes_reserved_by_models,
    fixed_cache_bytes,
    shrink_to_reserved_kv,
)
from pxd.cluster.plans import Plan


def used_bytes_by_device(plan: Plan | None) -> Counter[str]:
    """Return the bytes of weights, KV cache and buffers on each device, by device id.

    This follows from the plan, and is not measured. Spare memory that a KV cache may grow into does
    not count, because the cache gives it back when another model needs it.
    """
    if plan is None:
        return Counter()
    used_bytes = bytes_reserved_by_models(plan.models)
    for model in plan.models:
        for pipeline in model.all_pipelines:
            for stage in pipeline.stages:
                # A fixed cache is allocated whole, and may exceed the reservation.
                reserved_bytes = shrink_to_reserved_kv(model, stage).kv_bytes
                used_bytes[stage.device_id] += max(
                    0, fixed_cache_bytes(model, stage) - reserved_bytes
                )
    return used_bytes
