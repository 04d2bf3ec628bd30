"""Decides for how many concurrent requests a model's pipelines must have room (`--parallel`)."""

from collections.abc import Mapping

from pxd.cluster.plan_memory import bytes_reserved_by_models, planned_context
from pxd.cluster.plans import ModelPlan
from pxd.control.fit_planner import SHORTEST_CONTEXT, ContextByModel, FitPlanner
from pxd.control.inputs import with_memory_taken
from pxd.control.several_models import (
    PlanRequest,
    plan_with_min_context,
    with_min_context,
    with_settings,
)
from pxd.control.snapshot import Snapshot
from pxd.control.timers import Timers
from pxd.model_options import ModelOptions
from pxd.planning.context import can_hold_model, with_min_requests
from pxd.planning.context_choice import choose_context
from pxd.planning.model import AGENT_CONTEXT


def apply_parallel(
    request: PlanRequest, pinned: Mapping[str, PlanRequest], snapshot: Snapshot, timers: Timers
) -> PlanRequest:
    """Demand room for `--parallel`, with the context that the model gets without that option.

    A model that has served with the option, and then loses memory, halves the number until it fits.
    It gets the full number again when the memory is back.
    """
    name = request.model.name
    options = request.model.options
    count = options.parallel
    if not count:
        return request
    contexts = _plan_contexts({**pinned, name: request}, snapshot, timers)
    inputs = request.replan_inputs.inputs
    context = contexts.get(name) or choose_context(inputs).settings.min_kv_tokens
    preferred = snapshot.preferred.get(name)
    if preferred and _needs_no_more(options, preferred.options, snapshot.model(name)):
        # More memory may allow a longer context by now, but only the served one is owed.
        context = min(context, preferred.context or context)
        # A new pin is no loss of memory: it has to fit beside all the requests.
        others = [
            with_min_context(pinned[other], pinned[other].floor.context)
            for other in contexts
            if other != name and _has_served(other, snapshot)
        ]
        taken = bytes_reserved_by_models(plan_with_min_context(others))
        inputs = with_memory_taken(with_min_context(request, context).replan_inputs.inputs, taken)
        # The most that fit would change with every offer, and move layers each time.
        while count and not can_hold_model(with_min_requests(inputs, count)):
            count //= 2
    if not count:
        return request
    return with_settings(with_min_context(request, context), min_requests=count)


def _needs_no_more(new: ModelOptions, served: ModelOptions, model: ModelPlan | None) -> bool:
    """Whether `new` options fit wherever the `served` ones do. Others must fit in full."""
    served_context = max(served.context or AGENT_CONTEXT, planned_context(model) if model else 0)
    return (
        new.parallel <= served.parallel
        and (new.context or AGENT_CONTEXT) <= served_context
        and new.kv_bits <= served.kv_bits
        and (new.vision != "on" or served.vision == "on")
    )


def _has_served(name: str, snapshot: Snapshot) -> bool:
    # New settings or limits void the served context, though the model is still loaded.
    model = snapshot.model(name)
    return bool(snapshot.served_context(name) or (model and model.all_pipelines))


def _plan_contexts(
    requests: Mapping[str, PlanRequest], snapshot: Snapshot, timers: Timers
) -> ContextByModel:
    """Return the contexts of the models that fit beside each other; nothing for a single model."""
    if len(requests) == 1:
        return {}
    plans = FitPlanner(requests, snapshot, timers).plan(dict.fromkeys(requests, SHORTEST_CONTEXT))
    return {
        name: plan.replan_inputs.inputs.settings.min_kv_tokens
        for name, plan in plans.items()
        if plan.pipelines and plan.replan_inputs
    }
