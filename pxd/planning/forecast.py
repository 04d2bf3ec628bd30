"""Predicts the placement and context length that a model would get on an otherwise empty cluster.

`pxd plan`, `pxd search` and the model recommendations use this. It follows the leader's two steps:

1. Split the layers so that a target context fits, by default at most 65,536 tokens.
2. Reserve the layout, and give the rest to the KV cache, which may allow a longer context.
"""

from msgspec.structs import replace

from pxd.planning.context import MAX_RAM_CONTEXT, SYSTEM_RAM_DEVICES
from pxd.planning.layout_choice import max_context_beside_layout
from pxd.planning.model import Placement, node_ids_of
from pxd.planning.problem import Problem
from pxd.planning.replan import choose_replan_context, replan
from pxd.planning.result import ClusterPlan, PlanInputs, ReplanInputs


def forecast(inputs: PlanInputs, pipelines: int | None = 1) -> ClusterPlan:
    """Plan up to `pipelines` replicas of a model; None asks for all that fit.

    The plan's `context` is that of the first pipeline after step 2.
    If the model does not fit, the plan has no pipelines, and its `shortage` says why.
    """
    resolved = choose_replan_context(ReplanInputs(inputs=inputs, max_pipelines=pipelines))
    plan = replan(resolved)
    if not plan.pipelines:
        return plan

    # The first pipeline is the main one. Any others are extra replicas.
    placement = plan.pipelines[0].placement
    # The context only grows here. With `--context`, the target may be above the limit already.
    max_tokens = max(_growth_limit(inputs, placement), plan.context)
    # Use only free memory: do not offload more MoE experts to RAM to make room.
    context = max_context_beside_layout(Problem(resolved.inputs), placement, max_tokens)
    return replace(plan, context=context)


def _growth_limit(inputs: PlanInputs, placement: Placement) -> int:
    """Return the tokens up to which a pipeline's context may grow, however much memory is free."""
    limit = inputs.settings.max_kv_tokens  # `--context`, or else the model's own context
    ram_devices = {offer.id for offer in inputs.offers if offer.kind in SYSTEM_RAM_DEVICES}
    runs_on_llama_cpp = inputs.model.gguf
    if runs_on_llama_cpp and ram_devices & node_ids_of(placement):
        # llama.cpp allocates its whole KV cache up front, here in RAM that other programs need.
        return min(limit, MAX_RAM_CONTEXT)
    return limit
