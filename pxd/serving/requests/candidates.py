"""Describes a model's pipelines to the router, from the records of their nodes."""

from pxd.cluster.pipeline_status import (
    Members,
    PipelineStatus,
    head_report,
    is_stalled,
    pipeline_status,
)
from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.engine.blocks import BLOCK_TOKENS, blocks_for
from pxd.serving.requests.choose_pipeline import PipelineCandidate, Router, RoutingHints
from pxd.serving.requests.generation import InvalidRequest, NotReady
from pxd.serving.vision_support import cannot_see, stages_without_images
from pxd.views.causes import explain_stages


def _check_images(model: ModelPlan, states: list[PipelineStatus], members: Members) -> None:
    """Raises `NotReady` while no pipeline that may take images is ready, and `InvalidRequest` if
    there is none."""
    if why := stages_without_images(model, members):
        raise InvalidRequest(cannot_see(model.name, why), param="messages")
    if not any(state.capabilities.takes_images for state in states):
        reasons = " | ".join(explain_stages(each.unready) for each in states if not each.ready)
        raise NotReady(f"model {model.name} is not ready for images: {reasons}")


def pick_pipeline(
    router: Router,
    model: ModelPlan,
    members: Members,
    hints: RoutingHints,
    *,
    tokens: int,
    now: float,
) -> PipelinePlan:
    """Choose one of a model's ready pipelines for a request that needs `tokens` positions. Raises
    `NotReady` or `InvalidRequest` for images that none of them takes.

    `router` belongs to this model, and its `ended` must be called when the request ends.
    """
    states = [pipeline_status(pipeline, members) for pipeline in model.all_pipelines]
    if hints.has_images:
        _check_images(model, states, members)
    candidates = candidates_of(model, states, members, tokens, has_images=hints.has_images)
    chosen = router.choose(candidates, hints, now)
    return next(pipeline for pipeline in model.all_pipelines if pipeline.id == chosen)


def candidates_of(
    model: ModelPlan,
    states: list[PipelineStatus],
    members: Members,
    tokens: int,
    *,
    has_images: bool = False,
) -> list[PipelineCandidate]:
    """Describe the model's pipelines from their nodes' records."""
    usable = [
        state
        for state in states
        if (state.capabilities.takes_images if has_images else state.ready)
    ]
    any_clean = any(not state.warning and _fits(state, tokens) for state in usable)
    candidates = []
    for pipeline, state in zip(model.all_pipelines, states, strict=True):
        # Avoid a pipeline with a self-test warning if another that fits has none.
        ready = state in usable and not (any_clean and state.warning)
        head, device = members[pipeline.head].record if ready else None, pipeline.stages[0].device
        load = dict(head.loads).get(device, 0) if head else 0
        first = head_report(pipeline, members) if ready else None
        degraded = ready and (
            is_stalled(pipeline, members)
            or any(members[node].state != "alive" for node in pipeline.nodes)
        )
        candidate = PipelineCandidate(
            id=pipeline.id,
            healthy=ready,
            load=load,
            kv_pressure=first.kv_pressure if first else 0,
            report=(load,),
            fits=_fits(state, tokens),
            degraded=degraded,
            retires=pipeline in model.retiring,
            prefix_cache=state.capabilities.prefix_cache,
            slowdown=pipeline.slowdown,
        )
        candidates.append(candidate)
    return candidates


def _fits(state: PipelineStatus, tokens: int) -> bool:
    return blocks_for(tokens) <= state.capabilities.kv_tokens // BLOCK_TOKENS
