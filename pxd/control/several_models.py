"""Plans several models on the same nodes.

Each model is planned in turn with the memory that the others leave. Every model gets its first
pipeline before any gets a second one or a spare. Existing first pipelines stay. If memory is short,
all aim at the same context, unless people or requests asked for more.
"""

import math
from collections.abc import Sequence
from functools import lru_cache

import msgspec

from pxd.cluster.causes import MAX_NAMED, Cause
from pxd.cluster.plan_memory import Reservations, all_reservations, with_min_kv
from pxd.cluster.plans import (
    MAX_SLOWDOWN,
    GroupingPlan,
    ModelPlan,
    PipelinePlan,
    RankPlan,
    StagePlan,
    pipeline_id,
    spare_stages,
)
from pxd.control.inputs import beside
from pxd.engine.blocks import whole_blocks
from pxd.planning.auto.problem import Problem
from pxd.planning.capacity import StageSizes
from pxd.planning.context import free_context, holds_model, longest, target_context, with_context
from pxd.planning.grouping.goal import GroupingGoal
from pxd.planning.grouping.requested import choose_groups
from pxd.planning.model import node_and_device
from pxd.planning.planner import allocate_stage
from pxd.planning.replan import decide, is_served, with_kept_context
from pxd.planning.result import Basis, ClusterPlan
from pxd.planning.shortage import with_vision_saving

MAX_CACHED_PLANS = 128
NOTICEABLE_RATIO = 1.3
"""Estimates of speed that differ by less count as equal."""


class PlanRequest(msgspec.Struct, frozen=True):
    """A model to plan. `basis` holds the planner's inputs as if it had all nodes to itself.

    `before` is the same variant in the plan in force.
    """

    model: ModelPlan
    basis: Basis
    before: ModelPlan | None = None
    grouping: GroupingGoal | None = None
    """None unless a node has `--tp`."""


def plan_beside(requests: Sequence[PlanRequest], reserved: Reservations) -> list[ModelPlan]:
    """Make one plan for each request, without using the memory in `reserved`.

    The stages of all these models, together with `reserved`, never take more memory than a node
    offers. A single model with all memory is planned as in `pxd.planning.replan.decide`.
    """
    secured: list[ModelPlan | None] = [None] * len(requests)
    if len(requests) > 1:
        requests = _with_common_context(requests, reserved)
        secured = _secured(requests, reserved)
    # A model that lacks an absent node keeps its stages loaded, unless other models need the memory
    # for their first pipeline.
    loaded = [request.before for request, kept in zip(requests, secured, strict=True) if not kept]
    waiting = all_reservations(filter(None, loaded))
    made: list[ModelPlan] = []
    for index, request in enumerate(requests):
        taken = (
            reserved + all_reservations(made) + all_reservations(filter(None, secured[index + 1 :]))
        )
        plan = None
        if waiting and request.basis.previous and secured[index] is not None:
            plan = _planned(request, taken + waiting, secured[index])
        if plan is None or not plan.pipelines:
            plan = _planned(request, taken, secured[index])
        others = tuple(other.model.name for other in requests if other is not request)
        if plan.cause and taken and others and _fits_alone(request):
            cause = msgspec.structs.replace(plan.cause, code="crowded", models=others[:MAX_NAMED])
            plan = msgspec.structs.replace(plan, cause=cause)
        made.append(plan)
    return made


def plan_shortest(requests: Sequence[PlanRequest]) -> list[ModelPlan]:
    """One pipeline for each model that fits, with the shortest context that it may have."""
    shortest = [_aiming_at(request, 0) for request in requests]
    return [*filter(None, _reserve(shortest, Reservations(), first_only=True))]


def longest_context(request: PlanRequest, taken: Reservations) -> int:
    """The tokens that a model can have beside `taken`, in its present pipelines or in a new one; 0
    if it does not fit."""
    contexts, high = [0], request.basis.inputs.settings.max_kv_tokens
    if (kept := kept_pipelines(request, taken)) and kept.basis:
        inputs = kept.basis.inputs
        contexts += [free_context(inputs, line.placement, high) for line in kept.pipelines]
    if not (kept and request.grouping):
        inputs = with_context(beside(request.basis.inputs, taken))
        contexts.append(inputs.settings.min_kv_tokens * holds_model(inputs))
    return max(contexts)


def with_min_context(request: PlanRequest, tokens: int) -> PlanRequest:
    """The same model, which does not fit with less than so many tokens of context."""
    settings = request.basis.inputs.settings
    low = max(settings.min_kv_tokens, min(whole_blocks(tokens), settings.max_kv_tokens))
    return _with_settings(request, min_kv_tokens=low)


