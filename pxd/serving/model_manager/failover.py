"""Finds the machines whose memory a model could not do without."""

from typing import Literal

from msgspec.structs import replace

from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import ModelPlan, Plan
from pxd.control.inputs import (
    inputs_from_members,
    members_supporting,
    with_fixed_layers,
    without_machine,
)
from pxd.control.standby import takeover_inputs
from pxd.planning.context import can_hold_model, make_plan_settings

Lacking = Literal["context", "memory"]


def find_lacking_memory(
    model: ModelPlan, plan: Plan | None, members: Members
) -> dict[str, Lacking]:
    """Return the machines without which the others could hold only a shorter "context", or would
    lack the "memory" for the model."""
    if model.replan_inputs is None:
        return {}
    # Build the planner's inputs for a takeover, from the nodes whose software runs the model.
    capable_members = members_supporting(model.support, members)
    inputs = inputs_from_members(model.name, model.replan_inputs.inputs.model, capable_members)
    if not (model.on_demand or model.encoder):
        inputs = with_fixed_layers(inputs, members)
    served_context = plan.served_context(model.name) if plan else 0
    inputs = takeover_inputs(inputs, model, plan.models if plan else (), served_context)
    shortest = replace(inputs, settings=make_plan_settings(inputs.model, model.options.context))
    return {
        node: "context" if can_hold_model(without_machine(shortest, node)) else "memory"
        for node in model.critical_nodes
        if not can_hold_model(without_machine(inputs, node))
    }
