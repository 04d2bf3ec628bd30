"""Exports the planner's current inputs, so that `pxd plan` can run the planner in the CLI."""

import msgspec

from pxd.api_types.status import (
    SpeedMetrics,
)
from pxd.cluster.causes import Cause
from pxd.cluster.model_spec import UNKNOWN_COST, ModelSpec
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import (
    Plan,
)
from pxd.cluster.records import NodeRecord
from pxd.control.inputs import (
    inputs_from_members,
    members_supporting,
    offer_labels,
    schedulable_nodes,
    with_fixed_layers,
)
from pxd.planning.fixed_layers import has_fixed_layers
from pxd.planning.model import (
    Placement,
)
from pxd.planning.result import PlanInputs
from pxd.serving.status.speeds import collect_pipeline_speeds
from pxd.wire import ModelOptions


class Planning(msgspec.Struct, frozen=True):
    """The current inputs for a plan of one model. `names` are the nodes' names by id, and
    `labels` those of the devices of nodes that have several, by the ids of their offers."""

    model: str
    """Empty if no model is loaded; `inputs` then only describe the machines."""
    inputs: PlanInputs
    names: dict[str, str]
    labels: dict[str, str] = {}
    measured: list[tuple[Placement, SpeedMetrics | None]] = []
    """The speeds of the model's pipelines that have any."""
    spec: ModelSpec = ModelSpec()
    why_no_images: Cause | None = None
    options: ModelOptions = ModelOptions()
    """These three are as in `ModelPlan`."""
    nodes: list[NodeRecord] = []
    """What plans of other models need of the nodes' records."""
    kv_8_bit: list[str] = []
    """The models that have `--kv-bits 8`."""


def export_planner_inputs(plan: Plan | None, members: Members, name: str = "") -> Planning | None:
    """Return the current inputs for the model `name`, or for another if that one is not planned.
    Returns None if the cluster has no plan yet."""
    models = sorted(
        plan.models if plan else (), key=lambda model: (model.name != name, bool(model.encoder))
    )
    model = next((model for model in models if model.replan_inputs), None)
    if model is None or model.replan_inputs is None:
        return _export_without_model(members) if plan else None
    capable_members = members_supporting(model.support, members)
    inputs = inputs_from_members(
        model.name, model.replan_inputs.inputs.model, capable_members, model.options.context
    )
    if has_fixed_layers(model.replan_inputs.inputs):
        inputs = with_fixed_layers(inputs, members)
    with_metrics = zip(model.pipelines, collect_pipeline_speeds(model, members), strict=True)
    measured = [(pipeline.placement, metrics.measured) for pipeline, metrics in with_metrics]
    names, labels = _names_and_labels(members)
    return Planning(
        model=model.name,
        inputs=inputs,
        names=names,
        labels=labels,
        measured=measured,
        spec=model.spec,
        why_no_images=model.why_no_images,
        options=model.options,
        nodes=_strip_records(members),
    )


def _export_without_model(members: Members) -> Planning:
    inputs = inputs_from_members("", UNKNOWN_COST, members)
    return Planning("", inputs, *_names_and_labels(members), nodes=_strip_records(members))


def _strip_records(members: Members) -> list[NodeRecord]:
    """Return the present nodes' records, reduced to the fields that the planner reads."""
    return [
        NodeRecord(
            id=record.id,
            name=record.name,
            devices=record.devices,
            software=record.software,
            reserved=record.reserved,
            max_layers=record.max_layers,
            links=record.links,
            downgrades=record.downgrades,
        )
        for record in schedulable_nodes(members)
    ]


def _names_and_labels(members: Members) -> tuple[dict[str, str], dict[str, str]]:
    records = list(schedulable_nodes(members))
    return {record.id: record.name for record in records}, offer_labels(records)
