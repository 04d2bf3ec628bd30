"""Decides for which context llama.cpp's stages allocate their KV caches (`StagePlan.context`).

llama.cpp, which runs all GGUF models, allocates its cache up front. Another size means a new cache,
which interrupts running requests. So a cache that shrank to make room for other models grows again
only when a request needs it. All contexts are in tokens.
"""

import math

from msgspec.structs import replace

from pxd.cluster.plan_memory import pipeline_kv_capacity, planned_context
from pxd.cluster.plans import ModelPlan, PipelinePlan, spares_as_pipelines
from pxd.planning.context import MAX_RAM_CONTEXT, SYSTEM_RAM_DEVICES


def with_allocated_context(model: ModelPlan, before: ModelPlan | None, needed: int) -> ModelPlan:
    """Set the context of a model's stages, after `divide_kv`.

    Args:
        before: The same model in the plan in force.
        needed: The tokens of context that its requests need.
    """
    if not model.has_fixed_cache:
        return model
    # The context that each pipeline has now, by its id.
    allocated = {}
    if before is not None and before.max_context == model.max_context:
        allocated = {pipeline.id: pipeline.stages[0].context for pipeline in before.all_pipelines}

    def allocate(pipeline: PipelinePlan) -> PipelinePlan:
        return _allocate_context(model, pipeline, allocated.get(pipeline.id), needed)

    spares = (
        _allocate_context(model, spare, spare.stages[0].context, needed=0).stages[0]
        for spare in spares_as_pipelines(model)
    )
    limit = max((context_limit(model, pipeline) for pipeline in model.pipelines), default=0)
    return replace(
        model,
        pipelines=tuple(map(allocate, model.pipelines)),
        retiring=tuple(map(allocate, model.retiring)),
        spares=tuple(spares),
        full_context=min(model.full_context, limit),
    )


def _allocate_context(
    model: ModelPlan, pipeline: PipelinePlan, current_context: int | None, needed: int
) -> PipelinePlan:
    """Give a pipeline the longest context that fits, but do not grow a cache that is big enough."""
    # Clear the old context, so that only the stages' KV memory limits the capacity.
    capacity = pipeline_kv_capacity(model, _with_context(pipeline, 0))
    context = min(capacity, context_limit(model, pipeline))
    if current_context and current_context >= max(needed, model.options.context):
        context = min(context, current_context)
    return _with_context(pipeline, context)


def round_up_context(model: ModelPlan | None, tokens: int) -> int:
    """Round up the context that a model's requests need, by up to a half, so that a growing
    conversation does not rebuild the cache at every turn."""
    if model is None or not model.has_fixed_cache:
        return tokens
    allocated = planned_context(model)
    # Rounding alone must not outgrow the existing cache.
    limit = allocated if tokens <= allocated else model.full_context
    return max(tokens, min(_round_up_to_bucket(tokens), limit))


def _round_up_to_bucket(tokens: int) -> int:
    """Round up to a power of two, or 1.5 times one: 4096, 6144, 8192, 12288, ..."""
    step = 1 << max(0, tokens.bit_length() - 2)
    return math.ceil(tokens / step) * step


def context_limit(model: ModelPlan, pipeline: PipelinePlan) -> int:
    """The longest context that a pipeline gets, however much memory is free."""
    in_ram = {offer.id for offer in model.offers if offer.kind in SYSTEM_RAM_DEVICES}
    takes_ram = model.has_fixed_cache and any(
        stage.device_id in in_ram for stage in pipeline.stages
    )
    if takes_ram and not model.options.context:
        return min(model.max_context, MAX_RAM_CONTEXT)
    return model.max_context


def _with_context(pipeline: PipelinePlan, context: int) -> PipelinePlan:
    return replace(
        pipeline, stages=tuple(replace(stage, context=context) for stage in pipeline.stages)
    )
