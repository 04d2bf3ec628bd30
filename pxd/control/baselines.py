"""Remembers the context and the speed with which each model has served (rules 9 and 10).

A `Baseline` is part of the plan, so it outlasts a leader. It ends when the model is no longer
wanted, or when the owner changes what is to be loaded.
"""

import math
from collections.abc import Mapping

from msgspec.structs import replace

from pxd.cluster.causes import MAX_CAUSE_ITEMS, NO_MEMORY_CODES, Cause
from pxd.cluster.pipeline_status import Members, pipeline_status
from pxd.cluster.plan_memory import pipeline_kv_capacity
from pxd.cluster.plans import Baseline, ModelPlan, PipelinePlan
from pxd.control.describe import Description
from pxd.control.inputs import schedulable_nodes
from pxd.control.rollout import SPARE_TTL_S
from pxd.control.snapshot import Snapshot
from pxd.control.timers import Timers
from pxd.planning.context import max_context_of_placement
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.replan import rated_session_seconds
from pxd.scheduler.blocks import BLOCK_TOKENS

DEGRADED_SLOWDOWN = 3.0
MIN_DEGRADED_S = 30.0
"""A session must also get longer by this much. That of a tiny model is all network latency."""
REPAIR_WAIT_S = 90.0
"""How long a degraded repair waits for the lost machine. Requests wait longer (`OUTAGE_S`)."""


def update_baselines(
    described: Mapping[str, Description], snapshot: Snapshot, timers: Timers
) -> dict[str, Baseline]:
    """Return the baselines for the next plan, from what the plan in force serves."""
    baselines = {
        name: baseline
        for name, baseline in snapshot.baselines.items()
        if _still_applies(name, baseline, described.get(name), snapshot, timers)
    }
    for name, old in baselines.items():
        if find_absent_machines(old, snapshot.members):
            timers.keep_running(("lost", name))  # Also while the model is not planned.
    if any(_is_being_pinned(name, described[name], snapshot) for name in snapshot.choice.names):
        # The owner divides the memory anew. That is no reason to forget a machine that is away.
        present = {record.id for record in schedulable_nodes(snapshot.members)}
        return {name: old for name, old in baselines.items() if old.machines.keys() - present}
    for model in snapshot.models:
        baseline = _observe(model, baselines.get(model.name), snapshot.members)
        description = described.get(model.name)
        if baseline and _still_applies(model.name, baseline, description, snapshot, timers):
            baselines[model.name] = baseline
    return baselines


def _still_applies(
    name: str,
    baseline: Baseline,
    description: Description | None,
    snapshot: Snapshot,
    timers: Timers,
) -> bool:
    if description and description.cause is None:
        options = replace(description.options, replicas=baseline.options.replicas)
        if (description.spec.revision, options) != (baseline.revision, baseline.options):
            return False
    # A model on demand may be unloaded for the very lack of memory, in the midst of a conversation.
    use = snapshot.usage_of(name)
    return description is not None or not timers.is_past(use.used_at + use.keep_alive)


def _is_being_pinned(name: str, description: Description, snapshot: Snapshot) -> bool:
    """Whether a pinned model has yet to get its memory, with its present files and options."""
    model = snapshot.model(name)
    if snapshot.plan and model is None:
        return True
    if description.cause:
        return False
    if model is None or not model.layers:
        # Its nodes may merely have restarted. It then has a baseline, unless it is an encoder.
        if description.spec.cost.encoder:
            return any(other.pipelines for other in snapshot.models)
        return name not in snapshot.baselines
    if model.on_demand or model.state in ("outgoing", "stopped"):
        return True
    if (model.spec.revision, model.options) != (description.spec.revision, description.options):
        return True
    return name not in snapshot.baselines and bool(model.cause and model.cause.code == "unload")


def _observe(model: ModelPlan, old: Baseline | None, members: Members) -> Baseline | None:
    """Return a model's baseline after a look at its fastest pipeline."""
    if not model.pipelines or model.encoder:
        return old and replace(old, is_degraded=False)
    pipeline = min(model.pipelines, key=lambda pipeline: pipeline.slowdown)
    session_s = session_seconds(model, pipeline)
    if session_s == math.inf:
        return old
    host_layers = sum(stage.host_layers for stage in pipeline.stages)
    if old and (old.pipeline, old.host_layers) == (pipeline.id, host_layers):
        session_s = old.session_s  # New measurements alone must not change the plan.
    elif old and _is_degraded(model, pipeline, old) and not _is_machine_forgotten(old, members):
        return replace(old, is_degraded=True)
    if not pipeline_status(pipeline, members).is_ready:
        return old and replace(old, is_degraded=False)
    context = old.context if old else 0
    # Context that only a CPU's memory adds would keep the model from returning to its GPUs.
    if old is None or not _uses_fallback_cpu(model, pipeline):
        context = max(context, _served_context(model, pipeline, members))
    return Baseline(
        revision=model.spec.revision,
        options=model.options,
        context=context,
        pipeline=pipeline.id,
        placement=pipeline.placement,
        host_layers=host_layers,
        machines={node: members[node].record.name for node in sorted(pipeline.nodes)},
        session_s=session_s,
    )


