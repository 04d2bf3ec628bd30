"""Gives the memory that no stage reserves to the KV caches of the pipelines.

All stages of a pipeline get the same number of tokens. Pipelines that share a node rise
together until it is full (max-min fairness): first to their contexts, then beyond, for concurrent
requests and the prefix cache. Encoders and spares keep only what they reserve, except for the
stages of suspended pipelines.

For llama.cpp the result is only a limit. It allocates two contexts at most, and some state.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from msgspec.structs import replace

from pxd.cluster.plan_memory import (
    BytesByDevice,
    bytes_reserved_by_models,
    get_sizes_on_device,
    get_stage_sizes,
    shrink_to_reserved_kv,
)
from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.planning.capacity import StageSizes
from pxd.planning.context import DEFAULT_CONTEXT, bisect_max_tokens
from pxd.planning.model import covers_all_layers
from pxd.scheduler.blocks import BLOCK_TOKENS, round_up_to_blocks
from pxd.scheduler.cache_sizes import MAX_RUNNING


@dataclass(eq=False)
class _PipelineCache:
    """The KV cache of a pipeline; `tokens` is 0 while it has only what it reserves."""

    stages: list[tuple[StagePlan, StageSizes | None]]
    """With the least `kv_bytes` that they get."""
    context: int
    is_preallocated: bool
    tokens: int = 0

    def extra_bytes_for(self, tokens: int) -> BytesByDevice:
        """Return the extra bytes that each device needs for this cache to hold `tokens`."""
        more = BytesByDevice()
        for stage, sizes in self.stages:
            held_bytes = _kv_bytes(stage, sizes, self.tokens)
            more[stage.device_id] += _kv_bytes(stage, sizes, tokens) - held_bytes
        return +more  # Unary plus drops the entries that are not positive.


@lru_cache(maxsize=1024)
def _kv_bytes(stage: StagePlan, sizes: StageSizes | None, tokens: int) -> int:
    """Return a stage's KV bytes for `tokens`, but no less than it has."""
    return max(stage.kv_bytes, sizes.kv_bytes(stage.start, stage.end, tokens) if sizes else 0)


def divide_kv(
    models: Sequence[ModelPlan], usable: BytesByDevice, fixed: Sequence[ModelPlan] = ()
) -> list[ModelPlan]:
    """Return the models with `kv_bytes` set on all stages. `usable` has each device's bytes.

    The stages in `fixed` first get the `kv_bytes` that they have there.
    """
    free = usable - bytes_reserved_by_models(models)
    caches = _collect_caches(models)
    free = _grant_fixed_caches(caches, fixed, free)
    spares = {}
    for model in models:
        spares[model.name], free = _size_spares(model, free)
    all_caches = list(caches.values())
    free = _grow_caches(all_caches, free, num_contexts=1)
    # llama.cpp's caches get their second context first. They hold that memory already, and should
    # not be rebuilt for memory that nobody uses.
    preallocated = [cache for cache in all_caches if cache.is_preallocated]
    free = _grow_caches(preallocated, free, num_contexts=2)
    _grow_caches(all_caches, free, num_contexts=MAX_RUNNING)
    return [
        replace(
            model,
            pipelines=tuple(_apply_cache_size(pipeline, caches) for pipeline in model.pipelines),
            retiring=tuple(_apply_cache_size(pipeline, caches) for pipeline in model.retiring),
            spares=spares[model.name],
        )
        for model in models
    ]


def _grant_fixed_caches(
    caches: dict[str, _PipelineCache], fixed: Sequence[ModelPlan], free: BytesByDevice
) -> BytesByDevice:
    """Raise the least `kv_bytes` of `caches` in place. Return the bytes left free."""
    for pipeline in (pipeline for model in fixed for pipeline in model.pipelines):
        if pipeline.id not in caches:
            continue
        stages = caches[pipeline.id].stages
        for index, wanted in enumerate(pipeline.stages):
            stage, sizes = stages[index]
            extra_bytes = min(max(0, wanted.kv_bytes - stage.kv_bytes), free[stage.device_id])
            free = free - BytesByDevice({stage.device_id: extra_bytes})
            stages[index] = stage.with_kv_bytes(stage.kv_bytes + extra_bytes), sizes
    return free


