"""Gives the memory that no stage reserves to the KV caches of the pipelines.

All stages and ranks of a pipeline get the same number of tokens. Pipelines that share a node rise
together until it is full (max-min fairness): first to their contexts, then beyond, for concurrent
requests and the prefix cache. Spares and encoders keep what they reserve.

For llama.cpp the result is only a limit. It allocates two contexts at most, and some state.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain

from msgspec.structs import replace

from pxd.cluster.plan_memory import (
    BytesByDevice,
    bytes_reserved_by_models,
    get_stage_sizes,
    reserved_kv_bytes,
    shrink_to_reserved_kv,
    split_into_ranks,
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

    stages: list[list[tuple[StagePlan, StageSizes | None]]]
    """The ranks of each stage."""
    context: int
    is_preallocated: bool
    tokens: int = 0

    def extra_bytes_for(self, tokens: int) -> BytesByDevice:
        """Return the extra bytes that each device needs for this cache to hold `tokens`."""
        more = BytesByDevice()
        for rank, sizes in chain.from_iterable(self.stages):
            more[rank.device_id] += _kv_bytes(rank, sizes, tokens) - _kv_bytes(
                rank, sizes, self.tokens
            )
        return +more  # Unary plus drops the entries that are not positive.


def _kv_bytes(rank: StagePlan, sizes: StageSizes | None, tokens: int) -> int:
    """Return a rank's KV bytes for `tokens`, but no less than the planner reserved for it."""
    return max(
        reserved_kv_bytes(sizes, rank), sizes.kv_bytes(rank.start, rank.end, tokens) if sizes else 0
    )


def divide_kv(models: Sequence[ModelPlan], usable: BytesByDevice) -> list[ModelPlan]:
    """Return the models with `kv_bytes` set on all stages. `usable` has each device's bytes."""
    free = usable - bytes_reserved_by_models(models)
    caches = {
        pipeline.id: _PipelineCache(
            [split_into_ranks(model, sizes, stage) for stage in pipeline.stages],
            round_up_to_blocks(model.max_context or DEFAULT_CONTEXT),
            is_preallocated=sizes.model.gguf,
        )
        for model in models
        if (sizes := get_stage_sizes(model)) is not None and not model.encoder
        for pipeline in model.all_pipelines
        if covers_all_layers(pipeline.placement, sizes.model.layers)
    }
    free = _grow_caches(list(caches.values()), free, lambda cache: cache.context)
    # llama.cpp's caches get their second context first. They hold that memory already, and should
    # not be rebuilt for memory that nobody uses.
    preallocated = [cache for cache in caches.values() if cache.is_preallocated]
    free = _grow_caches(preallocated, free, lambda cache: 2 * cache.context)
    _grow_caches(list(caches.values()), free, lambda cache: MAX_RUNNING * cache.context)

    def filled(pipeline: PipelinePlan) -> PipelinePlan:
        if (cache := caches.get(pipeline.id)) is None:
            return pipeline
        stages = (
            stage.with_kv_bytes([_kv_bytes(*rank, cache.tokens) for rank in ranks])
            for stage, ranks in zip(pipeline.stages, cache.stages, strict=True)
        )
        return replace(pipeline, stages=tuple(stages))

    return [
        replace(
            model,
            pipelines=tuple(map(filled, model.pipelines)),
            retiring=tuple(map(filled, model.retiring)),
            spares=tuple(shrink_to_reserved_kv(model, spare) for spare in model.spares),
        )
        for model in models
    ]


def _grow_caches(
    caches: list[_PipelineCache], free: BytesByDevice, limit: Callable[[_PipelineCache], int]
) -> BytesByDevice:
    """Raise each cache's `tokens` in place towards its `limit`. Return the bytes that stay free.

    In each round, all caches grow to the largest size that fits. Those that have reached their
    limit or use a full device then drop out.
    """

    def growth(num_tokens: int) -> BytesByDevice:
        return sum(
            (cache.extra_bytes_for(min(num_tokens, limit(cache))) for cache in caches),
            BytesByDevice(),
        )

    def fits(num_tokens: int) -> bool:
        return growth(num_tokens) <= free

    while caches:
        num_tokens = bisect_max_tokens(0, max(map(limit, caches)), fits)
        # The devices without room for another block. Subtracting counters keeps only positive
        # entries.
        exhausted = growth(num_tokens + BLOCK_TOKENS) - free
        free = free - growth(num_tokens)
        for cache in caches:
            cache.tokens = max(cache.tokens, min(num_tokens, limit(cache)))
        caches = [
            cache
            for cache in caches
            if num_tokens < limit(cache)
            and exhausted.keys().isdisjoint(cache.extra_bytes_for(num_tokens + BLOCK_TOKENS))
        ]
    return free
