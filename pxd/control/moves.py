"""Says how much of a model's plan may change, in the form of the planner's `ReplanInputs`.

Nothing moves unasked while it works (rule 6 of README.md). This module decides how many pipelines a
model should have, and whether it may be planned from scratch (`ReplanInputs.rebalance`). Pipelines
that have lost a node are always repaired, and the others move only for a clear gain: see
`pxd.planning.replan`.

A pipeline's head is its first stage, which schedules its requests.
"""

from msgspec.structs import replace

from pxd.cluster.pipeline_status import head_report, pipeline_status
from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import StageReport
from pxd.control.inputs import (
    find_surviving_stages,
    offers_key,
    placements_to_keep,
    uses_missing_device,
)
from pxd.control.snapshot import FullReplan, ReconcilerState, Snapshot
from pxd.control.timers import Timers
from pxd.planning.result import PlanInputs, ReplanInputs, Spare
from pxd.wire import MAX_REPLICAS

IDLE_S = 30.0
"""How long a model must have had no request to be moved. An agent pauses to run a tool, and would
lose its prefix cache."""
AWAY_S = 30.0
"""How long a node may be away before a plan from scratch leaves it out."""
CROWDED_S = 5.0
"""How long a model's pipelines must be crowded for it to get another one."""
CROWDED_REQUESTS = 4
"""So many requests on each pipeline slow each other markedly on any device."""
CROWDED_SLOWDOWN = 1.5
"""Fewer requests also crowd a pipeline if they slow its tokens down by this factor."""


def build_replan_inputs(
    wanted: ModelPlan,
    inputs: PlanInputs,
    current: ModelPlan | None,
    snapshot: Snapshot,
    memory: ReconcilerState,
    timers: Timers,
) -> ReplanInputs:
    """Return the planner's starting point. `current` is the same variant in the plan in force.

    Updates `memory.full_replans` and runs `timers`.
    """
    name = wanted.name
    is_pinned = wanted.name in snapshot.choice.names
    limit, load = _wanted_pipelines(wanted, current, snapshot, timers)
    on_disk = _machines_with_files(wanted, current, snapshot)
    if current is None:
        _note_full_replan(name, inputs, snapshot, memory)
        previous = () if is_pinned else memory.placements.get(name, ())
        return ReplanInputs(
            inputs=inputs, previous=previous, rebalance=True, max_pipelines=limit, on_disk=on_disk
        )
    basis = ReplanInputs(
        inputs=inputs,
        previous=placements_to_keep(current),
        spares=tuple(Spare(stage.device_id, stage.start, stage.end) for stage in current.spares),
        loaded=find_surviving_stages(inputs, current, snapshot.members),
        max_pipelines=limit,
        load=load,
        on_disk=on_disk,
    )
    is_asked = wanted.options != current.options
    return _with_full_replan(basis, current, snapshot, memory, timers, is_asked=is_asked)


def is_loading(model: ModelPlan, snapshot: Snapshot) -> bool:
    return any(pipeline_status(line, snapshot.members).is_starting for line in model.pipelines)


def is_idle(name: str, snapshot: Snapshot, timers: Timers) -> bool:
    use = snapshot.usage_of(name)
    return not use.is_busy and timers.is_past(use.used_at + IDLE_S)


def _wanted_pipelines(
    wanted: ModelPlan, current: ModelPlan | None, snapshot: Snapshot, timers: Timers
) -> tuple[int | None, int]:
    """Return how many pipelines are wanted (None for all that fit), and the load.

    The load is the number of requests per pipeline if they call for another pipeline, else 0.

    Without `--replicas`, a model gets one more pipeline while those that it has are crowded. Once
    it is idle, it keeps one.
    """
    if replicas := wanted.options.replicas:
        return (None if replicas == MAX_REPLICAS else replicas), 0
    if current is None or not current.pipelines or is_idle(current.name, snapshot, timers):
        return 1, 0
    count = len(current.pipelines)
    load = _crowding_load(current, snapshot)
    if load and timers.has_lasted(("crowded", current.name, count), CROWDED_S):
        return count + 1, load
    return count, 0