def session_seconds(model: ModelPlan, pipeline: PipelinePlan, *, is_repair: bool = False) -> float:
    """Estimate a session on a planned pipeline; infinite if another leader has planned it."""
    if model.basis is None:
        return math.inf
    inputs = model.basis.inputs
    return rated_session_seconds(inputs, pipeline.placement, model.max_context, is_repair=is_repair)


def _is_degraded(model: ModelPlan, pipeline: PipelinePlan, baseline: Baseline) -> bool:
    return session_seconds(model, pipeline, is_repair=True) >= degraded_session_s(baseline)


def degraded_session_s(baseline: Baseline) -> float:
    """The session time from which on a model counts as degraded."""
    return max(DEGRADED_SLOWDOWN * baseline.session_s, baseline.session_s + MIN_DEGRADED_S)


def _served_context(model: ModelPlan, pipeline: PipelinePlan, members: Members) -> int:
    """The tokens, up to an agent's, that a ready pipeline holds and can be planned for again."""
    assert model.basis is not None, "it has been timed"
    tokens = min(
        AGENT_CONTEXT,
        model.max_context,
        pipeline_kv_capacity(model, pipeline),
        pipeline_status(pipeline, members).capabilities.kv_tokens or AGENT_CONTEXT,
    )
    tokens -= tokens % BLOCK_TOKENS
    return max_context_of_placement(model.basis.inputs, pipeline.placement, tokens)


def _uses_fallback_cpu(model: ModelPlan, pipeline: PipelinePlan) -> bool:
    cpus = {offer.id for offer in model.offers if offer.fallback}
    return any(stage.device_id in cpus for stage in pipeline.stages)


def _is_machine_forgotten(baseline: Baseline, members: Members) -> bool:
    """Whether the owner has said that one of the machines will not return."""
    return any(
        former.state == "forgotten" and former.id in baseline.machines
        for member in members.values()
        for former in member.record.former_members
    )


def find_absent_machines(baseline: Baseline, members: Members) -> tuple[str, ...]:
    """Name the machines of a baseline that are offline, or about to stop."""
    names = [
        name
        for node, name in baseline.machines.items()
        if node not in members or not members[node].is_live or members[node].record.leaving
    ]
    return tuple(sorted(names)[:MAX_CAUSE_ITEMS])


def max_repair_session_s(name: str, snapshot: Snapshot, timers: Timers) -> float:
    """Return the session time from which on a model rather waits for its lost machine."""
    members = snapshot.members
    baseline = snapshot.baselines.get(name)
    if baseline is None or not find_absent_machines(baseline, members):
        return math.inf
    lost_at = timers.keep_running(("lost", name))
    model = snapshot.model(name)
    present = {record.id for record in schedulable_nodes(members)}
    if model and any(pipeline.nodes <= present for pipeline in model.pipelines):
        return math.inf  # A replica serves, or a repair has begun.

    # A machine that is alone, and that nobody asks, is probably the one that was cut off.
    online = [member.record for member in members.values() if member.is_live]
    use = snapshot.usage_of(name)
    is_cut_off = len(online) == 1 and not use.is_busy and not use.context_needed
    if timers.is_past(lost_at + (SPARE_TTL_S if is_cut_off else REPAIR_WAIT_S)):
        return math.inf
    if is_cut_off and any(copy.name == name and not copy.is_whole for copy in online[0].models):
        return 0.0  # It would give up its stage for layers that it does not have.
    return degraded_session_s(baseline)


def with_absent_machines(cause: Cause, name: str, snapshot: Snapshot) -> Cause:
    """Add the machines that a model has lost to the reason why it waits."""
    baseline = snapshot.baselines.get(name)
    if baseline is None or cause.code not in (*NO_MEMORY_CODES, "slow-repair"):
        return cause
    return replace(cause, machines=find_absent_machines(baseline, snapshot.members))