def _size_spares(
    model: ModelPlan, free: BytesByDevice
) -> tuple[tuple[StagePlan, ...], BytesByDevice]:
    """Return the model's spares with their `kv_bytes`, and the bytes that stay free.

    Fixed caches and those of a suspended pipeline stay, unless other stages reserve that memory.
    """
    suspended = {stage for entry in model.suspended for stage in entry.pipeline.placement}
    spares = []
    for spare in model.spares:
        sized = shrink_to_reserved_kv(model, spare)
        if spare.cache.is_fixed or spare.device_and_layers in suspended:
            extra_bytes = min(spare.kv_bytes - sized.kv_bytes, free[spare.device_id])
            free = free - BytesByDevice({spare.device_id: extra_bytes})
            sized = sized.with_kv_bytes(sized.kv_bytes + extra_bytes)
        spares.append(sized)
    return tuple(spares), free


def _collect_caches(models: Sequence[ModelPlan]) -> dict[str, _PipelineCache]:
    """Return the caches that may grow, by pipeline id."""
    caches = {}
    for model in models:
        sizes = get_stage_sizes(model)
        if sizes is None or model.encoder:
            continue
        for pipeline in model.all_pipelines:
            if covers_all_layers(pipeline.placement, sizes.model.layers):
                stages = [shrink_to_reserved_kv(model, stage) for stage in pipeline.stages]
                caches[pipeline.id] = _PipelineCache(
                    stages=[(stage, get_sizes_on_device(model, stage)) for stage in stages],
                    context=round_up_to_blocks(model.max_context or DEFAULT_CONTEXT),
                    is_preallocated=model.has_fixed_cache,
                )
    return caches


def _apply_cache_size(pipeline: PipelinePlan, caches: dict[str, _PipelineCache]) -> PipelinePlan:
    cache = caches.get(pipeline.id)
    if cache is None:
        return pipeline
    stages = []
    for stage, (least, sizes) in zip(pipeline.stages, cache.stages, strict=True):
        stages.append(stage.with_kv_bytes(_kv_bytes(least, sizes, cache.tokens)))
    return replace(pipeline, stages=tuple(stages))


def _grow_caches(
    caches: list[_PipelineCache], free: BytesByDevice, *, num_contexts: int
) -> BytesByDevice:
    """Grow each cache in place, up to `num_contexts` full contexts. Return the bytes left free.

    In each round, all caches grow to the largest size that fits. Those that have reached their
    limit or use a full device then drop out.
    """
    limits = {cache: num_contexts * cache.context for cache in caches}
    while limits:
        num_tokens = _find_max_common_size(limits, free)
        next_size = num_tokens + BLOCK_TOKENS
        # Subtracting counters keeps only the positive entries.
        full_devices = set(_bytes_to_grow(limits, next_size) - free)
        free = free - _bytes_to_grow(limits, num_tokens)
        for cache, limit in list(limits.items()):
            cache.tokens = max(cache.tokens, min(num_tokens, limit))
            if num_tokens >= limit or full_devices.intersection(cache.extra_bytes_for(next_size)):
                del limits[cache]
    return free


def _find_max_common_size(limits: dict[_PipelineCache, int], free: BytesByDevice) -> int:
    """Return the most tokens to which all caches can grow together within `free`."""
    return bisect_max_tokens(
        0, max(limits.values()), lambda tokens: _bytes_to_grow(limits, tokens) <= free
    )


def _bytes_to_grow(limits: dict[_PipelineCache, int], num_tokens: int) -> BytesByDevice:
    """Return the bytes needed to grow each cache to `num_tokens`, or to its limit if lower."""
    total = BytesByDevice()
    for cache, limit in limits.items():
        total += cache.extra_bytes_for(min(num_tokens, limit))
    return total
