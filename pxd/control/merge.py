"""Merges the plans from the sides of a healed partition into one that says what the nodes run.

The result is never published. `reconcile` starts from it, and applies its usual rules.

A "version" is one side's plan for a model. `retiring` pipelines are being replaced but still serve,
and `spares` are loaded stages outside any pipeline. A *temporary* pipeline stands in for the
model's preferred placement while that is not possible, as when one of its machines is cut off.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pxd.cluster.pipeline_status import Members, pipeline_status
from pxd.cluster.plan_memory import pipeline_kv_capacity
from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan, PreferredPlacement, StagePlan
from pxd.control.fit_planner import MAX_LOADED_MODELS
from pxd.control.lapses import find_report
from pxd.control.snapshot import Snapshot
from pxd.planning.replan import select_disjoint

MAX_MERGED_MODELS = 2 * MAX_LOADED_MODELS
"""Keeps the next plan within its size limit, however many sides there were."""


def merge_plans(snapshot: Snapshot) -> Plan | None:
    """Return the latest plan, plus the pipelines of the other plans that their nodes still hold."""
    if not snapshot.diverged_plans:
        return snapshot.plan
    members = snapshot.members
    plans = filter(None, (snapshot.plan, *snapshot.diverged_plans))
    latest, *earlier = sorted(plans, key=lambda plan: plan.epoch, reverse=True)
    versions = {model.name: [model] for model in latest.models}
    for plan in earlier:
        for model in plan.models:
            running = _keep_running_pipelines(model, versions.get(model.name, []), members)
            if running.all_pipelines or model.name in versions:
                versions.setdefault(model.name, []).append(running)
    # Keep each model's best preferred placement, even from an older plan. If the user has changed
    # the model's settings since, `preferred.void_outdated` discards it.
    entries = (entry for plan in (latest, *earlier) for entry in plan.preferred.items())
    preferred = dict(sorted(entries, key=lambda entry: _rank_preferred(entry[1])))
    snapshot = replace(snapshot, preferred=preferred)
    models = [_merge_model(candidates, snapshot) for candidates in versions.values()]
    # Memory is planned in this order, so loaded models go first.
    models.sort(key=lambda model: not _loaded_pipelines(model, members))
    # The reasons why models could not load (`Plan.pending`) are left out: such a model may be
    # serving on the other side.
    return Plan(latest.epoch, tuple(models[:MAX_MERGED_MODELS]), preferred=preferred)


def _rank_preferred(preferred: PreferredPlacement) -> tuple[float, ...]:
    return preferred.context, preferred.has_images, -preferred.workload_s, len(preferred.lacks)


def _keep_running_pipelines(
    model: ModelPlan, later: Sequence[ModelPlan], members: Members
) -> ModelPlan:
    """Remove the pipelines that a node has given up, and those that `later` versions have too."""
    known_ids = {pipeline.id for version in later for pipeline in version.all_pipelines}

    def is_kept(pipeline: PipelinePlan) -> bool:
        status = pipeline_status(pipeline, members)
        # The state "planned" means that the node does not report the stage, so it has given it up.
        return (
            pipeline.id not in known_ids and not status.is_lost and "planned" not in status.states
        )

    return replace(
        model,
        pipelines=tuple(filter(is_kept, model.pipelines)),
        retiring=tuple(filter(is_kept, model.retiring)),
    )


def _merge_model(versions: Sequence[ModelPlan], snapshot: Snapshot) -> ModelPlan:
    """Merge the plans for one model.

    All pipelines of a model must have the same files and options, such as the bits of their KV
    cache. Versions that differ in those from the best one are dropped, with their pipelines.
    """
    members = snapshot.members
    ranked = sorted(versions, key=lambda version: _preference(version, snapshot), reverse=True)
    best = ranked[0]
    compatible = [
        version
        for version in ranked
        if version.variant_id == best.variant_id
        and version.spec.revision == best.spec.revision
        and version.layers == best.layers
    ]
    # Of pipelines that share a device only one stays, a loaded one if possible. The other loaded
    # ones retire.
    candidates = [pipeline for version in compatible for pipeline in version.pipelines]
    candidates.sort(key=lambda pipeline: not pipeline_status(pipeline, members).is_loaded)
    usable = _drop_undersized_pipelines(best, candidates, snapshot)
    # The planner would replace a pipeline that cannot reach the context which the model has served.
    served_context = snapshot.served_context(best.name)
    short = [version for version in compatible if version.full_context < served_context]
    short_ids = {pipeline.id for version in short for pipeline in version.pipelines}
    usable = [pipeline for pipeline in usable if pipeline.id not in short_ids] or usable
    suspended = {entry.pipeline.id: entry for version in compatible for entry in version.suspended}
    max_pipelines = len(usable)
    if (preferred := snapshot.preferred.get(best.name)) and preferred.lacks:
        # The model has left its preferred placement. If one side still runs that, temporary
        # pipelines are not needed. One that the other side has suspended predates the partition,
        # so it is a replica.
        lasting = [line for line in usable if preferred.is_of(line) or line.id in suspended]
        if any(map(preferred.is_of, usable)):
            usable = lasting
        # Each side may have built a temporary pipeline. Limit their number, or the leader would
        # keep them all, as if it had added them as replicas for many requests.
        max_pipelines = max(1, len(best.pipelines), best.options.replicas, len(lasting))
    placements = select_disjoint(pipeline.placement for pipeline in usable)[:max_pipelines]
    retiring = [pipeline for version in compatible for pipeline in version.retiring]
    retiring += [
        pipeline
        for pipeline in candidates
        if pipeline.placement not in placements and pipeline_status(pipeline, members).is_loaded
    ]
    # A side keeps the stages of absent nodes as spares. Those that a node has unloaded meanwhile
    # must not claim the memory back from the models that run there now.
    spares = {
        spare.device_and_layers: spare
        for version in compatible
        for spare in version.spares
        if not _is_unloaded(best, spare, members)
    }
    merged = replace(
        best,
        suspended=tuple(suspended.values()),
        pipelines=tuple(pipeline for pipeline in candidates if pipeline.placement in placements),
        retiring=tuple(retiring),
        spares=tuple(spares.values()),
    )
    if merged.pipelines:
        merged = replace(merged, state="planned", cause=None)
    return _drop_obsolete_suspensions(merged, members)


def _drop_obsolete_suspensions(model: ModelPlan, members: Members) -> ModelPlan:
    """Forget the suspended pipelines that `lapses.py` must not resume while the model serves.

    - The other side has kept it running. The merge has decided whether it stays or retires.
    - The other side has unloaded it, and not for a restart. It would load again as a duplicate, in
      memory that another model may be using by now.
    """
    running_ids = {pipeline.id for pipeline in _loaded_pipelines(model, members)}
    if not running_ids:
        return model
    suspended = (
        entry
        for entry in model.suspended
        if entry.pipeline.id not in running_ids
        if entry.is_restarting
        or not any(_is_unloaded(model, stage, members) for stage in entry.pipeline.stages)
    )
    return replace(model, suspended=tuple(suspended))


def _is_unloaded(model: ModelPlan, stage: StagePlan, members: Members) -> bool:
    is_online = stage.node in members and members[stage.node].is_live
    return is_online and find_report(model, stage, members) is None


def _drop_undersized_pipelines(
    model: ModelPlan, pipelines: Sequence[PipelinePlan], snapshot: Snapshot
) -> list[PipelinePlan]:
    """Leave out the pipelines whose KV cache is too small for the model's requests, except for the
    largest. The planner would enlarge them, at the cost of other models on their nodes."""
    contexts = {pipeline.id: pipeline_kv_capacity(model, pipeline) for pipeline in pipelines}
    needed = min(snapshot.usage_of(model.name).context_needed, max(contexts.values(), default=0))
    return [pipeline for pipeline in pipelines if contexts[pipeline.id] >= needed]


class _Preference(NamedTuple):
    """The criteria for choosing between two sides' plans for a model, most important first."""

    has_current_revision: bool
    is_loaded_with_current_options: bool
    num_running_requests: int
    num_loaded_stages: int
    has_pipelines: bool
    has_spares: bool


def _preference(model: ModelPlan, snapshot: Snapshot) -> _Preference:
    """Rank one side's plan for a model; the greatest is preferred.

    The version with the current files and options wins, or else the busier one.
    """
    settings = snapshot.settings
    loaded = _loaded_pipelines(model, snapshot.members)
    has_revision = settings.is_current(model.name, model.spec.revision)
    has_options = model.options == settings.for_model(model.name).options
    num_requests = sum(snapshot.members[pipeline.head].record.num_running for pipeline in loaded)
    num_stages = sum(len(pipeline.stages) for pipeline in loaded)
    return _Preference(
        has_current_revision=model.spec.is_known and has_revision,
        is_loaded_with_current_options=has_options and bool(loaded),
        num_running_requests=num_requests,
        num_loaded_stages=num_stages,
        has_pipelines=bool(model.pipelines),
        has_spares=bool(model.spares),
    )


def _loaded_pipelines(model: ModelPlan, members: Members) -> list[PipelinePlan]:
    return [
        pipeline for pipeline in model.all_pipelines if pipeline_status(pipeline, members).is_loaded
    ]