def _fits_alone(request: PlanRequest) -> bool:
    return holds_model(request.basis.inputs)


def _with_common_context(
    requests: Sequence[PlanRequest], reserved: Reservations
) -> list[PlanRequest]:
    """Limit the contexts to the longest for which all models fit into the sum of all memory. Those
    that do not fit with any are left out of the sum."""
    offers = {o.id: o for each in requests for o in each.basis.inputs.offers if not o.fallback}
    memory = sum(max(0, o.memory - o.reserved - reserved[o.id]) for o in offers.values())
    fitting: list[PlanRequest] = []
    for request in requests:
        if sum(_min_bytes(each, 0) for each in (*fitting, request)) <= memory:
            fitting.append(request)
    if len(fitting) <= 1:
        return list(requests)
    high = max(request.basis.inputs.settings.max_kv_tokens for request in requests)
    level = longest(0, high, lambda n: sum(_min_bytes(each, n) for each in fitting) <= memory)
    return [_aiming_at(each, level) for each in requests]


def _min_bytes(request: PlanRequest, tokens: int) -> int:
    """The memory of a model on one node, with a context of `tokens` as far as it may have that."""
    inputs = _aiming_at(request, tokens).basis.inputs
    model, settings = inputs.model, inputs.settings
    weights = (model.total_bytes * offer.expansion + offer.overhead for offer in inputs.offers)
    kv = StageSizes(model, settings.max_kv_tokens).min_kv(0, model.layers)
    return math.ceil(min(weights, default=0)) + model.vision_bytes + settings.working_bytes + kv


def _aiming_at(request: PlanRequest, tokens: int) -> PlanRequest:
    settings = request.basis.inputs.settings
    high = max(settings.min_kv_tokens, min(settings.max_kv_tokens, tokens))
    return _with_settings(request, max_kv_tokens=high)


def _with_settings(request: PlanRequest, **changes: int) -> PlanRequest:
    replace, basis = msgspec.structs.replace, request.basis
    inputs = replace(basis.inputs, settings=replace(basis.inputs.settings, **changes))
    return replace(request, basis=replace(basis, inputs=inputs))


def _secured(requests: Sequence[PlanRequest], reserved: Reservations) -> list[ModelPlan | None]:
    """Reserve memory for all existing pipelines, and for one pipeline of each model without any.

    If these do not get their contexts, reserve it for one pipeline per model. If some then get
    none, reserve it for the shortest contexts.
    """
    found = _reserve(requests, reserved, first_only=False)
    if all(
        plan is not None and (request.basis.previous or _has_context(plan, request))
        for request, plan in zip(requests, found, strict=True)
    ):
        return found
    found = _reserve(requests, reserved, first_only=True)
    if None not in found:
        return found
    shortest = _reserve([_aiming_at(each, 0) for each in requests], reserved, first_only=True)
    return shortest if shortest.count(None) < found.count(None) else found


def _reserve(
    requests: Sequence[PlanRequest], reserved: Reservations, *, first_only: bool
) -> list[ModelPlan | None]:
    found: list[ModelPlan | None] = [None] * len(requests)
    # All get the context that they must have, before any keeps more.
    for aims in ([_aiming_at(request, 0) for request in requests], requests):
        for index, request in enumerate(aims):
            others = all_reservations(filter(None, (*found[:index], *found[index + 1 :])))
            kept = kept_pipelines(request, reserved + others)
            found[index] = _with_first(kept) if kept and first_only else kept
    for index, request in enumerate(requests):
        if found[index] is None:
            plan = _planned(request, reserved + all_reservations(filter(None, found)))
            found[index] = _with_first(plan) if plan.pipelines else None
    return found


def _has_context(plan: ModelPlan, request: PlanRequest) -> bool:
    assert plan.basis is not None, "plans are made from a basis"
    return plan.basis.inputs.settings.min_kv_tokens >= target_context(request.basis.inputs.settings)


def _with_first(plan: ModelPlan) -> ModelPlan:
    return msgspec.structs.replace(plan, pipelines=plan.pipelines[:1], spares=())


def kept_pipelines(request: PlanRequest, reserved: Reservations) -> ModelPlan | None:
    """The model with its existing pipelines that can stay as they are; None without any."""
    lines = request.before.all_pipelines if request.before else ()
    there = [line for line in lines if line.placement in request.basis.previous]
    if not there:
        return None
    inputs = beside(request.basis.inputs, reserved)
    goal = request.grouping and msgspec.structs.replace(request.grouping, waits="loading")
    basis, _ = _settled(
        msgspec.structs.replace(request.basis, inputs=inputs, rebalance=False), goal
    )
    problem = Problem(basis.inputs)
    stay = tuple(line for line in there if is_served(problem, line.placement))
    plan = msgspec.structs.replace(request.model, basis=basis, pipelines=stay)
    return with_min_kv(plan, request.basis.inputs.settings.min_kv_tokens) if stay else None


