"""Plans several models on the same nodes.

Each model is planned in turn with the memory that the others leave. Every model gets its first
pipeline before any gets a second one or a spare. Existing first pipelines stay. If memory is short,
all aim at the same context, unless people asked for one.
"""

import math
from collections.abc import Mapping, Sequence

import msgspec

from pxd.cluster.plan_memory import Claims, all_claims
from pxd.cluster.plans import (
    GroupingPlan,
    ModelPlan,
    PipelinePlan,
    RankPlan,
    StagePlan,
    pipeline_id,
    spare_stages,
)
from pxd.control.inputs import beside
from pxd.planning.auto.problem import Problem
from pxd.planning.capacity import StageSizes
from pxd.planning.context import longest
from pxd.planning.fallbacks import holds_model, with_fallbacks, with_possible_layers
from pxd.planning.fixed_layers import explain_left_out
from pxd.planning.grouping.choose import choose_groups
from pxd.planning.grouping.goal import WAITING, GroupingGoal
from pxd.planning.grouping.prompts import long_prompt_slowdown
from pxd.planning.model import node_and_device
from pxd.planning.planner import allocate_stage
from pxd.planning.replan import decide, is_served, with_kept_context
from pxd.planning.result import Basis, ClusterPlan
from pxd.planning.shortage import advise_no_vision
from pxd.wire import MAX_REASON


class PlanRequest(msgspec.Struct, frozen=True):
    """A model to plan. `basis` holds the planner's inputs as if it had all nodes to itself.

    `before` is the model in the plan in force. `hint` tells people more about a shortage: why its
    layers cannot be split freely, or which nodes are left out.
    """

    model: ModelPlan
    basis: Basis
    before: ModelPlan | None = None
    hint: str = ""
    names: Mapping[str, str] = {}
    """Of the nodes, by id."""
    without_vision: "PlanRequest | None" = None
    """The same without the vision encoder, while `choose_vision.py` has yet to decide."""
    grouping: GroupingGoal | None = None
    """None unless it prefers latency, or a node has `--tp`."""


def plan_beside(requests: Sequence[PlanRequest], reserved: Claims) -> list[ModelPlan]:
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
    waiting = all_claims(filter(None, loaded))
    made: list[ModelPlan] = []
    for index, request in enumerate(requests):
        taken = reserved + all_claims(made) + all_claims(filter(None, secured[index + 1 :]))
        if request.basis.previous and secured[index] is not None:
            taken += waiting
        plan = _planned(request, taken, secured[index])
        if plan.state == "waiting" and taken and _fits_alone(request):
            plan = _crowded_out(
                plan, [other.model.name for other in requests if other is not request]
            )
        made.append(plan)
    return made


def _fits_alone(request: PlanRequest) -> bool:
    return holds_model(with_fallbacks(with_possible_layers(request.basis.inputs)))


def _with_common_context(requests: Sequence[PlanRequest], reserved: Claims) -> list[PlanRequest]:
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
    replace, basis = msgspec.structs.replace, request.basis
    settings = basis.inputs.settings
    high = max(settings.min_kv_tokens, min(settings.max_kv_tokens, tokens))
    inputs = replace(basis.inputs, settings=replace(settings, max_kv_tokens=high))
    return replace(request, basis=replace(basis, inputs=inputs))


def _secured(requests: Sequence[PlanRequest], reserved: Claims) -> list[ModelPlan | None]:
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
    requests: Sequence[PlanRequest], reserved: Claims, *, first_only: bool
) -> list[ModelPlan | None]:
    found = [kept_pipelines(request, reserved) for request in requests]
    if first_only:
        found = [plan and _with_first(plan) for plan in found]
    for index, request in enumerate(requests):
        if found[index] is None:
            plan = _planned(request, reserved + all_claims(filter(None, found)))
            found[index] = _with_first(plan) if plan.pipelines else None
    return found


def _has_context(plan: ModelPlan, request: PlanRequest) -> bool:
    assert plan.basis is not None, "plans are made from a basis"
    return plan.basis.inputs.settings.min_kv_tokens >= request.basis.inputs.settings.max_kv_tokens


