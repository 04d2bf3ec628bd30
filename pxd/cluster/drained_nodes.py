"""Says what the drain of a node does to the models that need it."""

from pxd.cluster.pipeline_status import Members, pipeline_status
from pxd.cluster.plans import ModelPlan, Plan
from pxd.planning.groups import devices_of
from pxd.planning.model import node_and_device


def blocking_drain(node: str, plan: Plan | None, members: Members) -> list[str]:
    """The models that stay on a drained node, because no others are about to take over."""
    record, models = members[node].record, plan.models if plan else ()
    if not record.drained or record.drain_forced:
        return []
    return [
        model.name
        for model in models
        if any(node in line.nodes for line in model.retiring)
        and model.state != "stopped"
        # Such a model is soon unloaded if it does not fit.
        and not model.on_demand
        # An outgoing model stays until another one serves.
        and not any(
            _gets_pipeline(each, members)
            for each in (models if model.state == "outgoing" else [model])
        )
    ]


def is_stopped_by_drain(model: ModelPlan, members: Members) -> bool:
    """Whether a model is not served because a node was drained by force, so that waiting for it is
    useless."""
    if model.all_pipelines or _gets_pipeline(model, members):
        return False
    forced = {node for node, each in members.items() if each.live and each.record.drain_forced}
    placements = model.basis.previous if model.basis else ()
    before = {
        node_and_device(offer)[0] for placement in placements for offer in devices_of(placement)
    }
    return bool(forced & before if before else forced)


def _gets_pipeline(model: ModelPlan, members: Members) -> bool:
    return (model.cause is not None and model.cause.code == "unload") or any(
        not pipeline_status(line, members).has_failed for line in model.pipelines
    )