def _crowding_load(model: ModelPlan, snapshot: Snapshot) -> int:
    """The mean requests per pipeline if they queue or slow each other markedly, else 0."""
    members = snapshot.members
    heads = [head for line in model.pipelines if (head := head_report(line, members))]
    if not snapshot.usage_of(model.name).running or len(heads) < len(model.pipelines):
        return 0
    if any(head.testing for head in heads):
        return 0
    loads = [
        dict(members[line.head].record.loads).get(line.stages[0].device, 0)
        for line in model.pipelines
    ]
    mean = sum(loads) // len(loads)
    if mean >= CROWDED_REQUESTS or all(map(_is_crowded, heads, loads)):
        return max(mean, 2)  # A record may show a queue before it shows the load.
    return 0


def _is_crowded(head: StageReport, requests: int) -> bool:
    """Whether requests queue on a pipeline, or so many would slow its tokens down markedly."""
    if head.queued or not head.token_s or head.concurrent_requests < 2:
        return head.queued
    # The measured share by which each further request lengthens the time per token.
    per_request = (head.concurrent_token_s / head.token_s - 1) / (head.concurrent_requests - 1)
    return requests > 1 and 1 + per_request * (requests - 1) >= CROWDED_SLOWDOWN


def _machines_with_files(
    wanted: ModelPlan, current: ModelPlan | None, snapshot: Snapshot
) -> tuple[str, ...]:
    machines = {
        node
        for node, member in snapshot.members.items()
        for held in member.record.models
        if held.is_complete
        and (held.name, held.fingerprint) == (wanted.name, wanted.spec.files_digest)
    }
    if current is not None:
        machines |= {standby.node for standby in current.standby}
    return tuple(sorted(machines & snapshot.members.keys()))


def _with_full_replan(
    basis: ReplanInputs,
    current: ModelPlan,
    snapshot: Snapshot,
    memory: ReconcilerState,
    timers: Timers,
    *,
    is_asked: bool,
) -> ReplanInputs:
    """Return `basis`, with `rebalance` set if the model is due to be planned from scratch.

    That happens once for each set of nodes and speeds, when another model has left and none takes
    its place, when extra pipelines end, and when the options have changed (`is_asked`). A new
    leader learns from its predecessor's plan which nodes were tried.
    """
    name = current.name
    inputs = basis.inputs
    key = offers_key(inputs)
    num_others = _count_other_models(name, snapshot)
    last = memory.full_replans.get(name)
    if last is None:
        tried = offers_key(current.basis.inputs) if current.basis else frozenset()
        last = FullReplan(tried, num_others)
    last = memory.full_replans[name] = replace(
        last, max_other_models=max(last.max_other_models, num_others)
    )
    offer_ids = {offer.id for offer in inputs.offers}
    is_device_away = any(offer not in offer_ids for offer, *_ in last.offers_key)
    may_return = is_device_away and not timers.has_lasted(("away", name), AWAY_S)
    # Repair first. `was_mended` makes a plan from scratch follow later.
    if uses_missing_device(inputs, basis.previous):
        memory.full_replans[name] = replace(last, was_repaired=True)
        return basis
    if not is_asked:
        # Stages that load would be dropped for others that are not loaded either.
        if is_loading(current, snapshot) or may_return:
            return basis
        if current.pipelines and not is_idle(name, snapshot, timers):
            return basis
    other_model_waits = any(use.waiting for other, use in snapshot.uses.items() if other != name)
    load_has_ended = not current.options.replicas and len(current.pipelines) > 1
    nodes_changed = last.was_repaired or key != last.offers_key
    memory_was_freed = num_others < last.max_other_models and not other_model_waits
    if is_asked or load_has_ended or nodes_changed or memory_was_freed:
        _note_full_replan(name, inputs, snapshot, memory)
        return replace(basis, rebalance=True)
    return basis


def _note_full_replan(
    name: str, inputs: PlanInputs, snapshot: Snapshot, memory: ReconcilerState
) -> None:
    memory.full_replans[name] = FullReplan(offers_key(inputs), _count_other_models(name, snapshot))


def _count_other_models(name: str, snapshot: Snapshot) -> int:
    """How many other models have stages on any node."""
    loaded = {model.name for model in snapshot.models if model.all_pipelines or model.spares}
    return len(loaded - {name})
