"""Estimates what a longer context would cost a model: speed, or memory that is missing."""

from functools import lru_cache

from msgspec.structs import replace

from pxd.cluster.pipeline_status import Members
from pxd.cluster.plan_memory import Reservations, reservations_of
from pxd.cluster.plans import ModelPlan, Plan
from pxd.control.inputs import able_members, beside, inputs_of, with_fixed_layers
from pxd.planning.auto.problem import with_rated_speeds
from pxd.planning.context import MIN_CONTEXT, for_tokens, slowdown, with_context
from pxd.planning.fallbacks import holds_model
from pxd.planning.result import PlanInputs
from pxd.planning.shortage import find_shortage
from pxd.views.status_types import ContextPrice


def context_price(
    model: ModelPlan, plan: Plan | None, members: Members, tokens: int, before: int
) -> ContextPrice | None:
    """Of a context of `tokens` instead of `before`, once other models have given back what they
    can. None if that is not longer, or not known."""
    if model.basis is None or model.encoder or not 0 < before < tokens:
        return None
    inputs = inputs_of(model.name, model.basis.inputs.model, able_members(model.support, members))
    inputs = inputs if model.on_demand else with_fixed_layers(inputs, members)
    pinned = (m for m in (plan.models if plan else ()) if not m.on_demand and m.name != model.name)
    inputs = beside(inputs, sum(map(_min_reservations, pinned), Reservations()))
    return _price(with_rated_speeds(inputs), tokens, before)


def _min_reservations(model: ModelPlan) -> Reservations:
    if model.basis is not None and not model.encoder:
        inputs = for_tokens(model.basis.inputs, model.options.context or MIN_CONTEXT)
        model = replace(model, basis=replace(model.basis, inputs=inputs))
    return reservations_of(model, model.pipelines[:1])


@lru_cache(maxsize=32)
def _price(inputs: PlanInputs, tokens: int, before: int) -> ContextPrice | None:
    """Cached, as status is polled."""
    longer = with_context(for_tokens(inputs, tokens))
    if not holds_model(longer):
        return ContextPrice(missing_bytes=max(1, find_shortage(longer).missing_bytes))
    times = slowdown(inputs, tokens, before)
    return times and ContextPrice(round(times.token_s, 2), round(times.prompt_s, 2))