def _planned(
    request: PlanRequest, taken: Reservations, secured: ModelPlan | None = None
) -> ModelPlan:
    """Plan a model beside the reservations of others. `secured` holds the pipelines reserved for
    it."""
    return _planned_once(request, frozenset(taken.items()), secured)


@lru_cache(maxsize=MAX_CACHED_PLANS)
def _planned_once(
    request: PlanRequest, reserved: frozenset[tuple[str, int]], secured: ModelPlan | None
) -> ModelPlan:
    """Most calls of `reconcile` ask what the last one did."""
    taken = Reservations(dict(reserved))
    previous = request.basis.previous
    if secured is not None:
        previous = tuple(
            dict.fromkeys((*(line.placement for line in secured.pipelines), *previous))
        )
    inputs = beside(request.basis.inputs, taken)
    basis, grouping = _settled(
        msgspec.structs.replace(request.basis, inputs=inputs, previous=previous), request.grouping
    )
    made = decide(basis)
    plan = msgspec.structs.replace(request.model, basis=basis, grouping=grouping)
    if made.shortage is not None:
        shortage = with_vision_saving(made.shortage, basis.inputs, plan.spec.cost)
        cause = Cause("no-memory", shortage=shortage, detail=plan.spec.why_unsplit)
        return msgspec.structs.replace(plan, state="waiting", cause=cause)
    return _with_pipelines(plan, made, request.before)


@lru_cache(maxsize=MAX_CACHED_PLANS)
def _settled(basis: Basis, goal: GroupingGoal | None) -> tuple[Basis, GroupingPlan | None]:
    """Decide on the context and the groups."""
    if goal is None:
        return with_kept_context(basis), None
    choice = choose_groups(basis, goal)
    return choice.basis, GroupingPlan(goal.failures, choice.why_no_group)


def _with_pipelines(plan: ModelPlan, made: ClusterPlan, before: ModelPlan | None) -> ModelPlan:
    """Convert the planner's pipelines to stages that nodes can follow, with the KV that they
    reserve.

    Moving experts from the host means loading a stage again, so they stay until a rebalance.
    """
    assert plan.basis is not None, "plans are made from a basis"
    problem = Problem(plan.basis.inputs)
    stays = not plan.basis.rebalance
    lines = (*before.all_pipelines, *spare_stages(before)) if before and stays else ()
    on_host = {(s.offer, s.start, s.end): s.host_layers for line in lines for s in line.stages}

    def staged(node: str, start: int, end: int) -> StagePlan:
        needs = allocate_stage(problem, node, start, end)
        if group := problem.groups.get(node):
            first, *others = (
                RankPlan(*node_and_device(offer), share, own.kv_bytes)
                for (offer, share), own in zip(group.ranks, needs.ranks, strict=True)
            )
            return msgspec.structs.replace(
                StagePlan.on(first.offer, start, end, first.kv_bytes),
                share=first.share,
                other_ranks=tuple(others),
                collective=group.collective,
            )
        limit = problem.sizes.max_host_layers(problem.budgets[node], start, end)
        host_layers = max(needs.host_layers, min(on_host.get((node, start, end), 0), limit))
        stage = StagePlan.on(node, start, end, needs.kv_bytes)
        return msgspec.structs.replace(stage, host_layers=host_layers)

    pipelines = []
    slowdowns = {line.id: line.slowdown for line in before.pipelines} if before else {}
    shortest = min(estimate.session_s for estimate in made.estimates)
    for allocation, estimate in zip(made.pipelines, made.estimates, strict=True):
        stages = tuple(staged(*link) for link in allocation.placement)
        id = pipeline_id(plan.name, plan.variant_id, stages)
        slowdown = _steady(min(estimate.session_s / shortest, MAX_SLOWDOWN), slowdowns.get(id, 1.0))
        pipelines.append(PipelinePlan(id, stages, slowdown))
    spares = tuple(staged(s.node, s.start, s.end) for s in made.spares if s.start < s.end)
    return msgspec.structs.replace(plan, pipelines=tuple(pipelines), spares=spares)


def _steady(slowdown: float, published: float) -> float:
    """Keep a published slowdown through the noise of measurements, as each change is a new plan."""
    if max(slowdown / published, published / slowdown) < NOTICEABLE_RATIO:
        return published
    return round(slowdown, 1) if slowdown >= NOTICEABLE_RATIO else 1.0
