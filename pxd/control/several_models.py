"""Plans several models on the same nodes.

`plan_models` has two phases. First it guarantees each model a pipeline, keeping existing ones where
possible. Then it plans each model in full, with the memory that is neither planned for nor
guaranteed to the others. So every model gets its first pipeline before any gets a second one.

A *request* here is always a `PlanRequest`: one model to plan. Its settings allow a range of
contexts, from `min_kv_tokens` to `max_kv_tokens`. In the `replan_inputs` (the planner's inputs) of
a finished plan, both are the chosen context. If memory is short, all models aim at the same
context, unless a user's setting or a client's long prompt has raised a model's minimum.

Memory, in bytes by device:
- `reserved`: what the caller has set aside, such as for models that are still unloading.
- `taken`: all that one model cannot use, which is `reserved` plus what the other models reserve.

Pipelines:
- *kept*: existing ones that can stay as they are (`keep_existing_pipelines`).
- *guaranteed*: the result of the first phase. They are kept ones, or else one new pipeline.

Results are cached, so planning must depend on its arguments alone. No device may get more than it
offers (`tests/control/histories.py`). `tests/control/test_rollout.py` tests how models share nodes.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from pxd.cluster.causes import MAX_CAUSE_ITEMS, Cause, Lack
from pxd.cluster.plan_memory import BytesByDevice, bytes_reserved_by_models, with_min_kv
from pxd.cluster.plans import (
    MAX_SLOWDOWN,
    ModelPlan,
    PipelinePlan,
    StagePlan,
    pipeline_id,
    spares_as_pipelines,
)
from pxd.control.allocated_context import context_limit
from pxd.control.inputs import with_memory_taken
from pxd.planning.capacity import StageSizes
from pxd.planning.context import bisect_max_tokens, can_hold_model, target_context
from pxd.planning.context_choice import choose_context
from pxd.planning.layout import smallest_layout
from pxd.planning.layout_choice import choose_layout, max_context_beside_layout
from pxd.planning.model import Placement, StageAllocation
from pxd.planning.planner import allocate_stage
from pxd.planning.problem import Problem
from pxd.planning.replan import can_serve, choose_replan_context, rated_workload_seconds, replan
from pxd.planning.result import ClusterPlan, LoadedRange, ReplanInputs
from pxd.planning.shortage import with_vision_saving
from pxd.scheduler.blocks import round_up_to_blocks

MAX_CACHED_PLANS = 128
NOTICEABLE_RATIO = 1.3
"""Estimates of speed that differ by less count as equal."""


class Floor(NamedTuple):
    """What a new pipeline must offer. Otherwise the model waits for a machine that it has lost."""

    context: int = 0
    """`FitPlanner` checks this, as the model may lend some of it. If that is the `lack`, it becomes
    the context that fits beside the pinned models."""
    workload_s: float = math.inf
    """Its workload must be shorter."""
    lack: Lack | None = None
    """Set if no pipeline will do, since each would lack this."""


NO_FLOOR = Floor()


class PlanRequest(msgspec.Struct, frozen=True):
    """A model to plan."""

    model: ModelPlan
    """The model's plan, still without pipelines."""
    replan_inputs: ReplanInputs
    """The planner's inputs, as if the model had all nodes to itself. `replan_inputs.previous` lists
    the pipelines that it had before."""
    current_plan: ModelPlan | None = None
    """Its entry in the cluster's current plan, unless that is for other weights or options."""
    floor: Floor = NO_FLOOR
    must_stay: bool = False
    """Whether the model waits if none of its previous pipelines can serve."""


def placed_at(
    request: PlanRequest, placements: tuple[Placement, ...], *, rebalance: bool = False
) -> PlanRequest:
    """Return a request for these pipelines, as far as they fit."""
    replan_inputs = replace(
        request.replan_inputs, previous=placements, loaded=(), rebalance=rebalance
    )
    return replace(request, replan_inputs=replan_inputs, floor=NO_FLOOR, must_stay=False)


