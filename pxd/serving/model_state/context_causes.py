"""Says why a model's requests may not be longer. `pxd.cluster.context_limits` has the terms."""

import shlex
from typing import Literal

from pxd.cluster.context_limits import context_limits, find_clipped_bottlenecks
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plan_memory import BytesByDevice
from pxd.cluster.plans import ModelPlan, Plan
from pxd.control.allocated_context import context_limit
from pxd.control.inputs import (
    inputs_from_members,
    members_supporting,
    schedulable_nodes,
    with_memory_taken,
)
from pxd.planning.context import can_hold_model
from pxd.planning.model import AGENT_CONTEXT
from pxd.serving.model_state.usual_model import explain_shortfall, lacks_usual_context
from pxd.views.causes import suggest_higher_memory_limit
from pxd.views.formats import format_size
from pxd.views.messages import with_lines
from pxd.views.shortage import format_plan_command

_LimitCause = Literal["llama-cpp-default", "enough-for-agents", "speed", "memory"]
"""Why the planner gave a model less than its `max_context`."""


def is_too_short_for_agents(model: ModelPlan, context: int) -> bool:
    """Whether the machines make a context too short for coding agents."""
    return 0 < context < min(AGENT_CONTEXT, model.max_context)


def lacks_served_context(model: ModelPlan, plan: Plan | None) -> bool:
    """Whether `explain_degraded` says why the context is short, and `explain_context` would not."""
    return plan is not None and "context" in plan.lacks_of(model.name)


def explain_too_long(model: ModelPlan, plan: Plan | None, members: Members) -> str:
    """Like `explain_context`, for a prompt that exceeds it. This names an absent machine."""
    if lacks_usual_context(model, plan, members) and (
        shortfall := explain_shortfall(model, plan, members)
    ):
        return shortfall
    return explain_context(model, plan, members)


def explain_context(model: ModelPlan, plan: Plan | None, members: Members, earlier: int = 0) -> str:
    """Explain why the context differs from the model's native one, and what to do about it.

    Returns a message, or "" if there is nothing to explain. `earlier` is a context that the
    model had before; it is mentioned if it was longer.
    """
    context = context_limits(model, members).advertised
    if not context or model.state == "stopped":
        return ""
    if context >= model.max_context:
        return _explain_max_context(model)

    tokens = f"{context:,} tokens"
    if earlier > context:
        tokens += f" (down from {earlier:,})"
    agent_note = ""
    if context < AGENT_CONTEXT <= model.max_context:
        agent_note = f"Coding agents need {AGENT_CONTEXT:,} tokens"
    if clipped := find_clipped_bottlenecks(model, members, context):
        return with_lines(
            f"Too little memory is free on {', '.join(clipped)}, so the context is {tokens}",
            agent_note,
            "Close other programs there",
            "Or lower the memory limit there: `pxd config memory SIZE`, then `pxd restart`",
        )

    wanted = model.options.context or (AGENT_CONTEXT if agent_note else model.max_context)
    see_plan = f"See what {wanted:,} tokens would need: {format_plan_command(model.name, wanted)}"
    cause = _infer_limit_cause(model, members, context)
    if cause == "memory":
        return with_lines(_explain_memory_limit(model, plan, members, tokens, agent_note), see_plan)
    reasons = {
        "llama-cpp-default": "llama.cpp reserves RAM for the whole context",
        "enough-for-agents": "a longer one may cost speed or need more memory",
        "speed": "a longer one may make the model slower",
    }
    return with_lines(
        f"The context is {tokens}, because {reasons[cause]}",
        agent_note,
        see_plan,
        f"Choose a length that fits: `pxd set {shlex.quote(model.name)} --context N`",
    )


def _infer_limit_cause(model: ModelPlan, members: Members, context: int) -> _LimitCause:
    """Work out why the planner chose `context`, which must be below the model's `max_context`.

    Plans do not record their reason. The result only selects a message.
    """
    # `context_limit` is below `max_context` only for llama.cpp in system RAM, without `--context`.
    if any(context == context_limit(model, pipeline) for pipeline in model.pipelines):
        return "llama-cpp-default"
    if model.options.context or model.cost is None:
        return "memory"  # The user asked for more, so the planner had no choice to make.
    if context >= AGENT_CONTEXT:
        return "enough-for-agents"
    # If a quarter more would fit, memory was not what stopped the planner.
    longer = min(model.max_context, context * 5 // 4)
    capable = members_supporting(model.support, members)
    inputs = inputs_from_members(model.name, model.cost, capable, longer)
    taken = BytesByDevice({offer.id: offer.taken for offer in model.offers})
    return "speed" if can_hold_model(with_memory_taken(inputs, taken)) else "memory"


def _explain_max_context(model: ModelPlan) -> str:
    """Explain why `max_context` differs from the native context; "" if no option changes it."""
    native = model.spec.context
    if model.variant.scaled_context:
        return f"Rope scaling extends the model's context of {native:,} tokens."
    if 0 < model.options.context < native:
        return with_lines(
            f"The context is limited by `--context`; the model supports {native:,} tokens",
            f"Remove the limit: `pxd set {shlex.quote(model.name)} --context auto`",
        )
    return ""


def _explain_memory_limit(
    model: ModelPlan, plan: Plan | None, members: Members, tokens: str, agent_note: str
) -> str:
    """Explain that memory limits the context to `tokens`, and how to get more memory."""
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
            if not member.is_live or member.record.is_drained or member.record.is_leaving
        ]
    summary = f"There is only enough memory for a context of {tokens}"
    if absent_nodes:
        summary += f" without {', '.join(sorted(absent_nodes))}"
    lines = [agent_note]
    if model.options.context:
        lines.append(f"The `--context` setting asks for {model.options.context:,} tokens")
    if other_pinned:
        lines.append(f"Unload {' or '.join(sorted(other_pinned))}: `pxd stop MODEL`")
    higher_limit = suggest_higher_memory_limit(schedulable_nodes(members))
    lines.append(higher_limit or "Add a machine: `pxd invite`")
    if model.cost and (saved := model.cost.vision_bytes):
        command = f"pxd set {shlex.quote(model.name)} --no-vision"
        lines.append(f"Turn off image support to save {format_size(saved)}: `{command}`")
    return with_lines(summary, *lines)
