"""Decides how many replicas a model should have, and whether it may be planned from scratch.

A busy pipeline is moved only if the user asks for it, if it is degraded, or if it has had to do
without a much faster device (rules 6, 9 and 10 of README.md). Idle ones move for a clear gain: see
`pxd.planning.replan`.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pxd.cluster.causes import Cause
from pxd.cluster.partial_copies import copies_of
from pxd.cluster.pipeline_status import head_report, pipeline_status
from pxd.cluster.plan_memory import bytes_reserved_by_models, planned_context
from pxd.cluster.plans import ModelPlan, Service
from pxd.cluster.records import StageReport
from pxd.control.baselines import degraded_session_s, session_seconds
from pxd.control.inputs import (
    find_surviving_stages,
    offers_key,
    placements_to_keep,
    schedulable_nodes,
    uses_missing_device,
)
from pxd.control.several_models import PlanRequest, plan_models, with_min_context
from pxd.control.snapshot import FullReplan, ReconcilerState, Snapshot
from pxd.control.timers import Timers
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.result import MAX_STORED_RANGES, PlanInputs, ReplanInputs, Spare
from pxd.wire import MAX_REPLICAS

IDLE_S = 30.0
"""How long a model must have had no request to be moved. An agent pauses to run a tool, and would
lose its prefix cache."""
AWAY_S = 30.0
"""How long a node may be away before a plan from scratch leaves it out."""
BACK_S = 60.0
"""How long a machine or memory must be back before a degraded model moves there unasked."""
RETURN_GAIN = 2.0
IDLE_RETURN_GAIN = 1.3
"""How many times faster a session must get for a busy or an idle model to return to a device."""
BETWEEN_REQUESTS_S = 120.0
"""How long a model waits for a pause between its requests, to use memory that has become free."""
CROWDED_S = 5.0
"""How long a model's pipelines must be crowded for it to get another one."""
CROWDED_REQUESTS = 4
"""So many requests on each pipeline slow each other markedly on any device."""
CROWDED_SLOWDOWN = 1.5
"""Fewer requests also crowd a pipeline if they slow its tokens down by this factor."""


class _ReplicaTarget(NamedTuple):
    num_pipelines: int | None
    """None asks for as many as fit."""
    requests_per_pipeline: int = 0
    """Set only if this load is the reason for adding a pipeline."""


def build_replan_inputs(
    wanted: ModelPlan,
    inputs: PlanInputs,
    current: ModelPlan | None,
    snapshot: Snapshot,
    state: ReconcilerState,
    timers: Timers,
) -> ReplanInputs:
    """Return the planner's starting point. `current` is the same variant in the plan in force.

    Updates `state.full_replans` and runs `timers`.
    """
    name = wanted.name
    is_pinned = wanted.name in snapshot.choice.names
    target = _choose_num_replicas(wanted, current, snapshot, timers)
    on_disk = _machines_with_files(wanted, current, snapshot)
    is_loaded = current is not None and bool(current.pipelines or current.spares)
    stored = () if is_loaded else _stored_layers(wanted, snapshot)
    if current is None:
        _note_full_replan(name, inputs, snapshot, state)
        # A model returns to the nodes where it last ran, since they have its files and its KV.
        previous = () if is_pinned else state.placements.get(name, ())
        baseline = snapshot.baselines.get(name) if is_pinned else None
        basis = ReplanInputs(
            inputs=inputs,
            previous=(baseline.placement,) if baseline else previous,
            max_pipelines=target.num_pipelines,
            on_disk=on_disk,
            stored=stored,
        )
        if baseline is None or len(baseline.machines) <= 1:
            return replace(basis, rebalance=True)
        # Machines that have just booted answer their first pings late. So a split resumes now, and
        # is optimized later.
        state.full_replans[name] = replace(
            state.full_replans[name], offers_key=frozenset(), lost=basis.previous
        )
        return basis
    basis = ReplanInputs(
        inputs=inputs,
        previous=placements_to_keep(current),
        spares=tuple(Spare(stage.device_id, stage.start, stage.end) for stage in current.spares),
        loaded=find_surviving_stages(inputs, current, snapshot.members),
        max_pipelines=target.num_pipelines,
        load=target.requests_per_pipeline,
        on_disk=on_disk,
        stored=stored,
    )
    options_changed = wanted.options != current.options
    if _check_full_replan_due(
        basis, current, snapshot, state, timers, options_changed=options_changed
    ):
        _note_full_replan(name, inputs, snapshot, state)
        return replace(basis, rebalance=True)
    return basis


def is_loading(model: ModelPlan, snapshot: Snapshot) -> bool:
    return any(
        pipeline_status(pipeline, snapshot.members).is_starting for pipeline in model.pipelines
    )


def is_idle(name: str, snapshot: Snapshot, timers: Timers) -> bool:
    use = snapshot.usage_of(name)
    return not use.is_busy and timers.is_past(use.used_at + IDLE_S)


