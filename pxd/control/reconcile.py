"""Makes the cluster's plan. README.md has the rules; there is no I/O and no clock here.

The leader calls `reconcile` with a snapshot of the cluster, and `_plan_models` lists the steps.
Models in `snapshot.choice` are pinned: the owner chose to keep them loaded. Others are loaded on
demand. Residents are the models that get memory now; `pending` ones are requested but not loaded.
`ReconcilerState` is the leader's state between calls, not RAM.
"""

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from pxd.cluster.causes import MAX_CAUSE_ITEMS, Cause
from pxd.cluster.diverged_plans import must_reissue, reachable_members
from pxd.cluster.pipeline_status import is_recovering
from pxd.cluster.plan_acceptance import find_model_plan_error
from pxd.cluster.plan_memory import BytesByDevice, usable_bytes
from pxd.cluster.plans import MAX_PENDING, Epoch, ModelPlan, Plan
from pxd.control.allocated_context import round_up_context, with_allocated_context
from pxd.control.capacity import ContextByModel, FitPlanner
from pxd.control.describe import Description, describe
from pxd.control.divide_kv import divide_kv
from pxd.control.inputs import placements_to_keep
from pxd.control.merge import merge_plans
from pxd.control.plan_requests import build_plan_requests
from pxd.control.residency import Residents, choose_residents
from pxd.control.rollout import add_ending_models, roll_out
from pxd.control.snapshot import Decision, ReconcilerState, Snapshot, SpecQuery
from pxd.control.standby import assign_standby_nodes
from pxd.control.timers import Timers
from pxd.wire import MAX_REASON

MAX_PLACEMENTS = 64
"""For how many on-demand models the last placement is remembered."""


def reconcile(snapshot: Snapshot, memory: ReconcilerState, now: float) -> Decision:
    """Decide what all nodes are to hold. The same arguments give the same result, and are not
    changed. This may take seconds for a large cluster."""
    timers = Timers(memory.timer_starts, now)
    memory = ReconcilerState(
        placements=dict(memory.placements), full_replans=dict(memory.full_replans)
    )
    merged = replace(snapshot, plan=merge_plans(snapshot))
    models, pending, queries = _plan_models(merged, memory, timers)
    # Nodes would refuse a flawed plan (rule 1). That is a bug, and may stem from what was kept of
    # earlier plans, so plan those models again from scratch.
    if merged.plan and (flawed := {model.name for model in models if find_model_plan_error(model)}):
        others = tuple(model for model in merged.models if model.name not in flawed)
        memory.placements.clear()
        without = replace(merged, plan=replace(merged.plan, models=others))
        models, pending, queries = _plan_models(without, memory, timers)
    models = [_fail_if_invalid(model) for model in models]
    memory.timer_starts = timers.start_times
    return Decision(
        _build_plan_if_changed(snapshot, models, pending), memory, timers.wake_at, queries
    )


def _plan_models(
    snapshot: Snapshot, memory: ReconcilerState, timers: Timers
) -> tuple[list[ModelPlan], dict[str, Cause], frozenset[SpecQuery]]:
    """Return the models' plans, why other models are pending, and the specs to ask nodes for."""
    described = {name: describe(name, snapshot) for name in _list_wanted_models(snapshot)}
    undescribed = {
        name: description.cause for name, description in described.items() if description.cause
    }
    capacity = FitPlanner(build_plan_requests(described, snapshot, memory, timers), snapshot)
    residents = choose_residents(snapshot, capacity, undescribed, timers)
    wanted = _place_residents(residents, capacity, snapshot) | {
        name: _make_placeholder_plan(name, described[name])
        for name in undescribed.keys() & snapshot.choice.names
    }
    ordered = [wanted[name] for name in described if name in wanted]
    models = add_ending_models(ordered, residents.pending.values(), snapshot)
    # Whether a pinned model waits for memory. Stopped models then get less time to finish.
    owner_waits = residents.is_pinned_waiting or any(
        model.cause and model.cause.code == "unload" and not model.on_demand for model in models
    )
    models = roll_out(models, snapshot, timers, is_pinned_waiting=owner_waits)
    models = assign_standby_nodes(models, snapshot)
    _update_state(memory, models, described)
    queries = frozenset(
        query for description in described.values() for query in description.queries
    )
    return _finalize(models, residents.contexts, snapshot), residents.pending, queries


def _list_wanted_models(snapshot: Snapshot) -> list[str]:
    """The models that are pinned, loaded on demand or waited for. Loaded ones keep their order."""
    on_demand = [model.name for model in snapshot.models if model.on_demand]
    waiting = sorted(name for name, use in snapshot.uses.items() if use.waiting)
    names = (*snapshot.choice.names, *on_demand, *waiting)
    loaded = (model.name for model in snapshot.models if model.all_pipelines)
    return [name for name in dict.fromkeys((*loaded, *names)) if name in names]


