"""Rule 6: nothing moves unasked while it works. Says how much of a model's plan may change.

Whatever this allows, pipelines that have lost a node are mended, and the planner moves the others
only for a clear gain: see `pxd.planning.replan`.
"""

from msgspec.structs import replace

from pxd.cluster.pipeline_status import head_report, pipeline_status
from pxd.cluster.plans import ModelPlan
from pxd.control.inputs import lacks_device, offers_key, placements_before, surviving_stages
from pxd.control.snapshot import FullReplan, Memory, Snapshot
from pxd.control.timers import Timers
from pxd.planning.capacity import max_copies
from pxd.planning.result import Basis, PlanInputs, Spare

IDLE_S = 30.0
"""How long a model must have had no request to be moved. An agent pauses to run a tool, and would
lose its prefix cache."""
AWAY_S = 30.0
"""How long a node may be away before a plan from scratch leaves it out."""
SECOND_S, SECOND_AGAIN_S = 30.0, 600.0
"""When to look for a second pipeline if there is memory for two. The first try comes early, as
measurements right after a change may be far from normal. Later ones are rare, since they can take
seconds of computing."""
QUEUE_S = 5.0
"""How long requests must queue for a model on demand to get another pipeline."""


def basis_for(
    wanted: ModelPlan,
    inputs: PlanInputs,
    current: ModelPlan | None,
    snapshot: Snapshot,
    memory: Memory,
    timers: Timers,
) -> Basis:
    """What the planner starts from. `current` is the same variant in the plan in force."""
    name, is_pinned = wanted.name, wanted.name in snapshot.choice.names
    limit = None if is_pinned else _max_pipelines(current, snapshot, timers)
    if current is None:
        _note_full_replan(name, inputs, snapshot, memory, timers.now + SECOND_S)
        previous = () if is_pinned else memory.placements.get(name, ())
        return Basis(inputs=inputs, previous=previous, rebalance=True, max_pipelines=limit)
    basis = Basis(
        inputs=inputs,
        previous=placements_before(current),
        spares=tuple(Spare(stage.offer, stage.start, stage.end) for stage in current.spares),
        loaded=surviving_stages(inputs, current, snapshot.members),
        max_pipelines=limit,
    )
    is_asked = wanted.options != current.options
    return _with_full_replan(basis, current, snapshot, memory, timers, is_asked=is_asked)


def is_loading(model: ModelPlan, snapshot: Snapshot) -> bool:
    return any(pipeline_status(line, snapshot.members).is_starting for line in model.pipelines)


def is_idle(name: str, snapshot: Snapshot, timers: Timers) -> bool:
    use = snapshot.use(name)
    return not use.busy and timers.is_past(use.used_at + IDLE_S)


def _max_pipelines(current: ModelPlan | None, snapshot: Snapshot, timers: Timers) -> int:
    """A model on demand gets one more only while requests queue at all that it has. Once it is
    idle, it keeps one."""
    if current is None or not current.pipelines or is_idle(current.name, snapshot, timers):
        return 1
    members, lines = snapshot.members, current.pipelines
    heads = [head_report(line, members) for line in lines]
    queues = snapshot.use(current.name).running and all(head and head.queued for head in heads)
    return len(lines) + bool(queues and timers.has_lasted(("queue", current.name), QUEUE_S))


def _with_full_replan(
    basis: Basis,
    current: ModelPlan,
    snapshot: Snapshot,
    memory: Memory,
    timers: Timers,
    *,
    is_asked: bool,
) -> Basis:
    """Plan from scratch once for each set of nodes and speeds, when another model has left and
    none takes its place, and when that `is_asked` for by new options.

    A new leader takes over from its predecessor's plan what was tried.
    """
    name, inputs, now = current.name, basis.inputs, timers.now
    key, others = offers_key(inputs), _others(name, snapshot)
    last = memory.full_replans.get(name)
    if last is None:
        tried = offers_key(current.basis.inputs) if current.basis else frozenset()
        last = FullReplan(tried, others, now + SECOND_S)
    last = memory.full_replans[name] = replace(last, others=max(last.others, others))
    there = {offer.id for offer in inputs.offers}
    is_away = any(offer not in there for offer, *_ in last.key)
    may_return = is_away and not timers.has_lasted(("away", name), AWAY_S)
    if lacks_device(inputs, basis.previous):
        return basis
    if not is_asked:
        # Stages that load would be dropped for others that are not loaded either.
        loads = is_loading(current, snapshot)
        if loads or may_return or (current.pipelines and not is_idle(name, snapshot, timers)):
            return basis
    is_swap = any(use.waiting for other, use in snapshot.uses.items() if other != name)
    if is_asked or key != last.key or (others < last.others and not is_swap):
        _note_full_replan(name, inputs, snapshot, memory, now + SECOND_S)
        return replace(basis, rebalance=True)
    is_alone = len(current.pipelines) == 1 and basis.max_pipelines is None
    has_room = is_alone and max_copies(inputs.offers, inputs.model, inputs.settings) > 1
    if has_room and timers.is_past(last.again):
        _note_full_replan(name, inputs, snapshot, memory, now + SECOND_AGAIN_S)
        timers.is_past(now + SECOND_AGAIN_S)
        return replace(basis, second=True)
    return basis


def _note_full_replan(
    name: str, inputs: PlanInputs, snapshot: Snapshot, memory: Memory, again: float
) -> None:
    memory.full_replans[name] = FullReplan(offers_key(inputs), _others(name, snapshot), again)


def _others(name: str, snapshot: Snapshot) -> int:
    """How many other models have stages on any node."""
    loaded = {model.name for model in snapshot.models if model.all_pipelines or model.spares}
    return len(loaded - {name})
