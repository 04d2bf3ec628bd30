"""Says how long a model's requests may be.

All sizes are in tokens. A *context* is a limit on one request's prompt and output together:

    model.spec.context     the model's native context
    model.options.context  the user's `--context`; 0 if not set
    model.max_context      the limit with unlimited memory, which follows from those two
    model.full_context     what the planner can give it, if other models give back memory

A *capacity* is what a KV cache holds. The plan sets one for each stage, and the stage reports what
it has allocated. The two differ during a resize, or if the cache is *clipped*: its machine has less
free memory than it offered. A pipeline has the capacity of its smallest stage, and a model's
context comes from its largest pipeline.
"""

from typing import NamedTuple

import msgspec

from pxd.cluster.cache import needs_resize
from pxd.cluster.pipeline_status import Members, PipelineStatus, pipeline_status, stage_report
from pxd.cluster.plan_memory import iter_kv_capacities
from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.cluster.reports import StageReport
from pxd.scheduler.blocks import BLOCK_TOKENS


class ContextLimits(msgspec.Struct, frozen=True):
    """Max tokens of prompt and output together; both 0 while a model has no pipeline."""

    advertised: int
    """What the plan can give. A request of this length may have to wait for a cache to grow."""
    available: int
    """What a request can have without waiting."""


class _Capacity(NamedTuple):
    """The capacity of a stage or a pipeline whose KV cache may be in the middle of a resize.

    Growing from 4,096 to 8,192 gives (4096, 8192). Shrinking back gives (4096, 4096), since a
    request cannot count on blocks that are about to go.
    """

    now: int
    after_resize: int


def context_limits(model: ModelPlan, members: Members) -> ContextLimits:
    """Return the context that a model advertises, and the one that is available right now."""
    statuses = {pipeline: pipeline_status(pipeline, members) for pipeline in model.all_pipelines}
    capacities = {
        pipeline: _get_pipeline_capacity(model, pipeline, members)
        for pipeline in statuses
        if not statuses[pipeline].has_failed
    }
    lasting = _select_lasting_pipelines(model, statuses)
    advertised = max((capacities[pipeline].after_resize for pipeline in lasting), default=0)
    # A long request can wait for a plan with the model's `full_context`. But no plan can enlarge a
    # clipped cache.
    if advertised and not find_clipped_bottlenecks(model, members, advertised):
        advertised = max(advertised, min(model.full_context, model.max_context))
    available = max(
        (capacities[pipeline].now for pipeline in capacities if statuses[pipeline].is_ready),
        default=0,
    )
    return ContextLimits(advertised, available)


def listed_context(model: ModelPlan, plan: Plan | None, members: Members) -> int:
    """Return the context that clients are told. It stays for a while when memory is lost, since an
    agent would cut its history short for good."""
    context = context_limits(model, members).advertised
    preferred = plan.preferred.get(model.name) if plan else None
    return max(context, preferred.longest_context) if preferred else context


def _select_lasting_pipelines(
    model: ModelPlan, statuses: dict[PipelinePlan, PipelineStatus]
) -> list[PipelinePlan]:
    """Return the pipelines that later requests are most likely to get.

    Those that have lost a node, or that the plan is replacing, count only if there are no others.
    """
    candidates = [pipeline for pipeline in statuses if not statuses[pipeline].has_failed]
    if intact := [pipeline for pipeline in candidates if not statuses[pipeline].is_lost]:
        candidates = intact
    if not_retiring := [pipeline for pipeline in candidates if pipeline in model.pipelines]:
        candidates = not_retiring
    return candidates


def _get_pipeline_capacity(model: ModelPlan, pipeline: PipelinePlan, members: Members) -> _Capacity:
    """Return the capacity of a pipeline's smallest stage, up to the model's `max_context`."""
    now = model.max_context
    after_resize = model.max_context
    for stage, planned_capacity in iter_kv_capacities(model, pipeline):
        member = members.get(stage.node)
        report = stage_report(member.record, pipeline.id, stage.device) if member else None
        capacity = _get_stage_capacity(stage, planned_capacity, report)
        now = min(now, capacity.now)
        after_resize = min(after_resize, capacity.after_resize)
    return _Capacity(now, after_resize)


def _get_stage_capacity(
    stage: StagePlan, planned_capacity: int, report: StageReport | None
) -> _Capacity:
    """Trust the plan until the stage has carried it out, and the stage's report from then on."""
    # Only whole blocks are usable.
    allocated = report.capabilities.kv_tokens // BLOCK_TOKENS * BLOCK_TOKENS if report else 0
    has_cache = allocated > 0
    is_resize_done = (
        report is not None
        and has_cache
        and not needs_resize(stage.cache, report.asked, report.built)
    )
    after_resize = allocated if is_resize_done else planned_capacity
    if stage.cache.is_fixed:  # Its pool may exceed what the plan gives one request.
        after_resize = min(after_resize, stage.context)
    now = min(allocated, after_resize) if has_cache else after_resize
    return _Capacity(now, after_resize)


def find_clipped_bottlenecks(model: ModelPlan, members: Members, context: int) -> list[str]:
    """Name the nodes whose clipped KV caches limit the model to `context`."""
    if model.replan_inputs is None:  # The plan does not say what memory it was made for.
        return []
    names = set()
    for pipeline in model.pipelines:
        for stage, planned_capacity in iter_kv_capacities(model, pipeline):
            member = members.get(stage.node)
            if member is None:
                continue
            report = stage_report(member.record, pipeline.id, stage.device)
            if report is None:
                continue
            allocated = report.capabilities.kv_tokens
            is_below_plan = allocated < planned_capacity
            # `context` is the capacity of the smallest stage, so equality identifies that stage.
            is_bottleneck = allocated == context
            if is_below_plan and is_bottleneck:
                names.add(member.record.name)
    return sorted(names)
