"""Estimates what a longer context would cost a model: speed, or memory that is missing.

It predicts the plan for that context, and compares estimated step times. Contexts are in tokens.
"""

from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from pxd.api_types.status import ContextPrice
from pxd.cluster.plans import ModelPlan
from pxd.control.predict import predict
from pxd.control.snapshot import Snapshot
from pxd.planning.problem import Problem, with_rated_speeds
from pxd.planning.speed import PREFILL_CHUNK
from pxd.planning.workload import WorkloadTimer


class _StepTimes(NamedTuple):
    decode_s: float
    prefill_chunk_s: float


def estimate_context_price(
    model: ModelPlan, idle: Snapshot, tokens: int, old_tokens: int
) -> ContextPrice | None:
    """Estimate the cost of raising a model's context from `old_tokens` to `tokens`.

    Returns None if `tokens` is not longer, or if the cost is unknown.
    """
    if not (model.replan_inputs and model.pipelines and 0 < old_tokens < tokens) or model.encoder:
        return None
    longer = predict(idle, model.name, model.spec, replace(model.options, context=tokens))
    if not longer.pipelines:
        shortage = longer.cause and longer.cause.shortage
        # At least 1 byte, since 0 means that it fits.
        return ContextPrice(missing_bytes=max(1, shortage.missing_bytes)) if shortage else None
    # Time both plans on the same conversation, which fills half of the old context.
    new_times = _estimate_step_times(longer, depth=old_tokens / 2)
    old_times = _estimate_step_times(model, depth=old_tokens / 2)
    decode_slowdown = new_times.decode_s / old_times.decode_s
    prefill_slowdown = new_times.prefill_chunk_s / old_times.prefill_chunk_s
    return ContextPrice(round(decode_slowdown, 2), round(prefill_slowdown, 2))


@lru_cache(maxsize=32)
def _estimate_step_times(model: ModelPlan, depth: float) -> _StepTimes:
    """Return the seconds of a decode step and of a prefill chunk that attend to `depth` tokens."""
    assert model.replan_inputs is not None, "a plan keeps its inputs"
    problem = Problem(with_rated_speeds(model.replan_inputs.inputs))
    # The planner's form of a pipeline: its nodes in `order`, and where each stage `ends`.
    pipeline = WorkloadTimer(problem).time_placement(model.fastest_pipeline.placement)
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
