"""Carries out the switch of `pxd pin --only`, which ends in a commit or a rollback (rule 10).

A model that barely fits cannot load beside the one that it replaces, so the old pins cannot simply
stay until the new model has proven itself. They are remembered as `ModelChoice.outgoing` instead:

                  ┌──────────┐  the layers are on disk   ┌─────────┐  it passes its
    pin --only ──>│ fetching │──────────────────────────>│ loading │──> self-test: commit
                  │ old pins │<──────────────────────────│ nothing │
                  │  serve   │  it needs other machines  │ serves  │──> it has failed: roll back
                  └──────────┘                           └─────────┘

The phase follows from the plan and the records, so a new leader or a power cut loses nothing. The
end changes the replicated pins, which `ServedModels` does on the leader.

A new model that already serves commits at once, and unpinning it calls the switch off. If it does
not fit, or its download fails, the old pins go on serving. After the commit, neither a later
failure nor the rollback of a machine that was away brings them back. Of two switches on the sides
of a partition, the later one wins (`SettingsTable.switched_at`).
"""

from collections.abc import Collection

from msgspec.structs import replace

from pxd.cluster.causes import Cause
from pxd.cluster.model_choice import ModelChoice, call_off_switch
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.model_status import model_status
from pxd.cluster.partial_copies import copies_of, is_on_disk
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import FailedSwitch, ModelPlan, Plan, Standby
from pxd.control.exclusions import list_failures
from pxd.control.lapses import find_absent_machines
from pxd.control.snapshot import Snapshot
from pxd.control.timers import Timers

FAILED_SWITCH_SHOWN_S = 3600.0
"""How long plans say why a switch was rolled back. The events keep that for longer."""


def list_old_pins(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the outgoing models that have served. They do so while their successor cannot load."""

    def has_served(name: str) -> bool:
        model = snapshot.model(name)
        is_serving = model is not None and model_status(model, snapshot.members).state == "serving"
        return is_serving or name in snapshot.preferred

    return tuple(filter(has_served, snapshot.choice.outgoing))


def find_failed_switch(
    successor: ModelPlan | None, snapshot: Snapshot, timers: Timers
) -> FailedSwitch | None:
    """Return the `failed_switch` of the next plan, in which the new model has this entry."""
    choice = snapshot.choice
    earlier = snapshot.plan.failed_switch if snapshot.plan else None
    if not choice.outgoing:
        if earlier is None or earlier.model in choice.names:
            return None
        is_old = timers.has_lasted(("failed switch", earlier.pin_stamp), FAILED_SWITCH_SHOWN_S)
        return None if is_old else earlier
    pin_stamp = snapshot.settings.pin_stamp_of(choice.successor)
    if earlier and (earlier.model, earlier.pin_stamp) == (choice.successor, pin_stamp):
        return earlier  # The rollback has yet to reach the pins.
    cause = successor and _find_failure(successor, snapshot.members)
    return FailedSwitch(choice.successor, pin_stamp, choice.outgoing, cause) if cause else None


def _find_failure(model: ModelPlan, members: Members) -> Cause | None:
    """Return why the new model of a switch has failed; None while it may still serve."""
    if not model.pipelines:
        if model.cause and model.cause.code == "engine-failed":
            return model.cause
        # An absent machine might hold it, but the old pins should not depend on that.
        lacks_placement = model.cause is not None and model.cause.code == "no-memory"
        failures = list_failures(model.name, members) if lacks_placement else ()
        return Cause("engine-failed", failures=failures) if failures else None
    status = model_status(model, members)
    # This includes what no machine is quarantined for, such as a full disk. The old pins are not
    # loaded, so the household would have no model until somebody mends that.
    return status.cause if status.state == "failed" else None


def end_switch(
    choice: ModelChoice, settings: SettingsTable, plan: Plan | None, members: Members
) -> ModelChoice | None:
    """Return the pins with which a switch ends; None while it goes on, or if there is none."""
    if not (choice.outgoing and plan):
        return None
    name = choice.successor
    failed = plan.failed_switch
    if failed and (failed.model, failed.pin_stamp) == (name, settings.pin_stamp_of(name)):
        return call_off_switch(choice)
    model = plan.model(name)
    is_serving = model is not None and model_status(model, members).state == "serving"
    return ModelChoice(choice.names) if is_serving else None


def without_models(snapshot: Snapshot, names: Collection[str], pins: tuple[str, ...]) -> Snapshot:
    """Return the cluster as if the models `names` did not exist, and the other `pins` were set."""
    models = tuple(model for model in snapshot.models if model.name not in names)
    return replace(
        snapshot,
        plan=snapshot.plan and replace(snapshot.plan, models=models),
        choice=ModelChoice(tuple(pin for pin in pins if pin not in names)),
        uses={name: use for name, use in snapshot.uses.items() if name not in names},
    )


def wait_for_layers(future: ModelPlan, snapshot: Snapshot) -> ModelPlan | None:
    """Return a new pin's entry until it can load as in its `future` plan; None once it can."""
    current = snapshot.model(future.name)
    if current and current.all_pipelines:
        # Once it loads, it goes on. If it has to move before it has served, as after a failure, the
        # old pins return while the other machines fetch its layers.
        stays = not set(current.placements).isdisjoint(future.placements)
        if stays or model_status(current, snapshot.members).state == "serving":
            return None
    if not future.pipelines:
        # While a machine that it needs is away, the others go on with their downloads.
        if current and current.is_fetching and current.spec.revision == future.spec.revision:
            nodes = {part.node for part in current.standby} - snapshot.dismissed
            if not nodes <= snapshot.members.keys():
                return current  # The member list drops a machine after a while, and so its name.
            names = {node: snapshot.members[node].record.name for node in nodes}
            if absent := find_absent_machines(names, snapshot.members):
                return replace(current, cause=Cause("fetching", machines=absent))
        return replace(future, spares=(), suspended=())  # The old pins get the memory.
    stages = [stage for pipeline in future.pipelines for stage in pipeline.stages]
    standby = tuple(Standby(stage.node, stage.start, stage.end) for stage in stages)
    records = [snapshot.members[stage.node].record for stage in stages]
    copies = copies_of(future.spec.revision, records)
    # A vision encoder or a draft file may come after the last layer.
    is_busy = any(copy.missing_bytes for copy in copies.values())
    if not is_busy and all(is_on_disk(part, copies) for part in standby):
        return None
    problems = (
        f"{snapshot.members[node].record.name}: {copy.problem}"
        for node, copy in copies.items()
        if copy.problem
    )
    assert future.replan_inputs is not None, "a plan keeps its inputs"
    return replace(
        future,
        state="waiting",
        cause=Cause("fetching", detail=next(problems, "")),
        pipelines=(),
        spares=(),
        standby=standby,
        # Later plans keep this placement, so that no machine fetches in vain.
        replan_inputs=replace(future.replan_inputs, previous=future.placements),
    )