def plan_models(requests: Sequence[PlanRequest], reserved: BytesByDevice) -> list[ModelPlan]:
    """Make one plan for each request, without using the memory in `reserved`.

    The stages of all these models, together with `reserved`, never take more memory than a node
    offers. A single model with all memory is planned as in `pxd.planning.replan.replan`.
    """
    guaranteed: list[ModelPlan | None] = [None] * len(requests)
    if len(requests) > 1:
        requests = _with_common_context(requests, reserved)
        guaranteed = _guarantee_pipelines(requests, reserved)
    # A model without a guaranteed pipeline may be waiting for a lost node to return. Its other
    # stages stay loaded, unless another model needs their memory for its first pipeline.
    # `loaded` has the current plans of such models, and `kept_for_recovery` their memory.
    loaded = [
        request.current_plan for request, kept in zip(requests, guaranteed, strict=True) if not kept
    ]
    kept_for_recovery = bytes_reserved_by_models(filter(None, loaded), whole_cache=True)
    plans: list[ModelPlan] = []
    for index, request in enumerate(requests):
        later_plans = filter(None, guaranteed[index + 1 :])
        taken = reserved + bytes_reserved_by_models(plans) + bytes_reserved_by_models(later_plans)
        plan = _plan_model(request, taken, guaranteed[index])
        if plan.cause and plan.cause.lack == "speed":
            # A longer context is too slow for its floor, but the guaranteed one is not.
            plan = guaranteed[index] or plan
        # New pipelines first try to do without the memory of those stages.
        is_new = not set(plan.placements).issubset(request.replan_inputs.previous)
        if kept_for_recovery and is_new and guaranteed[index]:
            sparing = _plan_model(request, taken + kept_for_recovery, guaranteed[index])
            plan = sparing if sparing.pipelines else plan
        if taken:
            plan = _blame_other_models(plan, request, requests)
        plans.append(plan)
    return plans


def _blame_other_models(
    plan: ModelPlan, request: PlanRequest, all_requests: Sequence[PlanRequest]
) -> ModelPlan:
    """If a model did not fit but would fit alone, name the other models in its `cause`."""
    others = tuple(other.model.name for other in all_requests if other is not request)
    if plan.cause is None or plan.cause.shortage is None:
        return plan
    if request.floor != NO_FLOOR and (cause := _plan_model(request, BytesByDevice()).cause):
        return replace(plan, cause=cause)  # It would wait for its lost machine in any case.
    if not others or not can_hold_model(request.replan_inputs.inputs):
        return plan
    cause = replace(plan.cause, code="crowded", models=others[:MAX_CAUSE_ITEMS])
    return replace(plan, cause=cause)


def plan_with_min_context(requests: Sequence[PlanRequest]) -> list[ModelPlan]:
    """Plan one pipeline for each model that fits, with its minimum context."""
    shortest = [_with_shortest_context(request) for request in requests]
    return [*filter(None, _reserve_pipelines(shortest, BytesByDevice(), first_only=True))]


def longest_context(request: PlanRequest, taken: BytesByDevice) -> int:
    """Return a model's longest context in tokens, without the memory that is `taken`.

    Both its current pipelines and a new one count. Returns 0 if the model does not fit.
    """
    contexts = [0]
    max_tokens = request.replan_inputs.inputs.settings.max_kv_tokens
    kept = keep_existing_pipelines(request, taken)
    if kept and kept.replan_inputs:
        problem = Problem(kept.replan_inputs.inputs)
        contexts += [
            min(
                max_context_beside_layout(problem, pipeline.placement, max_tokens),
                context_limit(kept, pipeline),
            )
            for pipeline in kept.pipelines
        ]
    inputs = choose_context(with_memory_taken(request.replan_inputs.inputs, taken))
    contexts.append(inputs.settings.min_kv_tokens if can_hold_model(inputs) else 0)
    return max(contexts)


def with_min_context(request: PlanRequest, tokens: int) -> PlanRequest:
    """Raise the request's minimum context to `tokens`, but not beyond its maximum.

    This changes the planner's input. `with_min_kv` instead grows the KV caches of a finished plan.
    """
    settings = request.replan_inputs.inputs.settings
    low = max(settings.min_kv_tokens, min(round_up_to_blocks(tokens), settings.max_kv_tokens))
    return with_settings(request, min_kv_tokens=low)


