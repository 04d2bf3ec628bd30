"""Names the real cause when a model does not fit because a machine or a GPU is left out of plans.

The planner sees only the devices that it may use, so all that it can report is a lack of memory. A
person who reads that closes programs, or buys a machine. If the memory is missing only because an
engine has failed, a GPU is lost or a machine is drained, the plan carries that cause instead.

The leader does not remember a quarantine that has ended. The machine is then an ordinary candidate
for a move, so a model stays on a substitute that is about as good.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from pxd.cluster.causes import MAX_CAUSE_ITEMS, NO_MEMORY_CODES, Cause
from pxd.cluster.engine_failure import EngineFailure
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.pipeline_status import Members
from pxd.cluster.records import NodeRecord
from pxd.control.inputs import inputs_from_records, schedulable_nodes, with_fixed_layers
from pxd.control.snapshot import Snapshot
from pxd.planning.context import can_hold_model


def without_superseded_quarantines(snapshot: Snapshot) -> Members:
    """Return the members without the quarantines that the owner's later commands have ended.

    Each node forgets those too, but the leader may hear of a command first. It would then answer
    the command with the old failure.
    """
    members = dict(snapshot.members)
    for node, member in snapshot.members.items():
        current = tuple(
            quarantine
            for quarantine in member.record.quarantined
            if not snapshot.settings.supersedes(quarantine.model, quarantine.order)
        )
        if current != member.record.quarantined:
            members[node] = replace(member, record=replace(member.record, quarantined=current))
    return members


def list_failures(name: str, members: Members) -> tuple[EngineFailure, ...]:
    """Return the failures for which online machines have quarantined a model."""
    records = sorted(schedulable_nodes(members), key=lambda record: record.name)
    quarantines = (quarantine for record in records for quarantine in record.quarantined)
    failures = [quarantine.failure for quarantine in quarantines if quarantine.model == name]
    return tuple(failures[:MAX_CAUSE_ITEMS])


def blame_exclusions(cause: Cause, name: str, spec: ModelSpec, snapshot: Snapshot) -> Cause:
    """Return the reason why a model has no pipeline, given the planner's `cause`."""
    # A machine that is offline comes first, because requests wait for it to return.
    if cause.machines or cause.code not in (*NO_MEMORY_CODES, "awaits-machine"):
        return cause
    members = snapshot.members
    # A quarantined machine was given a stage, so the model did fit with it.
    if failures := list_failures(name, members):
        return Cause("engine-failed", failures=failures)
    if cause.code not in ("no-memory", "no-executor"):
        return cause

    present = list(schedulable_nodes(members))
    downgrades = [entry for record in present for entry in record.downgrades if entry.model == name]
    with_lost_gpus = [record for record in present if any(gpu.lost for gpu in record.devices)]
    online = (member.record for _, member in sorted(members.items()) if member.is_live)
    drained = [record for record in online if record.is_drained and record.devices]
    if not (downgrades or with_lost_gpus or drained) or _fits(name, spec, present, snapshot):
        return cause

    # Undo one kind of exclusion after the other. The one that makes the model fit is the cause.
    records = [replace(record, downgrades=()) for record in present]
    if downgrades and _fits(name, spec, records, snapshot):
        # The engine to fall back on needs more memory than the one that has failed.
        failures = tuple(entry.failure for entry in downgrades[:MAX_CAUSE_ITEMS])
        return Cause("engine-failed", failures=failures)
    records = list(map(_with_all_gpus, records))
    if with_lost_gpus and _fits(name, spec, records, snapshot):
        return Cause("gpu-lost", excluded=_list_names(with_lost_gpus), shortage=cause.shortage)
    if drained and _fits(name, spec, [*records, *drained], snapshot):
        return Cause("drained", excluded=_list_names(drained), shortage=cause.shortage)
    return cause


def _fits(name: str, spec: ModelSpec, records: Sequence[NodeRecord], snapshot: Snapshot) -> bool:
    """Whether these machines could hold the model, if it had them to itself."""
    if not spec.is_known:
        return bool(records)  # There was no machine that could have described it.
    refusing = {support.software for support in spec.support if not support.can_run}
    able = (record for record in records if record.software not in refusing)
    context = snapshot.settings.for_model(name).options.context
    inputs = inputs_from_records(name, spec.cost, able, context)
    if name in snapshot.choice.names and not spec.cost.encoder:
        inputs = with_fixed_layers(inputs, snapshot.members)
    return can_hold_model(inputs)


def _with_all_gpus(record: NodeRecord) -> NodeRecord:
    return replace(record, devices=tuple(replace(gpu, lost=False) for gpu in record.devices))


def _list_names(records: Sequence[NodeRecord]) -> tuple[str, ...]:
    return tuple(sorted(record.name for record in records)[:MAX_CAUSE_ITEMS])
