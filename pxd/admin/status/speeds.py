"""Collects from the nodes' records how fast a model's pipelines have been.

The first stage (the head) reports the speeds of the whole pipeline. Reports use 0 for "not
measured", which becomes None here.
"""

from itertools import pairwise

from pxd.api_types.status import PipelineMetrics, SpeedMetrics
from pxd.cluster.pipeline_status import Members, head_report
from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.control.inputs import inputs_from_members
from pxd.planning.links import Links


def collect_pipeline_speeds(model: ModelPlan, members: Members) -> list[PipelineMetrics]:
    """Return the measured speeds of each of a model's pipelines."""
    if model.replan_inputs is None:
        return [PipelineMetrics() for _ in model.pipelines]
    cost = model.replan_inputs.inputs.model
    inputs = inputs_from_members(model.name, cost, members)
    links = Links(inputs.links, inputs.offers)
    token_bytes = cost.hidden_size * cost.activation_bytes
    return [
        PipelineMetrics(measured=_get_measured_speeds(pipeline, members, links, token_bytes))
        for pipeline in model.pipelines
    ]


def _get_measured_speeds(
    pipeline: PipelinePlan, members: Members, links: Links, token_bytes: int
) -> SpeedMetrics | None:
    """Return a pipeline's speeds, if any. `token_bytes` is the size of one token's hidden state."""
    head = head_report(pipeline, members).speeds
    stages = pipeline.stages
    if not (head.token_s or head.ttft_s or head.concurrent_token_s):
        return None
    hop_seconds = [
        links.transfer_seconds(a.device_id, b.device_id, token_bytes) for a, b in pairwise(stages)
    ]
    return SpeedMetrics(
        prompt_tokens=head.ttft_tokens,
        ttft_ms=_to_ms(head.ttft_s) or None,
        context_tokens=head.token_context,
        token_ms=_to_ms(head.token_s) or None,
        concurrent_requests=head.concurrent_requests,
        concurrent_token_ms=_to_ms(head.concurrent_token_s) or None,
        tokens_per_s=round(head.tokens_per_s, 3) or None,
        # The hop back to the head carries only a token id, which counts as 0 bytes.
        network_ms=_to_ms(
            sum(hop_seconds) + links.transfer_seconds(stages[-1].device_id, stages[0].device_id, 0)
        ),
    )


def _to_ms(seconds: float) -> float:
    return round(seconds * 1000, 3)
