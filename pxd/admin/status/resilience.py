"""Says which machines stand by for a model, and which ones it could not lose.

A *standby* keeps the files of some layers on disk, to take over quickly. A machine is *essential*
if the others lack either the memory or the files to serve the model without it.
"""

from pxd.api_types.status import EssentialNode, StandbyView
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.partial_copies import has_all_layers, is_on_disk
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import ModelPlan, Plan
from pxd.serving.model_manager.failover import find_lacking_memory


def standby_views(model: ModelPlan, members: Members) -> list[StandbyView]:
    """Return the model's standbys, and whether each has its layers on disk yet."""
    copies = find_stored_copies(model, members)
    return [
        StandbyView(standby.node, standby.start, standby.end, is_on_disk(standby, copies))
        for standby in model.standby
    ]


def find_essential_nodes(model: ModelPlan, plan: Plan, members: Members) -> list[EssentialNode]:
    """Return the machines whose loss the others could not make up for by themselves."""
    if model.replan_inputs is None:
        return []
    lacking = find_lacking_memory(model, plan, members)
    copies = find_stored_copies(model, members)
    essential = []
    for node_id in model.critical_nodes:
        # Copies may be partial. All are of the same files, so any one can name the model to
        # `has_all_layers`, which checks that together they have all layers.
        other_copies = [stored for holder, stored in copies.items() if holder != node_id]
        if node_id in lacking:
            essential.append(EssentialNode(node_id, lacking[node_id]))
        elif not (other_copies and has_all_layers(other_copies[0], other_copies)):
            essential.append(EssentialNode(node_id, "files"))
    return essential


def find_stored_copies(model: ModelPlan, members: Members) -> dict[str, ModelOnDisk]:
    """Return the model's files on the machines that are online."""
    return {
        node: stored
        for node, member in members.items()
        for stored in member.record.models
        if member.is_live and (stored.name, stored.revision) == (model.name, model.spec.revision)
    }
