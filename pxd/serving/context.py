"""Says how long a model's requests may be, and why not longer.

A model may run on several pipelines. Each holds as many tokens as the smallest KV cache among its
stages, and the model's context is that of its best pipeline. A cache can differ from the plan for a
while as it is resized, or because it is *clipped*: the machine has less free memory than it
offered.
"""

from typing import NamedTuple

import msgspec

from pxd.cluster.pipeline_status import Members, pipeline_status, stage_report
from pxd.cluster.plan_memory import iter_kv_capacities
from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan
from pxd.control.allocated_context import context_limit
from pxd.planning.model import AGENT_CONTEXT
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.serving.context_price import has_memory_for_context
from pxd.views.shortage import format_gib_rounded_up


class ContextLimits(msgspec.Struct, frozen=True):
    """Max tokens of prompt and output together; both 0 while a model has no pipeline."""

    advertised: int
    """What a request can have, though it may have to wait for that."""
    available: int
    """What a ready pipeline holds from now on."""


class _Capacity(NamedTuple):
    """The tokens that a pipeline holds at least from `now` on, and once it follows the plan."""

    now: int
    planned: int


def context_limits(model: ModelPlan, members: Members) -> ContextLimits:
    """Return the context that a model advertises, and the one that is available right now."""
    statuses = {pipeline: pipeline_status(pipeline, members) for pipeline in model.all_pipelines}
    capacities = {
        pipeline: _get_kv_capacity(model, pipeline, members)
        for pipeline in statuses
        if not statuses[pipeline].has_failed
    }
    # Prefer pipelines that have all their nodes, and among them those that are not retiring.
    candidates = list(capacities)
    if intact := [pipeline for pipeline in candidates if not statuses[pipeline].is_lost]:
        candidates = intact
    if staying := [pipeline for pipeline in candidates if pipeline in model.pipelines]:
        candidates = staying
    planned = max((capacities[pipeline].planned for pipeline in candidates), default=0)
    if planned and not _find_nodes_short_of_memory(model, members, planned):
        # A long request can wait for a plan that gives the model its `full_context`.
        planned = max(planned, min(model.full_context, model.max_context))
    available = max(
        (capacities[pipeline].now for pipeline in capacities if statuses[pipeline].is_ready),
        default=0,
    )
    return ContextLimits(planned, available)


def _get_kv_capacity(model: ModelPlan, pipeline: PipelinePlan, members: Members) -> _Capacity:
    """Return a pipeline's KV capacity, which is that of its smallest stage."""
    now = model.max_context
    eventual = model.max_context
    for stage, planned in iter_kv_capacities(model, pipeline):
        member = members.get(stage.node)
        report = stage_report(member.record, pipeline.id, stage.device) if member else None
        # In tokens, rounded down to whole blocks; 0 until the stage has a cache.
        allocated = report.capabilities.kv_tokens // BLOCK_TOKENS * BLOCK_TOKENS if report else 0
        follows_plan = (
            report is not None
            and allocated > 0
            and (report.kv_bytes, report.context) == (stage.kv_bytes, stage.context)
        )
        eventual = min(eventual, allocated if follows_plan else planned)
        if stage.context:
            eventual = min(eventual, stage.context)
        now = min(now, eventual)
        if allocated:
            now = min(now, allocated)
    return _Capacity(now, eventual)


def is_too_short_for_agents(model: ModelPlan, context: int) -> bool:
    """Whether the machines make a context too short for coding agents."""
    return 0 < context < min(AGENT_CONTEXT, model.max_context)


