"""Says what a model offers when all of its machines are up, and what it lacks of that now.

What a request means follows from this alone: where it is truncated, whether its images count, and
whether it is too long by its own fault. A machine that sleeps, is stopped or is drained changes
none of that, until the owner has it forgotten. It only decides whether the request can run now.
"""

from pxd.api_types.inference import ErrorCause
from pxd.cluster.context_limits import context_limits, find_clipped_bottlenecks, listed_context
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plan_memory import planned_context
from pxd.cluster.plans import ModelPlan, Plan, PreferredPlacement
from pxd.control.lapses import find_absent_machines
from pxd.views.causes import explain_absent, explain_degraded, explain_excluded_nodes
from pxd.views.messages import with_lines


def _list_placements(model: ModelPlan, plan: Plan | None) -> list[PreferredPlacement]:
    preferred = plan.preferred.get(model.name) if plan else None
    return [preferred, *filter(None, [preferred.lost])] if preferred else []


def usual_context(model: ModelPlan, plan: Plan | None, members: Members) -> int:
    """Return the tokens that a request may have. Clients may be told fewer by now."""
    served = (placement.longest_context for placement in _list_placements(model, plan))
    context = max([listed_context(model, plan, members), *served])
    # Nothing is listed before the first pipeline, and the owner may have set a limit since.
    return min(context, model.max_context) or model.max_context


def lacks_usual_context(model: ModelPlan, plan: Plan | None, members: Members) -> bool:
    return context_limits(model, members).advertised < usual_context(model, plan, members)


def lacks_usual_images(model: ModelPlan, plan: Plan | None) -> bool:
    """Whether a model has lost its vision encoder, and not by the owner's choice."""
    if model.why_no_images is None or model.why_no_images.code in ("vision-off", "text-model"):
        return False
    return any(placement.has_images for placement in _list_placements(model, plan))


def find_cause_of_overflow(
    model: ModelPlan, plan: Plan | None, members: Members, tokens: int
) -> ErrorCause:
    """Say who has to act on a prompt of `tokens` that does not fit now."""
    context = usual_context(model, plan, members)
    if find_clipped_bottlenecks(model, members, context_limits(model, members).advertised):
        context = max(context, planned_context(model))  # Other programs have that memory.
    return "temporary" if tokens < min(context, model.max_context) else "request"


def explain_shortfall(model: ModelPlan, plan: Plan | None, members: Members) -> str:
    """Say why a model offers less than usual, and what to do; empty if no reason is known."""
    if degraded := explain_degraded(model.name, plan, members):
        return degraded
    preferred = plan.preferred.get(model.name) if plan else None
    if preferred is None or preferred.lost is None:
        return ""
    loss = f"{model.name} has less memory than usual"
    if absent := find_absent_machines(preferred.lost.machines, members):
        return explain_absent(absent, members, loss)
    return with_lines(loss, *explain_excluded_nodes(model.name, members))
