"""Says what a drain would cost, by comparing the plan in force with the one that would follow."""

from collections.abc import Iterable

from msgspec.structs import replace

from pxd.admin.status.resilience import find_stored_copies
from pxd.api_types.operations import DrainCost, ModelDrainCost, NodeRef
from pxd.cluster.context_limits import context_limits
from pxd.cluster.drained_nodes import find_models_blocking_drain, will_have_pipeline
from pxd.cluster.partial_copies import is_on_disk
from pxd.cluster.pipeline_status import Members, pipeline_status
from pxd.cluster.plans import ModelPlan, Standby
from pxd.control.drain_forecast import forecast_drain
from pxd.control.moves import rate_plan
from pxd.control.snapshot import Snapshot
from pxd.serving.cluster_state.view import Cluster


def take_snapshot(cluster: Cluster) -> Snapshot:
    """Return what this node knows of the leader's inputs. Other threads may read it."""
    former_members = cluster.record.former_members
    return replace(
        cluster.idle_snapshot(),
        members=dict(cluster.members),
        uses=dict(cluster.model_uses()),
        dismissed=cluster.dismissed,
        departed=frozenset(former.id for former in former_members if former.state != "unseen"),
    )


def estimate_drain_cost(snapshot: Snapshot, node: NodeRef, now: float, *, force: bool) -> DrainCost:
    """Return the cost of a drain. If it would be blocked, that is the cost of forcing it."""
    if snapshot.plan is None or node.id not in snapshot.members:
        return DrainCost(node=node, models=[])
    after = forecast_drain(snapshot, node.id, "forced" if force else "graceful", now)
    blocked_by = [] if force else _find_stranded_models(node.id, snapshot, after)
    if blocked_by:
        after = forecast_drain(snapshot, node.id, "forced", now)
    costs = (_compare(model, snapshot.members, after) for model in snapshot.models)
    return DrainCost(node=node, models=list(filter(None, costs)), blocked_by=blocked_by)


def _find_stranded_models(node: str, before: Snapshot, after: Snapshot) -> list[str]:
    """Return the pinned models that need the node.

    One that is still loading there would not hold up the drain, but would be left without a place.
    """
    stranded = find_models_blocking_drain(node, after.plan, after.members)
    for new in after.models:
        old = before.model(new.name)
        if old is None or new.on_demand or new.state == "stopped" or new.name in stranded:
            continue
        is_on_node = any(
            node in pipeline.nodes and not pipeline_status(pipeline, before.members).is_broken
            for pipeline in old.pipelines
        )
        if is_on_node and not will_have_pipeline(new, after.members):
            stranded.append(new.name)
    return stranded


def _compare(old: ModelPlan, members: Members, after: Snapshot) -> ModelDrainCost | None:
    """Return what happens to a model; None if it stays as it is."""
    if not old.all_pipelines or old.state == "stopped":
        return None
    new = after.model(old.name)
    if new is None or not new.pipelines:
        # It may only have to wait until other models have left its future memory.
        will_load = new is not None and new.cause is not None and new.cause.code == "unload"
        if will_load:
            return ModelDrainCost(name=old.name, outcome="moves", pauses=True)
        # Another machine that is being drained keeps a pinned model until it has a new place.
        retiring = new.retiring if new and not new.on_demand else ()
        kept = [line for line in retiring if pipeline_status(line, after.members).is_loaded]
        if kept and not old.pipelines:
            return None
        if kept:
            nodes = (stage.node for pipeline in kept for stage in pipeline.stages)
            return ModelDrainCost(name=old.name, outcome="stays", machines=_name(nodes, members))
        return ModelDrainCost(name=old.name, outcome="unloads" if old.on_demand else "stops")
    old_ids = {pipeline.id for pipeline in old.pipelines or old.retiring}
    new_ids = {pipeline.id for pipeline in new.pipelines}
    old_context = context_limits(old, members).advertised
    new_context = context_limits(replace(new, retiring=()), after.members).advertised
    if new_ids == old_ids and new_context >= old_context:
        return None
    stages = [stage for pipeline in new.pipelines for stage in pipeline.stages]
    copies = find_stored_copies(new, members)
    fetching = (
        stage.node
        for pipeline in new.pipelines
        if pipeline.id not in old_ids
        for stage in pipeline.stages
        if not is_on_disk(Standby(stage.node, stage.start, stage.end), copies)
    )
    statuses = (pipeline_status(pipeline, after.members) for pipeline in new.all_pipelines)
    return ModelDrainCost(
        name=old.name,
        outcome="stays" if new_ids <= old_ids else "moves",
        machines=_name((stage.node for stage in stages), members),
        fetching=_name(fetching, members),
        pauses=not any(status.is_ready for status in statuses),
        lost_replicas=max(0, len(old_ids) - len(new_ids)),
        old_context=old_context,
        new_context=new_context,
        loses_images=old.why_no_images is None and new.why_no_images is not None,
        slowdown=_estimate_slowdown(old, new),
    )


def _name(nodes: Iterable[str], members: Members) -> list[str]:
    return list(dict.fromkeys(members[node].record.name for node in nodes))


def _estimate_slowdown(old: ModelPlan, new: ModelPlan) -> float:
    if not (old.pipelines and old.replan_inputs and new.replan_inputs):
        return 1.0
    ratio = rate_plan(new).workload_s / rate_plan(old).workload_s
    return ratio if 0 < ratio < float("inf") else 1.0
