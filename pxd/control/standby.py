"""Chooses the machines that keep a pinned model's layers on disk, to take over from a lost one.

It plans the loss of each machine that all pipelines need. The planner prefers machines that have
the files, so few stand by, and they are the ones that take over.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from pxd.cluster.plan_memory import BytesByDevice, bytes_reserved_by_pipelines
from pxd.cluster.plans import ModelPlan, Standby
from pxd.control.disk_limit import storable_layers
from pxd.control.inputs import with_memory_taken, without_machine
from pxd.control.snapshot import Snapshot
from pxd.planning.context import make_plan_settings
from pxd.planning.model import parse_device_id
from pxd.planning.replan import choose_replan_context, replan
from pxd.planning.result import PlanInputs, ReplanInputs

MAX_CANDIDATES = 32
"""In a large cluster, only so many of the largest devices are considered, to bound the time."""


def assign_standby_nodes(models: Sequence[ModelPlan], snapshot: Snapshot) -> list[ModelPlan]:
    """Set `standby` of all models."""
    return [replace(model, standby=_choose_standby(model, models, snapshot)) for model in models]


def takeover_inputs(
    inputs: PlanInputs, model: ModelPlan, models: Sequence[ModelPlan]
) -> PlanInputs:
    """Return the inputs for replanning a model after the loss of a machine.

    The model may use all memory but that of the other pinned models' first pipelines, and a shorter
    context unless `--context` forbids that.
    """
    pinned = (other for other in models if not other.on_demand and other.name != model.name)
    taken = sum(
        (bytes_reserved_by_pipelines(other, other.pipelines[:1]) for other in pinned),
        BytesByDevice(),
    )
    inputs = with_memory_taken(inputs, taken)
    return replace(inputs, settings=make_plan_settings(inputs.model, model.options.context))


def _choose_standby(
    model: ModelPlan, models: Sequence[ModelPlan], snapshot: Snapshot
) -> tuple[Standby, ...]:
    """Return the layers that each machine should store for `model`.

    `model.critical_nodes` are the machines that all of its pipelines need. `--replicas 1` turns
    standby off.
    """
    if model.on_demand or model.options.replicas == 1 or not (model.basis and model.critical_nodes):
        return ()
    before = snapshot.model(model.name)
    if before and before.standby and _layout_key(snapshot.models) == _layout_key(models):
        return before.standby  # Measurements alone must not start downloads.

    inputs = takeover_inputs(model.basis.inputs, model, models)
    previous = tuple(pipeline.placement for pipeline in model.pipelines)
    on_disk = set(model.basis.on_disk)
    # Most free memory first.
    largest = sorted(inputs.offers, key=lambda offer: offer.taken - offer.memory)
    others = [offer.node for offer in largest if offer.node not in model.critical_nodes]
    candidates = {*model.critical_nodes, *on_disk, *others[:MAX_CANDIDATES]}
    inputs = replace(inputs, offers=tuple(o for o in inputs.offers if o.node in candidates))

    ranges: dict[str, tuple[int, int]] = {}
    for lost in model.critical_nodes:
        basis = ReplanInputs(
            inputs=without_machine(inputs, lost),
            previous=previous,
            max_pipelines=1,
            on_disk=tuple(sorted(on_disk | ranges.keys())),
        )
        for pipeline in replan(choose_replan_context(basis)).pipelines:
            for offer, start, end in set(pipeline.placement).difference(*previous):
                node, _ = parse_device_id(offer)
                # A machine stores one range, which is widened to cover each loss if its disk
                # allows.
                low, high = ranges.get(node, (start, end))
                low, high = min(low, start), max(high, end)
                member = snapshot.members.get(node)
                limit = storable_layers(member.record, model.name, inputs.model) if member else None
                if limit is None or high - low <= limit:
                    ranges[node] = low, high
    return tuple(Standby(node, *layers) for node, layers in sorted(ranges.items()))


def _layout_key(models: Sequence[ModelPlan]) -> object:
    """The pipelines of the pinned models, and the machines that they were planned for."""
    return [
        (
            [line.id for line in model.pipelines],
            model.options,
            [(offer.id, offer.memory, offer.max_layers) for offer in model.basis.inputs.offers],
        )
        for model in models
        if model.basis is not None and not model.on_demand
    ]