def _with_common_context(
    requests: Sequence[PlanRequest], reserved: BytesByDevice
) -> list[PlanRequest]:
    """Limit the contexts to the longest for which all models fit into the sum of all memory. Those
    that do not fit with any are left out of the sum."""
    all_offers = (offer for request in requests for offer in request.replan_inputs.inputs.offers)
    offers = {offer.id: offer for offer in all_offers if not offer.fallback}
    memory = sum(
        max(0, offer.memory - offer.reserved - reserved[offer.id]) for offer in offers.values()
    )
    # Find the models that fit together with their minimum contexts. Earlier ones go first.
    fitting: list[PlanRequest] = []
    for request in requests:
        if sum(_min_bytes(candidate, 0) for candidate in (*fitting, request)) <= memory:
            fitting.append(request)
    if len(fitting) <= 1:
        return list(requests)
    max_tokens = max(request.replan_inputs.inputs.settings.max_kv_tokens for request in requests)

    def all_fit(tokens: int) -> bool:
        return sum(_min_bytes(request, tokens) for request in fitting) <= memory

    common_tokens = bisect_max_tokens(0, max_tokens, all_fit)
    return [_with_max_context(request, common_tokens) for request in requests]


def _min_bytes(request: PlanRequest, tokens: int) -> int:
    """Return the memory that a model needs on one node when it aims at a context of `tokens`."""
    inputs = _with_max_context(request, tokens).replan_inputs.inputs
    model = inputs.model
    settings = inputs.settings
    weights = (model.total_bytes * offer.expansion + offer.overhead for offer in inputs.offers)
    sizes = StageSizes(model, settings.max_kv_tokens, settings.min_requests)
    kv = sizes.min_kv_bytes(0, model.layers)
    return math.ceil(min(weights, default=0)) + model.vision_bytes + settings.working_bytes + kv


def _with_shortest_context(request: PlanRequest) -> PlanRequest:
    return with_settings(request, max_kv_tokens=request.replan_inputs.inputs.settings.min_kv_tokens)


def _with_max_context(request: PlanRequest, tokens: int) -> PlanRequest:
    """Lower the request's maximum context to `tokens`, but not below its minimum."""
    settings = request.replan_inputs.inputs.settings
    high = max(settings.min_kv_tokens, min(settings.max_kv_tokens, tokens))
    return with_settings(request, max_kv_tokens=high)


def with_settings(request: PlanRequest, **changes: int) -> PlanRequest:
    """Return the request with these fields of its `PlanSettings` changed."""
    replan_inputs = request.replan_inputs
    inputs = replace(
        replan_inputs.inputs, settings=replace(replan_inputs.inputs.settings, **changes)
    )
    return replace(request, replan_inputs=replace(replan_inputs, inputs=inputs))


def _guarantee_pipelines(
    requests: Sequence[PlanRequest], reserved: BytesByDevice
) -> list[ModelPlan | None]:
    """Return the pipelines that each model is guaranteed, or None for a model that gets none.

    First try to keep all existing pipelines, and add one for each model without any. If a model
    then lacks a pipeline, or a new model its target context, allow only one pipeline per model. If
    a model still has none, use minimum contexts, provided that more models then fit.
    """
    plans = _reserve_pipelines(requests, reserved, first_only=False)
    if all(
        plan is not None and (request.replan_inputs.previous or _has_target_context(plan, request))
        for request, plan in zip(requests, plans, strict=True)
    ):
        return plans
    plans = _reserve_pipelines(requests, reserved, first_only=True)
    if None not in plans:
        return plans
    shortest = _reserve_pipelines(
        [_with_shortest_context(request) for request in requests], reserved, first_only=True
    )
    return shortest if shortest.count(None) < plans.count(None) else plans


