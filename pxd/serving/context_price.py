"""Estimates what a longer context would cost a model: speed, or memory that is missing."""

from functools import lru_cache

from msgspec.structs import replace

from pxd.cluster.pipeline_status import Members
from pxd.cluster.plan_memory import Reservations, reservations_of
from pxd.cluster.plans import ModelPlan, Plan
from pxd.control.inputs import able_members, beside, inputs_of, with_fixed_layers
from pxd.planning.auto.cutting import as_cut
from pxd.planning.auto.problem import Problem, with_rated_speeds
from pxd.planning.context import MIN_CONTEXT, for_tokens, holds_model
from pxd.planning.forecast import forecast
from pxd.planning.model import ModelCost
from pxd.planning.result import PlanInputs
from pxd.planning.shortage import find_shortage
from pxd.planning.speed import PREFILL_CHUNK
from pxd.views.status_types import ContextPrice


def context_price(
    model: ModelPlan, plan: Plan | None, members: Members, tokens: int, before: int
) -> ContextPrice | None:
    """Of a context of `tokens` instead of `before`, once other models have given back what they
    can. None if that is not longer, or not known."""
    if model.basis is None or model.encoder or not 0 < before < tokens:
        return None
    inputs = _inputs(model, model.basis.inputs.model, plan, members)
    return _price(with_rated_speeds(inputs), tokens, before)


def could_hold(model: ModelPlan, plan: Plan | None, members: Members, tokens: int) -> bool:
    """Whether the machines have memory for a context of `tokens`, at whatever speed."""
    if model.basis is None or model.encoder:
        return False
    return holds_model(for_tokens(_inputs(model, model.basis.inputs.model, plan, members), tokens))


def _inputs(model: ModelPlan, cost: ModelCost, plan: Plan | None, members: Members) -> PlanInputs:
    inputs = inputs_of(model.name, cost, able_members(model.support, members))
    inputs = inputs if model.on_demand else with_fixed_layers(inputs, members)
    pinned = (m for m in (plan.models if plan else ()) if not m.on_demand and m.name != model.name)
    return beside(inputs, sum(map(_min_reservations, pinned), Reservations()))


def _min_reservations(model: ModelPlan) -> Reservations:
    if model.basis is not None and not model.encoder:
        inputs = for_tokens(model.basis.inputs, model.options.context or MIN_CONTEXT)
        model = replace(model, basis=replace(model.basis, inputs=inputs))
    return reservations_of(model, model.pipelines[:1])


@lru_cache(maxsize=32)
def _price(inputs: PlanInputs, tokens: int, before: int) -> ContextPrice | None:
    """Cached, as status is polled."""
    longer = for_tokens(inputs, tokens)
    if not holds_model(longer):
        return ContextPrice(missing_bytes=max(1, find_shortage(longer).missing_bytes))
    then = _step_seconds(inputs, tokens, depth=before / 2)
    now = _step_seconds(inputs, before, depth=before / 2)
    if then is None or now is None:
        return None
    return ContextPrice(round(then[0] / now[0], 2), round(then[1] / now[1], 2))


def _step_seconds(inputs: PlanInputs, context: int, depth: float) -> tuple[float, float] | None:
    """The seconds of a token and of a chunk at `depth`, on the pipeline for a `context`."""
    plan, grouping = forecast(for_tokens(inputs, context))
    if not plan.pipelines:
        return None
    problem = Problem(grouping.basis.inputs)
    cut = as_cut(problem, plan.pipelines[0].placement)
    token = problem.stage_seconds(problem.decode(1, depth), cut.order, cut.ends)
    chunk = problem.stage_seconds(problem.prefill(PREFILL_CHUNK, depth), cut.order, cut.ends)
    return float(token.sum()) + sum(problem.hops(cut.order)), float(chunk.sum())
