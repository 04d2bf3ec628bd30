"""Estimates what a longer context would cost a model: speed, or memory that is missing.

It runs the planner for both contexts, on the current machines, and compares the estimated step
times. Nothing is loaded or changed. Contexts are in tokens. `model.replan_inputs` holds the inputs
from which the model was planned; without it there is nothing to compare.
"""

from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from pxd.api_types.status import ContextPrice
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plan_memory import BytesByDevice, bytes_reserved_by_pipelines, planned_context
from pxd.cluster.plans import ModelPlan, Plan
from pxd.control.inputs import (
    inputs_from_members,
    members_supporting,
    with_fixed_layers,
    with_memory_taken,
)
from pxd.planning.context import MIN_CONTEXT, can_hold_model, with_exact_context
from pxd.planning.forecast import forecast
from pxd.planning.model import ModelCost
from pxd.planning.problem import Problem, with_rated_speeds
from pxd.planning.result import PlanInputs
from pxd.planning.shortage import find_shortage
from pxd.planning.speed import PREFILL_CHUNK
from pxd.planning.workload import WorkloadTimer


class _StepTimes(NamedTuple):
    decode_s: float
    prefill_chunk_s: float


def estimate_context_price(
    model: ModelPlan, plan: Plan | None, members: Members, tokens: int, old_tokens: int
) -> ContextPrice | None:
    """Estimate the cost of raising a model's context from `old_tokens` to `tokens`.

    Assumes that other models give back all the memory that they can. Returns None if `tokens` is
    not longer, or if the cost is unknown.
    """
    if model.replan_inputs is None or model.encoder or not 0 < old_tokens < tokens:
        return None
    inputs = _build_planner_inputs(model, model.replan_inputs.inputs.model, plan, members)
    return _compare_plans(with_rated_speeds(inputs), tokens, old_tokens)


def has_memory_for_context(
    model: ModelPlan, plan: Plan | None, members: Members, tokens: int
) -> bool:
    """Whether the machines have memory for a context of `tokens`, at whatever speed."""
    if model.replan_inputs is None or model.encoder:
        return False
    return can_hold_model(
        with_exact_context(
            _build_planner_inputs(model, model.replan_inputs.inputs.model, plan, members), tokens
        )
    )


def _build_planner_inputs(
    model: ModelPlan, cost: ModelCost, plan: Plan | None, members: Members
) -> PlanInputs:
    """Return the planner's inputs for a model, less the memory that other pinned models need."""
    inputs = inputs_from_members(model.name, cost, members_supporting(model.support, members))
    if not model.on_demand:
        inputs = with_fixed_layers(inputs, members)
    return with_memory_taken(inputs, bytes_kept_by_pinned(plan, model.name))


def bytes_kept_by_pinned(plan: Plan | None, name: str, *, for_pin: bool = False) -> BytesByDevice:
    """Return the memory that other pinned models do not lend to the model `name`.

    `for_pin` counts only what they keep when memory is divided anew among the pinned models.
    """
    models = plan.models if plan else ()
    pinned = (other for other in models if not other.on_demand and other.name != name)
    return sum((_min_reservations(other, for_pin) for other in pinned), BytesByDevice())


def _min_reservations(model: ModelPlan, for_pin: bool) -> BytesByDevice:
    """Return what one pipeline of the model reserves at the shortest context that it may have."""
    if model.replan_inputs is not None and not model.encoder:
        # llama.cpp cannot shrink its cache.
        shortest = planned_context(model) if model.has_fixed_cache and not for_pin else MIN_CONTEXT
        inputs = with_exact_context(model.replan_inputs.inputs, model.options.context or shortest)
        model = replace(model, replan_inputs=replace(model.replan_inputs, inputs=inputs))
    return bytes_reserved_by_pipelines(model, model.pipelines[:1])


@lru_cache(maxsize=32)
def _compare_plans(inputs: PlanInputs, tokens: int, old_tokens: int) -> ContextPrice | None:
    """Plan both contexts and compare them. Cached, because clients poll the status."""
    longer = with_exact_context(inputs, tokens)
    if not can_hold_model(longer):
        # At least 1 byte, since 0 means that it fits.
        return ContextPrice(missing_bytes=max(1, find_shortage(longer).missing_bytes))
    # Time both plans on the same conversation, which fills half of the old context.
    new_times = _estimate_step_times(inputs, tokens, depth=old_tokens / 2)
    old_times = _estimate_step_times(inputs, old_tokens, depth=old_tokens / 2)
    if new_times is None or old_times is None:
        return None
    decode_slowdown = new_times.decode_s / old_times.decode_s
    prefill_slowdown = new_times.prefill_chunk_s / old_times.prefill_chunk_s
    return ContextPrice(round(decode_slowdown, 2), round(prefill_slowdown, 2))


def _estimate_step_times(inputs: PlanInputs, context: int, depth: float) -> _StepTimes | None:
    """Plan for `context`, and return the seconds of a decode step and of a prefill chunk.

    Both attend to `depth` tokens. Returns None if the model does not fit.
    """
    inputs = with_exact_context(inputs, context)
    plan = forecast(inputs)
    if not plan.pipelines:
        return None
    problem = Problem(inputs)
    # The planner's form of a pipeline: its nodes in `order`, and where each stage `ends`.
    pipeline = WorkloadTimer(problem).time_placement(plan.pipelines[0].placement)
    decode_s_by_stage = problem.stage_seconds(
        problem.decode_times(1, depth), pipeline.order, pipeline.ends
    )
    prefill_s_by_stage = problem.stage_seconds(
        problem.prefill_times(PREFILL_CHUNK, depth), pipeline.order, pipeline.ends
    )
    network_s = sum(problem.hop_seconds(pipeline.order))
    return _StepTimes(
        decode_s=float(decode_s_by_stage.sum()) + network_s,
        prefill_chunk_s=float(prefill_s_by_stage.sum()),
    )