def explain_context(model: ModelPlan, plan: Plan | None, members: Members, earlier: int = 0) -> str:
    """Explain why the context differs from the model's native one, and what to do about it.

    Returns whole sentences, or "" if there is nothing to explain. `earlier` is a context that the
    model had before; it is mentioned if it was longer.
    """
    tokens = context_limits(model, members).advertised
    native = model.spec.context
    command = f"pxd set {model.name} --context"
    if not tokens or model.state == "stopped":
        return ""
    if tokens >= model.max_context:
        if model.variant.scaled_context:
            return f"Rope scaling extends the model's context of {native:,} tokens."
        if 0 < model.options.context < native:
            why = f"`--context` limits the model's {native:,} tokens"
            return f"{why}; `{command} auto` removes the limit."
        return ""
    # The context is below the model's max. Name the first cause that applies: a clipped cache,
    # llama.cpp's default, a choice in favor of speed, or else the memory on offer.
    earlier_note = f" ({earlier:,} earlier)" if earlier > tokens else ""
    agent_note = (
        f" Coding agents need {AGENT_CONTEXT:,}." if is_too_short_for_agents(model, tokens) else ""
    )
    if clipped := _find_nodes_short_of_memory(model, members, tokens):
        why = (
            f"Too little memory is free on {', '.join(clipped)}, "
            f"so the context is {tokens:,} tokens{earlier_note}."
        )
        return f"{why}{agent_note} Close other programs there, or offer less with `--memory`."
    if any(tokens == context_limit(model, pipeline) for pipeline in model.pipelines):
        why = f"llama.cpp reserves RAM for all of its context, so the default is {tokens:,} tokens."
        return f"{why} `{command} N` allows up to {model.max_context:,}."
    if tokens >= AGENT_CONTEXT and not model.options.context:
        why = (
            f"The context is {tokens:,} tokens{earlier_note}; "
            "more may cost speed or need more memory."
        )
        return f"{why} `{command} N` asks for up to {model.max_context:,}."
    # A context within a quarter of what memory allows counts as limited by that.
    longer = min(model.max_context, tokens * 5 // 4)
    if not model.options.context and has_memory_for_context(model, plan, members, longer):
        why = f"More than {tokens:,} tokens of context may make it slower{earlier_note}."
        return f"{why}{agent_note} `{command} N` allows up to {model.max_context:,}."
    return _explain_memory_limit(model, plan, members, tokens, earlier_note, agent_note)


def _explain_memory_limit(
    model: ModelPlan,
    plan: Plan | None,
    members: Members,
    tokens: int,
    earlier_note: str,
    agent_note: str,
) -> str:
    """Explain that memory limits the context to `tokens`. The notes are inserted as they are."""
    command = f"pxd set {model.name} --context"
    models = plan.models if plan else ()
    others = [
        other.name
        for other in models
        if other.name != model.name and other.pipelines and not other.on_demand
    ]
    absent_nodes = []
    # With only retiring pipelines, the context is theirs, whichever nodes are about to go.
    if model.pipelines:
        absent_nodes = [
            member.record.name
            for member in members.values()
            if not member.is_live or member.record.drained or member.record.leaving
        ]
    causes = ""
    if others:
        causes += f", beside {', '.join(sorted(others))}"
    if absent_nodes:
        causes += f", without {', '.join(sorted(absent_nodes))}"
    summary = f"The plan has memory for {tokens:,} tokens of context{earlier_note}{causes}"
    vision = ""
    if model.cost and (saved := model.cost.vision_bytes):
        vision = f" `--no-vision` frees {format_gib_rounded_up(saved)[0]} on the first stage."
    if model.options.context:
        return (
            f"{summary}, not for the {model.options.context:,} of `--context`.{agent_note}{vision}"
        )
    remedies = "Add a machine or unload another model" if others else "Add a machine"
    return (
        f"{summary}; the model allows {model.max_context:,}.{agent_note} "
        f"{remedies}; `{command} N` says how much memory is missing.{vision}"
    )


def _find_nodes_short_of_memory(model: ModelPlan, members: Members, tokens: int) -> list[str]:
    """Name the nodes whose KV caches hold only `tokens`, though the plan gives them more."""
    names = set()
    for pipeline in model.pipelines:
        for stage, planned in iter_kv_capacities(model, pipeline):
            member = members.get(stage.node)
            if model.basis is None or member is None:
                continue
            report = stage_report(member.record, pipeline.id, stage.device)
            if report and report.capabilities.kv_tokens == tokens < planned:
                names.add(member.record.name)
    return sorted(names)
