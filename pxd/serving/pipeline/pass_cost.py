"""Prices a pipeline's prefill passes with the planner's speed model."""

from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.planning.problem import FALLBACK_BANDWIDTH, fill_in_speeds
from pxd.planning.speed import DeviceSpeed, SpeedModel
from pxd.scheduler.chunk_size import CPU_OVERHEAD, PassCost
from pxd.wire import MAX_CONTEXT

DEPTH = 32_768
"""The position at which attention is priced. Sliding windows are full long before."""
MIN_TOKEN_S = 1e-9


def estimate_pass_cost(model: ModelPlan, pipeline: PipelinePlan) -> PassCost:
    """Return the cost of a pass; that of a CPU if the plan does not describe the devices."""
    if model.basis is None:
        return PassCost()
    inputs = model.basis.inputs
    kinds = {offer.id: offer.kind for offer in inputs.offers}
    speeds = dict(zip(kinds, fill_in_speeds(inputs.offers), strict=False))
    overhead_s = attention_s = 0.0
    token_s = MIN_TOKEN_S
    for stage in pipeline.stages:
        kind = kinds.get(stage.device_id)
        if kind is None:
            return PassCost()
        device = DeviceSpeed(*speeds[stage.device_id], FALLBACK_BANDWIDTH, kind == "metal")
        speed = SpeedModel(inputs.model, [device])
        layers = slice(stage.start, stage.end)
        empty = speed.prefill(0, depth=0)
        empty_s = empty.layers[0, layers].sum()
        first_token_s = speed.prefill(1, depth=0).layers[0, layers].sum() - empty_s
        deep_token_s = speed.prefill(1, DEPTH).layers[0, layers].sum() - empty_s
        token_s += first_token_s
        attention_s += deep_token_s - first_token_s
        if kind == "cpu":
            overhead_s += CPU_OVERHEAD * first_token_s
        else:
            uploaded_bytes = sum(inputs.model.expert_bytes[layers][: stage.host_layers])
            overhead_s += empty_s + uploaded_bytes * empty.offloaded_byte[0]
    doubling_context = DEPTH * token_s / attention_s if attention_s > 0 else MAX_CONTEXT
    return PassCost(float(overhead_s / token_s), float(doubling_context))