def _reserve_pipelines(
    requests: Sequence[PlanRequest], reserved: BytesByDevice, *, first_only: bool
) -> list[ModelPlan | None]:
    """Keep the existing pipelines that fit, then plan one for each model that has none.

    With `first_only`, a model keeps at most one. A model that does not fit gets None.
    """
    plans: list[ModelPlan | None] = [None] * len(requests)
    # Two passes: every model gets its minimum context before any keeps a longer one.
    for pass_requests in ([_with_shortest_context(request) for request in requests], requests):
        for index, request in enumerate(pass_requests):
            others = bytes_reserved_by_models(filter(None, (*plans[:index], *plans[index + 1 :])))
            kept = keep_existing_pipelines(request, reserved + others)
            plans[index] = _with_first_pipeline(kept) if kept and first_only else kept
    for index, request in enumerate(requests):
        if plans[index] is None:
            plan = _plan_model(request, reserved + bytes_reserved_by_models(filter(None, plans)))
            plans[index] = _with_first_pipeline(plan) if plan.pipelines else None
    return plans


def _has_target_context(plan: ModelPlan, request: PlanRequest) -> bool:
    assert plan.replan_inputs is not None, "a plan keeps its inputs"
    return plan.replan_inputs.inputs.settings.min_kv_tokens >= target_context(
        request.replan_inputs.inputs.settings
    )


def _with_first_pipeline(plan: ModelPlan) -> ModelPlan:
    """Keep one pipeline, with the smallest layout: other models' contexts come before that."""
    pipeline = plan.pipelines[0]
    stages = (replace(stage, layout=smallest_layout(stage.layout)) for stage in pipeline.stages)
    return replace(plan, pipelines=(replace(pipeline, stages=tuple(stages)),), spares=())


def keep_existing_pipelines(request: PlanRequest, reserved: BytesByDevice) -> ModelPlan | None:
    """Return a plan with the existing pipelines that can stay unchanged, or None if none can."""
    pipelines = request.current_plan.all_pipelines if request.current_plan else ()
    existing = [
        pipeline for pipeline in pipelines if pipeline.placement in request.replan_inputs.previous
    ]
    if not existing:
        return None
    inputs = with_memory_taken(request.replan_inputs.inputs, reserved)
    replan_inputs = _choose_context(replace(request.replan_inputs, inputs=inputs, rebalance=False))
    problem = Problem(replan_inputs.inputs)
    kept = tuple(pipeline for pipeline in existing if can_serve(problem, pipeline.placement))
    plan = replace(request.model, replan_inputs=replan_inputs, pipelines=kept)
    # Kept stages still have the old plan's KV bytes, which may be too few for the new minimum.
    return with_min_kv(plan, request.replan_inputs.inputs.settings.min_kv_tokens) if kept else None


def _plan_model(
    request: PlanRequest, taken: BytesByDevice, guaranteed: ModelPlan | None = None
) -> ModelPlan:
    """Plan a model without the memory that is `taken`, starting from its `guaranteed` pipelines."""
    return _plan_model_cached(request, frozenset(taken.items()), guaranteed)


@lru_cache(maxsize=MAX_CACHED_PLANS)
def _plan_model_cached(
    request: PlanRequest, reserved: frozenset[tuple[str, int]], guaranteed: ModelPlan | None
) -> ModelPlan:
    """Plan a model. This is cached because most calls of `reconcile` repeat the last one."""
    taken = BytesByDevice(dict(reserved))
    previous = request.replan_inputs.previous
    # The planner keeps previous pipelines in order, so pass the guaranteed ones as the first.
    if guaranteed is not None:
        previous = tuple(dict.fromkeys((*guaranteed.placements, *previous)))
    inputs = with_memory_taken(request.replan_inputs.inputs, taken)
    replan_inputs = _choose_context(
        replace(request.replan_inputs, inputs=inputs, previous=previous)
    )
    cluster_plan = replan(replan_inputs)
    plan = replace(request.model, replan_inputs=replan_inputs)
    if cluster_plan.shortage is not None:
        shortage = with_vision_saving(cluster_plan.shortage, replan_inputs.inputs, plan.spec.cost)
        cause = Cause("no-memory", shortage=shortage, detail=plan.spec.why_unsplit)
        return replace(plan, state="waiting", cause=cause)
    lack = request.floor.lack
    placements = {pipeline.placement for pipeline in cluster_plan.pipelines}
    if lack is None and request.must_stay and placements.isdisjoint(previous):
        lack = "placement"
    if lack is None and request.floor.workload_s < math.inf:
        workload_s = min(
            rated_workload_seconds(
                replan_inputs.inputs, pipeline.placement, plan.max_context, is_repair=True
            )
            for pipeline in cluster_plan.pipelines
        )
        if workload_s >= request.floor.workload_s:
            lack = "speed"
    if lack:
        context = min(cluster_plan.context, request.floor.context) if lack == "context" else 0
        cause = Cause("awaits-machine", lack=lack, context=context)
        return replace(plan, state="waiting", cause=cause)
    return _with_pipelines(plan, cluster_plan, request.current_plan)


