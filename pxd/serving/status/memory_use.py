"""Adds up the memory that loaded models take, for `pxd status` and the page."""

from collections import Counter

from pxd.cluster.plan_memory import (
    bytes_reserved_by_models,
    get_stage_sizes,
    reserved_kv_bytes,
    split_into_ranks,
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
        model_sizes = get_stage_sizes(model)
        for pipeline in model.all_pipelines:
            for stage in pipeline.stages:
                # llama.cpp allocates its whole `context` at load, which may exceed the reservation.
                is_llama_cpp = stage.context > 0
                _, sizes = split_into_ranks(model, model_sizes, stage)[0]
                if is_llama_cpp and sizes and stage.start < stage.end <= sizes.model.layers:
                    allocated = min(
                        stage.kv_bytes, sizes.kv_bytes(stage.start, stage.end, stage.context)
                    )
                    used_bytes[stage.device_id] += max(
                        0, allocated - reserved_kv_bytes(sizes, stage)
                    )
    return used_bytes