def _with_first(plan: ModelPlan) -> ModelPlan:
    return msgspec.structs.replace(plan, pipelines=plan.pipelines[:1], spares=())


def kept_pipelines(request: PlanRequest, reserved: Claims) -> ModelPlan | None:
    """The model with its existing pipelines that can stay as they are; None without any."""
    lines = request.before.all_pipelines if request.before else ()
    there = [line for line in lines if line.chain in request.basis.previous]
    if not there:
        return None
    inputs = beside(request.basis.inputs, reserved)
    goal = request.grouping and msgspec.structs.replace(request.grouping, waits=WAITING)
    basis, _ = _settled(
        msgspec.structs.replace(request.basis, inputs=inputs, rebalance=False), goal
    )
    problem = Problem(basis.inputs)
    stay = tuple(line for line in there if is_served(problem, line.chain))
    plan = msgspec.structs.replace(request.model, basis=basis, pipelines=stay)
    return plan if stay else None


def _planned(request: PlanRequest, taken: Claims, secured: ModelPlan | None = None) -> ModelPlan:
    """Plan a model beside the claims of others. `secured` holds the pipelines reserved for it."""
    previous = request.basis.previous
    if secured is not None:
        previous += tuple(p.chain for p in secured.pipelines if p.chain not in previous)
    inputs = beside(request.basis.inputs, taken)
    basis, grouping = _settled(
        msgspec.structs.replace(request.basis, inputs=inputs, previous=previous), request.grouping
    )
    made = decide(basis)
    if grouping is not None:
        slowdown = long_prompt_slowdown(basis.inputs, made, grouping.timings)
        grouping = msgspec.structs.replace(grouping, prompt_slowdown=slowdown)
    plan = msgspec.structs.replace(request.model, basis=basis, grouping=grouping)
    if made.shortage is not None:
        left_out = explain_left_out(basis.inputs, plan.name).items()
        unplaced = (f"{request.names.get(node, node)} {why}" for node, why in left_out)
        advice = (_fits_as_text(plan), *unplaced, request.hint)
        reason = "; ".join(filter(None, (made.shortage.reason, *advice)))
        return msgspec.structs.replace(
            plan, state="waiting", waits_for="memory", reason=reason[:2000]
        )
    return _with_pipelines(plan, made, request.before)


def _settled(basis: Basis, goal: GroupingGoal | None) -> tuple[Basis, GroupingPlan | None]:
    """Decide on the context and the groups."""
    if goal is None:
        return with_kept_context(basis), None
    choice = choose_groups(basis, goal)
    gain, why = round(min(choice.gain, 1e6), 2), choice.why_no_group[:MAX_REASON]
    return choice.basis, GroupingPlan(goal.timings, gain, choice.is_measured, why)


def _fits_as_text(plan: ModelPlan) -> str:
    """What `--no-vision` would do for a model that does not fit."""
    assert plan.basis is not None, "plans are made from a basis"
    return advise_no_vision(plan.basis.inputs, plan.other_cost) if plan.other_cost else ""


def _with_pipelines(plan: ModelPlan, made: ClusterPlan, before: ModelPlan | None) -> ModelPlan:
    """Convert the planner's pipelines to stages that nodes can follow, with the KV that they claim.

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
    for allocation in made.pipelines:
        stages = tuple(staged(*link) for link in allocation.chain)
        pipelines.append(PipelinePlan(pipeline_id(plan.name, plan.variant_id, stages), stages))
    spares = tuple(staged(s.node, s.start, s.end) for s in made.spares if s.start < s.end)
    return msgspec.structs.replace(plan, pipelines=tuple(pipelines), spares=spares)


def _crowded_out(plan: ModelPlan, others: Sequence[str]) -> ModelPlan:
    """Explain that the model would fit if the other models were not there."""
    named = ", ".join(others) or "models that are about to go"
    reason = (
        f"there is no room for it beside {named}: {plan.reason}. Start more nodes, or make room "
        f"with `pxd models stop NAME` or `pxd models use --only {plan.name}`"
    )
    return msgspec.structs.replace(plan, reason=reason[:2000])
