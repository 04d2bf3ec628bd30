"""Says how long a model's requests may be, and why not longer.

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

from typing import Literal, NamedTuple

import msgspec

from pxd.cluster.pipeline_status import Members, PipelineStatus, pipeline_status, stage_report
from pxd.cluster.plan_memory import iter_kv_capacities
from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.cluster.records import StageReport
from pxd.control.allocated_context import context_limit
from pxd.planning.model import AGENT_CONTEXT
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.serving.context_price import has_memory_for_context
from pxd.views.shortage import format_gib_rounded_up

_LimitCause = Literal["llama-cpp-default", "enough-for-agents", "speed", "memory"]
"""Why the planner gave a model less than its `max_context`."""


class ContextLimits(msgspec.Struct, frozen=True):
    """Max tokens of prompt and output together; both 0 while a model has no pipeline."""

    advertised: int
    """What clients are told. A request of this length may have to wait for a cache to grow."""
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
    if advertised and not _find_clipped_bottlenecks(model, members, advertised):
        advertised = max(advertised, min(model.full_context, model.max_context))
    available = max(
        (capacities[pipeline].now for pipeline in capacities if statuses[pipeline].is_ready),
        default=0,
    )
    return ContextLimits(advertised, available)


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
    # A report repeats the plan's values for which its cache was sized.
    is_resize_done = (
        report is not None
        and has_cache
        and (report.kv_bytes, report.context) == (stage.kv_bytes, stage.context)
    )
    after_resize = allocated if is_resize_done else planned_capacity
    if stage.context:  # Set only for llama.cpp: the most that the plan gives one request.
        after_resize = min(after_resize, stage.context)
    now = min(allocated, after_resize) if has_cache else after_resize
    return _Capacity(now, after_resize)


def _find_clipped_bottlenecks(model: ModelPlan, members: Members, context: int) -> list[str]:
    """Name the nodes whose clipped KV caches limit the model to `context`."""
    if model.basis is None:  # The plan does not say what memory it was made for.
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


def is_too_short_for_agents(model: ModelPlan, context: int) -> bool:
    """Whether the machines make a context too short for coding agents."""
    return 0 < context < min(AGENT_CONTEXT, model.max_context)


def explain_context(model: ModelPlan, plan: Plan | None, members: Members, earlier: int = 0) -> str:
    """Explain why the context differs from the model's native one, and what to do about it.

    Returns whole sentences, or "" if there is nothing to explain. `earlier` is a context that the
    model had before; it is mentioned if it was longer.
    """
    context = context_limits(model, members).advertised
    if not context or model.state == "stopped":
        return ""
    if context >= model.max_context:
        return _explain_max_context(model)

    earlier_note = f" ({earlier:,} earlier)" if earlier > context else ""
    agent_note = (
        f" Coding agents need {AGENT_CONTEXT:,}." if is_too_short_for_agents(model, context) else ""
    )
    if clipped := _find_clipped_bottlenecks(model, members, context):
        why = (
            f"Too little memory is free on {', '.join(clipped)}, "
            f"so the context is {context:,} tokens{earlier_note}."
        )
        return f"{why}{agent_note} Close other programs there, or offer less with `--memory`."

    command = f"pxd set {model.name} --context"
    cause = _infer_limit_cause(model, plan, members, context)
    if cause == "llama-cpp-default":
        why = (
            f"llama.cpp reserves RAM for all of its context, so the default is {context:,} tokens."
        )
        return f"{why} `{command} N` allows up to {model.max_context:,}."
    if cause == "enough-for-agents":
        why = (
            f"The context is {context:,} tokens{earlier_note}; "
            "more may cost speed or need more memory."
        )
        return f"{why} `{command} N` asks for up to {model.max_context:,}."
    if cause == "speed":
        why = f"More than {context:,} tokens of context may make it slower{earlier_note}."
        return f"{why}{agent_note} `{command} N` allows up to {model.max_context:,}."
    return _explain_memory_limit(model, plan, members, context, earlier_note, agent_note)


def _infer_limit_cause(
    model: ModelPlan, plan: Plan | None, members: Members, context: int
) -> _LimitCause:
    """Work out why the planner chose `context`, which must be below the model's `max_context`.

    Plans do not record their reason. The result only selects a message.
    """
    # `context_limit` is below `max_context` only for llama.cpp in system RAM, without `--context`.
    if any(context == context_limit(model, pipeline) for pipeline in model.pipelines):
        return "llama-cpp-default"
    if model.options.context:
        return "memory"  # The user asked for more, so the planner had no choice to make.
    if context >= AGENT_CONTEXT:
        return "enough-for-agents"
    # If a quarter more would fit, memory was not what stopped the planner.
    longer = min(model.max_context, context * 5 // 4)
    return "speed" if has_memory_for_context(model, plan, members, longer) else "memory"


def _explain_max_context(model: ModelPlan) -> str:
    """Explain why `max_context` differs from the native context; "" if no option changes it."""
    native = model.spec.context
    if model.variant.scaled_context:
        return f"Rope scaling extends the model's context of {native:,} tokens."
    if 0 < model.options.context < native:
        why = f"`--context` limits the model's {native:,} tokens"
        return f"{why}; `pxd set {model.name} --context auto` removes the limit."
    return ""


def _explain_memory_limit(
    model: ModelPlan,
    plan: Plan | None,
    members: Members,
    context: int,
    earlier_note: str,
    agent_note: str,
) -> str:
    """Explain that memory limits the model to `context`. The notes are inserted as they are."""
    command = f"pxd set {model.name} --context"
    models = plan.models if plan else ()
    other_pinned = [
        other.name
        for other in models
        if other.name != model.name and other.pipelines and not other.on_demand
    ]
    absent_nodes = []
    # Absent nodes explain only the current pipelines. Retiring ones are from an earlier plan.
    if model.pipelines:
        absent_nodes = [
            member.record.name
            for member in members.values()
            if not member.is_live or member.record.drained or member.record.leaving
        ]
    causes = ""
    if other_pinned:
        causes += f", beside {', '.join(sorted(other_pinned))}"
    if absent_nodes:
        causes += f", without {', '.join(sorted(absent_nodes))}"
    summary = f"The plan has memory for {context:,} tokens of context{earlier_note}{causes}"
    vision = ""
    if model.cost and (saved := model.cost.vision_bytes):
        [size] = format_gib_rounded_up(saved)
        vision = f" `--no-vision` frees {size} on the first stage."
    if model.options.context:
        return (
            f"{summary}, not for the {model.options.context:,} of `--context`.{agent_note}{vision}"
        )
    remedies = "Add a machine or unload another model" if other_pinned else "Add a machine"
    return (
        f"{summary}; the model allows {model.max_context:,}.{agent_note} "
        f"{remedies}; `{command} N` says how much memory is missing.{vision}"
    )
