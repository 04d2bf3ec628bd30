"""Says why a model's requests may not be longer. `pxd.cluster.context_limits` has the terms."""

from typing import Literal

from pxd.cluster.context_limits import context_limits, find_clipped_bottlenecks
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import ModelPlan, Plan
from pxd.control.allocated_context import context_limit
from pxd.control.lapses import find_absent_machines
from pxd.planning.model import AGENT_CONTEXT
from pxd.serving.model_state.context_price import has_memory_for_context
from pxd.views.causes import explain_absent, explain_degraded, name_limited_machines
from pxd.views.shortage import format_gib_rounded_up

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
    if lacks_served_context(model, plan):
        return f"{explain_degraded(model.name, plan, members)}."
    preferred = plan.preferred.get(model.name) if plan else None
    if preferred and (absent := find_absent_machines(preferred.lost_machines, members)):
        return f"{explain_absent(absent, members)}. {explain_context(model, plan, members)}"
    return explain_context(model, plan, members)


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
    agent_note = ""
    if context < AGENT_CONTEXT <= model.max_context:
        agent_note = f" Coding agents need {AGENT_CONTEXT:,}."
    if clipped := find_clipped_bottlenecks(model, members, context):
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
    summary = f"There is memory for {context:,} tokens of context{earlier_note}{causes}"
    vision = ""
    if model.cost and (saved := model.cost.vision_bytes):
        [size] = format_gib_rounded_up(saved)
        vision = f" `--no-vision` frees {size} on the first stage."
    if model.options.context:
        return (
            f"{summary}, not for the {model.options.context:,} of `--context`.{agent_note}{vision}"
        )
    remedies = "Add a machine"
    if limited := name_limited_machines(members):
        remedies += f" or raise the `memory` setting of {limited}"
    if other_pinned:
        remedies += " or unload another model"
    return (
        f"{summary}; the model allows {model.max_context:,}.{agent_note} "
        f"{remedies}; `{command} N` says how much memory is missing.{vision}"
    )
