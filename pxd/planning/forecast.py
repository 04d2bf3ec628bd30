"""Predicts the placement and context length that a model would get on an otherwise empty cluster.

`pxd plan`, `pxd search` and the model recommendations use this. It follows the leader's two steps:

1. Split the layers so that a target context fits, by default at most 65,536 tokens.
2. Reserve the layout, and give the rest to the KV cache, which may allow a longer context.
"""

from msgspec.structs import replace

from pxd.planning.context import growth_limit
from pxd.planning.layout_choice import max_context_beside_layout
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
    max_tokens = max(growth_limit(inputs, placement, inputs.settings.max_kv_tokens), plan.context)
    # Use only free memory: do not offload more MoE experts to RAM to make room.
    context = max_context_beside_layout(Problem(resolved.inputs), placement, max_tokens)
    return replace(plan, context=context)