def _place_residents(
    residents: Residents, capacity: FitPlanner, snapshot: Snapshot
) -> dict[str, ModelPlan]:
    """Plan the residents beside the models that have yet to end."""
    needs = dict(residents.contexts) | dict.fromkeys(residents.waiting_for_node, 0)
    # If there is room, idle models keep the context that caches their last conversation.
    recent = {
        name: max(
            tokens, min(snapshot.usage_of(name).context_needed, capacity.current_context(name))
        )
        for name, tokens in needs.items()
    }
    ample = {
        name: round_up_context(snapshot.model(name), tokens) for name, tokens in recent.items()
    }
    # Take the longest contexts with which all models fit, or else the shortest.
    for contexts in (ample, recent, needs):
        plans = capacity.plan(contexts, keep_others=True)
        if all(plan.pipelines for plan in plans.values()):
            break
    ending = tuple(m.name for m in snapshot.models if m.name not in plans and m.all_pipelines)
    placed = {}
    for name, plan in plans.items():
        if not plan.pipelines and ending and capacity.plan(needs)[name].pipelines:
            # The model will fit once the ending models are gone.
            plan = replace(plan, cause=Cause("unload", ending[:MAX_CAUSE_ITEMS]))
        context = capacity.max_context(name) if plan.pipelines else 0
        on_demand = name not in snapshot.choice.names
        placed[name] = replace(plan, full_context=context, on_demand=on_demand)
    return placed


def _make_placeholder_plan(name: str, description: Description) -> ModelPlan:
    """Return the plan entry of a pinned model that no node has described."""
    has_failed = description.cause and description.cause.code == "unsupported"
    return ModelPlan(
        name=name,
        options=description.options,
        cause=description.cause,
        state="failed" if has_failed else "waiting",
    )


def _finalize(
    models: Sequence[ModelPlan], needs: ContextByModel, snapshot: Snapshot
) -> list[ModelPlan]:
    """Give the memory that is left to the KV caches, and add what only nodes need to know."""
    records = [member.record for member in snapshot.members.values()]
    copies = BytesByDevice({record.id: record.copy_bytes for record in records})
    disk_sources = {
        entry.name: entry.source for record in records for entry in record.models if entry.source
    }
    sources = disk_sources | dict(snapshot.choice.sources)
    return [
        replace(
            with_allocated_context(model, snapshot.model(model.name), needs.get(model.name, 0)),
            source=sources.get(model.name, ""),
            resumes=is_recovering(model, snapshot.model(model.name), snapshot.members),
        )
        for model in divide_kv(models, usable_bytes(records) - copies)
    ]


def _update_state(
    memory: ReconcilerState, models: Sequence[ModelPlan], candidates: Collection[str]
) -> None:
    """Record where the on-demand models are placed, and drop stale entries from `memory`."""
    placed = {m.name: placements_to_keep(m) for m in models if m.on_demand and m.pipelines}
    earlier = {
        name: placements for name, placements in memory.placements.items() if name not in placed
    }
    memory.placements = dict([*(earlier | placed).items()][-MAX_PLACEMENTS:])
    memory.full_replans = {
        n: replan for n, replan in memory.full_replans.items() if n in candidates
    }


def _fail_if_invalid(model: ModelPlan) -> ModelPlan:
    """Mark a model as failed if nodes would refuse its plan, so that the others go on (rule 1)."""
    if not (flaw := find_model_plan_error(model)):
        return model
    cause = Cause("bad-plan", detail=flaw[:MAX_REASON])
    return ModelPlan(
        name=model.name,
        options=model.options,
        on_demand=model.on_demand,
        state="failed",
        cause=cause,
    )


def _build_plan_if_changed(
    snapshot: Snapshot, models: Sequence[ModelPlan], pending: Mapping[str, Cause]
) -> Plan | None:
    """Return the plan to publish, or None if the current plan can stay in force."""

    def essence(plan: Plan) -> object:
        return [_strip_volatile_fields(model) for model in plan.models], plan.pending

    before = snapshot.plan
    term = snapshot.term
    version = before.epoch.version + 1 if before and before.epoch.term == term else 1
    epoch = Epoch(term, snapshot.leader, version)
    plan = Plan(
        epoch,
        tuple(models),
        pending={name: pending[name] for name in sorted(pending)[:MAX_PENDING]},
        members=reachable_members(snapshot.members),
    )
    if before is None or must_reissue(before, epoch, snapshot.members):
        return plan
    return None if essence(plan) == essence(before) else plan


def _strip_volatile_fields(model: ModelPlan) -> ModelPlan:
    """Strip the fields whose change does not justify a new plan.

    That includes the cause if a node did not answer, as its wording may differ on every attempt.
    """
    has_failed = model.cause and any(
        support.problem == "no-answer" for support in model.cause.support
    )
    return replace(model, basis=None, resumes=False, cause=None if has_failed else model.cause)