def _choose_num_replicas(
    wanted: ModelPlan, current: ModelPlan | None, snapshot: Snapshot, timers: Timers
) -> _ReplicaTarget:
    """Follow `--replicas`, or else autoscale: one more while crowded, and back to one when idle."""
    if wanted.options.replicas == MAX_REPLICAS:  # `--replicas all`
        return _ReplicaTarget(None)
    if wanted.options.replicas:
        return _ReplicaTarget(wanted.options.replicas)
    if current is None or not current.pipelines or is_idle(current.name, snapshot, timers):
        return _ReplicaTarget(1)
    num_pipelines = len(current.pipelines)
    load = _crowding_load(current, snapshot)
    if load and timers.has_lasted(("crowded", current.name, num_pipelines), CROWDED_S):
        return _ReplicaTarget(num_pipelines + 1, requests_per_pipeline=load)
    return _ReplicaTarget(num_pipelines)


def _crowding_load(model: ModelPlan, snapshot: Snapshot) -> int:
    """The mean requests per pipeline if they queue or slow each other markedly, else 0."""
    members = snapshot.members
    heads = [head for pipeline in model.pipelines if (head := head_report(pipeline, members))]
    if not snapshot.usage_of(model.name).running or len(heads) < len(model.pipelines):
        return 0
    if any(head.testing for head in heads):
        return 0  # The requests of a self-test are no real load.
    loads = [
        dict(members[pipeline.head].record.loads).get(pipeline.stages[0].device, 0)
        for pipeline in model.pipelines
    ]
    mean = sum(loads) // len(loads)
    if mean >= CROWDED_REQUESTS or all(map(_is_crowded, heads, loads)):
        return max(mean, 2)  # A record may show a queue before it shows the load.
    return 0


def _is_crowded(head: StageReport, requests: int) -> bool:
    """Whether requests queue on a pipeline, or so many would slow its tokens down markedly."""
    if head.queued:
        return True
    if not head.token_s or head.concurrent_requests < 2:
        return False  # The effect of concurrency has not been measured yet.
    # The measured share by which each further request lengthens the time per token.
    per_request = (head.concurrent_token_s / head.token_s - 1) / (head.concurrent_requests - 1)
    return requests > 1 and 1 + per_request * (requests - 1) >= CROWDED_SLOWDOWN


def _stored_layers(wanted: ModelPlan, snapshot: Snapshot) -> tuple[Spare, ...]:
    copies = copies_of(wanted.spec.revision, schedulable_nodes(snapshot.members))
    return tuple(
        Spare(node, start, end)
        for node, copy in copies.items()
        for start, end in copy.layer_ranges
        if start < end <= wanted.spec.cost.layers
    )[:MAX_STORED_RANGES]


def _machines_with_files(
    wanted: ModelPlan, current: ModelPlan | None, snapshot: Snapshot
) -> tuple[str, ...]:
    machines = {
        node
        for node, member in snapshot.members.items()
        for stored in member.record.models
        if stored.is_whole and (stored.name, stored.revision) == (wanted.name, wanted.spec.revision)
    }
    if current is not None:
        machines |= {standby.node for standby in current.standby}
    return tuple(sorted(machines & snapshot.members.keys()))


def _check_full_replan_due(
    basis: ReplanInputs,
    current: ModelPlan,
    snapshot: Snapshot,
    state: ReconcilerState,
    timers: Timers,
    *,
    options_changed: bool,
) -> bool:
    """Update the model's entry in `state.full_replans`, and return whether to plan from scratch."""
    name = current.name
    num_other_models = _count_other_models(name, snapshot)
    last_replan = _update_last_replan(basis.inputs, current, num_other_models, state)

    # This comes before any return, because a timer is reset unless it is polled in every call.
    device_ids = {offer.id for offer in basis.inputs.offers}
    is_device_away = any(offer.device_id not in device_ids for offer in last_replan.offers_key)
    may_device_return = is_device_away and not timers.has_lasted(("away", name), AWAY_S)

    if uses_missing_device(basis.inputs, basis.previous):
        # Repair quickly now, and optimize later.
        state.full_replans[name] = replace(last_replan, lost=last_replan.lost or basis.previous)
        return False
    if options_changed:
        return True
    if _should_speed_up(basis, current, last_replan, snapshot, timers):
        return True
    if is_loading(current, snapshot) or may_device_return:
        return False
    # While a lost node is away, the other stages are spares. Waiting requests resume on them.
    has_stages = current.pipelines or current.spares
    if has_stages and not is_idle(name, snapshot, timers):
        return False
    if last_replan.lost and not current.pipelines:
        return False

    has_extra_replicas = not current.options.replicas and len(current.pipelines) > 1
    was_repaired = not set(last_replan.lost).issubset(basis.previous)
    nodes_changed = was_repaired or offers_key(basis.inputs) != last_replan.offers_key
    is_other_waiting = any(use.waiting for other, use in snapshot.uses.items() if other != name)
    was_memory_freed = num_other_models < last_replan.max_other_models and not is_other_waiting
    lacks_context = planned_context(current) < min(AGENT_CONTEXT, current.max_context)
    lacks_images = current.why_no_images == Cause("vision-no-memory")
    may_grow = (lacks_context or lacks_images) and _has_gained_memory(basis.inputs, last_replan)
    return has_extra_replicas or nodes_changed or was_memory_freed or may_grow


