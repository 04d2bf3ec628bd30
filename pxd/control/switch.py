"""Puts off the switch of `pxd pin --only` until the new model is on disk (rule 10)."""

from collections.abc import Collection

from msgspec.structs import replace

from pxd.cluster.causes import Cause
from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.model_status import model_status
from pxd.cluster.partial_copies import copies_of, is_on_disk
from pxd.cluster.plans import ModelPlan, Standby
from pxd.control.lapses import find_absent_machines
from pxd.control.snapshot import Snapshot


def list_old_pins(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the outgoing models that have served, and have not made way yet."""

    def stays(name: str) -> bool:
        has_served = name in snapshot.preferred
        if snapshot.plan is None:  # After a restart, only the saved placements tell.
            return has_served and snapshot.choice.successor not in snapshot.preferred
        model = snapshot.model(name)
        if model is None or not model.is_pinned or model.is_fetching:
            return False
        return has_served or model_status(model, snapshot.members).state == "serving"

    return tuple(filter(stays, snapshot.choice.outgoing))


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
        return future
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
