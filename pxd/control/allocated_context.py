"""Decides for which context llama.cpp's stages allocate their KV caches (`StagePlan.context`).

llama.cpp, which runs all GGUF models, allocates its cache up front. Another size means a new cache,
which interrupts running requests. So a cache that shrank to make room for other models grows again
only when a request needs it. All contexts are in tokens.
"""

import math

from msgspec.structs import replace

from pxd.cluster.plan_memory import iter_kv_capacities, planned_context
from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.planning.context import MAX_RAM_CONTEXT, SYSTEM_RAM_DEVICES


def with_allocated_context(model: ModelPlan, before: ModelPlan | None, needed: int) -> ModelPlan:
    """Set the context of a model's stages, after `divide_kv`.

    Args:
        before: The same model in the plan in force.
        needed: The tokens of context that its requests need.
    """
    if not model.spec.cost.gguf or model.encoder:
        return model
    # The context that each pipeline has now, by its id.
    allocated = {}
    if before is not None and before.max_context == model.max_context:
        allocated = {line.id: line.stages[0].context for line in before.all_pipelines}

    def sized(pipeline: PipelinePlan) -> PipelinePlan:
        # Context 0 means no limit, so that only the stages' KV memory counts.
        unlimited = _with_context(pipeline, 0)
        context = min(tokens for _, tokens in iter_kv_capacities(model, unlimited))
        context = min(context, context_limit(model, pipeline))
        # Do not grow a cache that is large enough. The 1 excludes pipelines without a cache.
        if allocated.get(pipeline.id, 0) >= max(needed, model.options.context, 1):
            context = min(context, allocated[pipeline.id])
        return _with_context(pipeline, context)

    limit = max((context_limit(model, line) for line in model.pipelines), default=0)
    return replace(
        model,
        pipelines=tuple(map(sized, model.pipelines)),
        retiring=tuple(map(sized, model.retiring)),
        full_context=min(model.full_context, limit),
    )


def round_up_context(model: ModelPlan | None, tokens: int) -> int:
    """Round up the context that a model's requests need, by up to a half, so that a growing
    conversation does not rebuild the cache at every turn."""
    if model is None or not model.spec.cost.gguf:
        return tokens
    # Half of the largest power of two in `tokens`: the sizes go 4096, 6144, 8192, 12288, ...
    step = 1 << max(0, tokens.bit_length() - 2)
    allocated = planned_context(model)
    # Rounding alone must not outgrow the existing cache.
    limit = allocated if tokens <= allocated else model.full_context
    return max(tokens, min(math.ceil(tokens / step) * step, limit))


def context_limit(model: ModelPlan, pipeline: PipelinePlan) -> int:
    """The longest context that a pipeline gets, however much memory is free."""
    offers = model.basis.inputs.offers if model.basis else ()
    in_ram = {offer.id for offer in offers if offer.kind in SYSTEM_RAM_DEVICES}
    takes_ram = model.spec.cost.gguf and any(stage.device_id in in_ram for stage in pipeline.stages)
    if takes_ram and not model.options.context:
        return min(model.max_context, MAX_RAM_CONTEXT)
    return model.max_context


def _with_context(pipeline: PipelinePlan, context: int) -> PipelinePlan:
    return replace(
        pipeline, stages=tuple(replace(stage, context=context) for stage in pipeline.stages)
    )