def is_return_due(
    variants: Sequence[PlanRequest], service: Service, snapshot: Snapshot, timers: Timers
) -> bool:
    """Whether a degraded model can have its earlier `service` again, and should move now.

    `variants` has the one with the vision encoder first.
    """
    request = variants[0] if service.has_images else variants[-1]
    name = request.model.name
    current = snapshot.model(name)
    if not (current and current.pipelines) or (service.has_images and request.model.why_no_images):
        return False
    session_s = _estimate_fresh_session_s(
        request.model, request.basis, service.context, snapshot, is_repair=True
    )
    if session_s >= degraded_session_s(service):
        return False
    is_needed = any(
        prompt.tokens > planned_context(current) or (prompt.has_images and current.why_no_images)
        for prompt in snapshot.usage_of(name).waiting_prompts
    )
    return timers.has_lasted(("back", name), BACK_S) or is_needed


def _should_speed_up(
    basis: ReplanInputs,
    current: ModelPlan,
    last_replan: FullReplan,
    snapshot: Snapshot,
    timers: Timers,
) -> bool:
    """Whether a machine or memory is back, without which the model is much slower."""
    name = current.name
    baseline = snapshot.baselines.get(name)
    is_degraded = baseline is not None and "speed" in baseline.lacks
    if not is_degraded and not _has_gained_memory(basis.inputs, last_replan):
        return False
    min_gain = IDLE_RETURN_GAIN if is_idle(name, snapshot, timers) else RETURN_GAIN
    if _estimate_gain(basis, current, snapshot) < min_gain:
        return False
    if is_degraded or not snapshot.usage_of(name).running:
        return True
    return timers.has_lasted(("return", name), BETWEEN_REQUESTS_S)


def _has_gained_memory(inputs: PlanInputs, since: FullReplan) -> bool:
    return any(offer.memory > since.memory.get(offer.id, offer.memory) for offer in inputs.offers)


def _estimate_gain(basis: ReplanInputs, current: ModelPlan, snapshot: Snapshot) -> float:
    """How many times faster a plan from scratch is, if all other models stay as they are."""
    if not current.pipelines:
        return 0.0
    current_s = min(session_seconds(current, pipeline) for pipeline in current.pipelines)
    baseline = snapshot.baselines.get(current.name)
    if baseline and baseline.host_layers and baseline.pipeline == current.pipelines[0].id:
        # Its experts are still in RAM, though the plan's offers may have room for them by now.
        current_s = baseline.session_s
    if current_s == math.inf:
        return 0.0
    context = min(snapshot.served_context(current.name), planned_context(current))
    return current_s / _estimate_fresh_session_s(current, basis, context, snapshot)


def _estimate_fresh_session_s(
    model: ModelPlan,
    basis: ReplanInputs,
    context: int,
    snapshot: Snapshot,
    *,
    is_repair: bool = False,
) -> float:
    """Estimate a session after a plan from scratch with at least this `context`, if all other
    models stay as they are; infinite if there is no such plan."""
    others = (other for other in snapshot.models if other.name != model.name)
    request = PlanRequest(
        replace(model, pipelines=(), retiring=(), spares=()),
        ReplanInputs(inputs=basis.inputs, max_pipelines=1, on_disk=basis.on_disk),
    )
    [fresh] = plan_models([with_min_context(request, context)], bytes_reserved_by_models(others))
    if not fresh.pipelines:
        return math.inf
    return session_seconds(fresh, fresh.pipelines[0], is_repair=is_repair)


def _update_last_replan(
    inputs: PlanInputs, current: ModelPlan, num_other_models: int, state: ReconcilerState
) -> FullReplan:
    """Return the record of the model's last plan from scratch, with what has changed since."""
    last_replan = state.full_replans.get(current.name)
    if last_replan is None:
        # A new leader learns from its predecessor's plan which devices were tried.
        tried = replace(inputs, offers=current.offers)
        last_replan = FullReplan(offers_key(tried), _memory_by_device(tried), num_other_models)
    elif num_other_models > last_replan.max_other_models:
        last_replan = replace(last_replan, max_other_models=num_other_models)
    memory = dict(last_replan.memory)
    for offer in inputs.offers:
        memory[offer.id] = min(offer.memory, memory.get(offer.id, offer.memory))
    last_replan = replace(last_replan, memory=memory)
    state.full_replans[current.name] = last_replan
    return last_replan


def _note_full_replan(
    name: str, inputs: PlanInputs, snapshot: Snapshot, state: ReconcilerState
) -> None:
    num_other_models = _count_other_models(name, snapshot)
    state.full_replans[name] = FullReplan(
        offers_key(inputs), _memory_by_device(inputs), num_other_models
    )


def _memory_by_device(inputs: PlanInputs) -> dict[str, int]:
    return {offer.id: offer.memory for offer in inputs.offers}


def _count_other_models(name: str, snapshot: Snapshot) -> int:
    """How many other models have stages on any node."""
    loaded = {model.name for model in snapshot.models if model.all_pipelines or model.spares}
    return len(loaded - {name})