_choose_context = lru_cache(maxsize=MAX_CACHED_PLANS)(choose_replan_context)


def _with_pipelines(
    plan: ModelPlan, cluster_plan: ClusterPlan, current: ModelPlan | None
) -> ModelPlan:
    """Convert the planner's result to pipelines and spares that nodes can load."""
    assert plan.replan_inputs is not None, "a plan keeps its inputs"
    problem = Problem(plan.replan_inputs.inputs)
    # Moving experts back to the GPU reloads a stage, so they stay in RAM until a rebalance.
    host_layers: dict[tuple[str, int, int], int] = {}
    if current and not plan.replan_inputs.rebalance:
        for pipeline in (*current.all_pipelines, *spares_as_pipelines(current)):
            for stage in pipeline.stages:
                host_layers[stage.device_and_layers] = stage.host_layers

    # A pipeline's slowdown is its workload time as a multiple of the fastest pipeline's.
    old_slowdowns = {old.id: old.slowdown for old in current.pipelines} if current else {}
    shortest_s = min(estimate.workload_s for estimate in cluster_plan.estimates)
    pipelines = []
    for allocation, estimate in zip(cluster_plan.pipelines, cluster_plan.estimates, strict=True):
        stages = tuple(_build_stage(problem, stage, host_layers) for stage in allocation.stages)
        new_id = pipeline_id(plan.name, plan.variant_id, stages)
        slowdown = min(estimate.workload_s / shortest_s, MAX_SLOWDOWN)
        slowdown = _stabilize_slowdown(slowdown, old_slowdowns.get(new_id, 1.0))
        pipelines.append(PipelinePlan(new_id, stages, slowdown))
    spares = tuple(
        _build_stage(problem, _allocate_spare(problem, spare), host_layers)
        for spare in cluster_plan.spares
        if spare.start < spare.end  # A node that can back up no stage has an empty range.
    )
    return replace(plan, pipelines=tuple(pipelines), spares=spares)


def _allocate_spare(problem: Problem, spare: LoadedRange) -> StageAllocation:
    stage = (spare.node, spare.start, spare.end)
    return allocate_stage(problem.with_layout(choose_layout(problem, (stage,))), *stage)


def _build_stage(
    problem: Problem,
    allocated: StageAllocation,
    current_host_layers: dict[tuple[str, int, int], int],
) -> StagePlan:
    """Build a stage with its reserved KV and its layout."""
    node_id = allocated.node
    start = allocated.start
    end = allocated.end
    # "Host layers" keep their experts in RAM. Keep as many as the stage has now, to avoid a reload.
    max_host_layers = problem.sizes.max_host_layers(problem.budgets[node_id], start, end)
    kept_host_layers = min(current_host_layers.get((node_id, start, end), 0), max_host_layers)
    stage = StagePlan.from_device_id(node_id, start, end, allocated.kv_bytes)
    return replace(
        stage, host_layers=max(allocated.host_layers, kept_host_layers), layout=allocated.layout
    )


def _stabilize_slowdown(slowdown: float, published: float) -> float:
    """Keep a published slowdown through the noise of measurements, as each change is a new plan."""
    if max(slowdown / published, published / slowdown) < NOTICEABLE_RATIO:
        return published
    return round(slowdown, 1) if slowdown >= NOTICEABLE_RATIO else 1.0
