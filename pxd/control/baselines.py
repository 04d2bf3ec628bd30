"""Remembers the context, images and speed with which each model has served (rule 9).

A `Baseline` is part of the plan, so it outlasts a leader. It ends when the model is no longer
wanted, or when the owner changes what is to be loaded. `floors.py` holds new pipelines to it.
"""

import math
from collections.abc import Mapping

from msgspec.structs import replace

from pxd.cluster.causes import Lack
from pxd.cluster.context_limits import context_limits
from pxd.cluster.pipeline_status import Members, pipeline_status
from pxd.cluster.plan_memory import pipeline_kv_capacity
from pxd.cluster.plans import Baseline, ModelPlan, Pin, PipelinePlan, Service
from pxd.control.describe import Description
from pxd.control.lapses import find_absent_machines, name_machines
from pxd.control.snapshot import Snapshot
from pxd.control.timers import Timers
from pxd.planning.context import max_context_of_placement
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.replan import rated_session_seconds
from pxd.scheduler.blocks import BLOCK_TOKENS

DEGRADED_SLOWDOWN = 3.0
MIN_DEGRADED_S = 30.0
"""A session must also get longer by this much. That of a tiny model is all network latency."""
LISTED_S = 3600.0
"""How long clients are told of context and images that a model has lost."""


def update_baselines(
    described: Mapping[str, Description], snapshot: Snapshot, timers: Timers
) -> dict[str, Baseline]:
    """Return the baselines for the next plan, from what the plan in force serves."""
    baselines = {
        name: _without_dismissed_former(baseline, snapshot)
        for name, baseline in snapshot.baselines.items()
        if _still_applies(name, baseline, described, snapshot, timers)
    }
    for model in snapshot.models:
        baseline = _observe(model, baselines.get(model.name), snapshot)
        if baseline and _still_applies(model.name, baseline, described, snapshot, timers):
            baselines[model.name] = baseline
    for name, baseline in baselines.items():
        is_machine_absent = bool(find_absent_machines(baseline.machines, snapshot.members))
        if is_machine_absent:
            timers.keep_running(("absent", name))  # Also while the model is not planned.
        if (is_machine_absent or baseline.lacks) and timers.has_lasted(("lacks", name), LISTED_S):
            baselines[name] = _expire(baseline)
    return baselines


def _still_applies(
    name: str,
    baseline: Baseline,
    described: Mapping[str, Description],
    snapshot: Snapshot,
    timers: Timers,
) -> bool:
    description = described.get(name)
    if description and description.cause is None:
        options = replace(description.options, replicas=baseline.options.replicas)
        if (description.spec.revision, options) != (baseline.revision, baseline.options):
            return False
    if not snapshot.dismissed.isdisjoint(baseline.machines):
        return False
    # A new pin divides the memory anew. That is no reason to forget a machine that is away.
    pins = {
        Pin(other, described[other].spec.revision, described[other].options)
        for other in snapshot.choice.names
        if other != name and described[other].cause is None
    }
    has_new_pin = not pins.issubset(baseline.other_pins)
    if has_new_pin and not find_absent_machines(baseline.machines, snapshot.members):
        return False
    # A model on demand may be unloaded for the very lack of memory, in the midst of a conversation.
    use = snapshot.usage_of(name)
    return description is not None or not timers.is_past(use.used_at + use.keep_alive)


def _without_dismissed_former(baseline: Baseline, snapshot: Snapshot) -> Baseline:
    if baseline.former and not snapshot.dismissed.isdisjoint(baseline.former.machines):
        return replace(baseline, former=None)
    return baseline


def _expire(baseline: Baseline) -> Baseline:
    """Return a baseline that any pipeline meets. It keeps what was lost as `former`."""
    lost = Service(**{field: getattr(baseline, field) for field in Service.__struct_fields__})
    return replace(
        baseline,
        context=0,
        listed_context=0,
        has_images=False,
        machines={},
        lacks=(),
        former=baseline.former or lost,
    )


def _observe(model: ModelPlan, old: Baseline | None, snapshot: Snapshot) -> Baseline | None:
    """Return a model's baseline after a look at its fastest pipeline."""
    members = snapshot.members
    if not model.pipelines or model.encoder:
        return old and replace(old, lacks=())
    pipeline = min(model.pipelines, key=lambda pipeline: pipeline.slowdown)
    session_s = session_seconds(model, pipeline)
    if session_s == math.inf or pipeline_status(pipeline, members).is_broken:
        return old
    host_layers = sum(stage.host_layers for stage in pipeline.stages)
    if old and old.former:
        old = replace(old, former=_observe_former(model, pipeline, old.former, members))
    if old and old.machines:
        old = replace(old, lacks=_find_lacks(model, pipeline, old, members))
        if old.lacks:
            return old
        if (old.pipeline, old.host_layers) == (pipeline.id, host_layers):
            session_s = old.session_s  # New measurements alone must not change the plan.
    if not pipeline_status(pipeline, members).is_ready:
        return old
    context = old.context if old else 0
    # Context that only a CPU's memory adds would keep the model from returning to its GPUs.
    if old is None or not _uses_fallback_cpu(model, pipeline):
        context = max(context, _allocated_context(model, pipeline, members))
    return Baseline(
        revision=model.spec.revision,
        options=model.options,
        other_pins=_list_other_pins(model.name, snapshot),
        context=context,
        listed_context=context_limits(model, members).advertised,
        has_images=model.spec.has_vision_encoder and model.why_no_images is None,
        pipeline=pipeline.id,
        placement=pipeline.placement,
        host_layers=host_layers,
        machines=name_machines(pipeline, members),
        session_s=session_s,
        former=old and old.former,
    )


def _observe_former(
    model: ModelPlan, pipeline: PipelinePlan, former: Service, members: Members
) -> Service | None:
    lacks = _find_lacks(model, pipeline, former, members)
    # What a machine offers varies from boot to boot. Its best day is no standard for ever.
    is_accepted = lacks == ("context",) and former.machines.keys() <= pipeline.nodes
    return replace(former, lacks=lacks) if lacks and not is_accepted else None


def _list_other_pins(name: str, snapshot: Snapshot) -> tuple[Pin, ...]:
    """List the other pinned models for which the plan in force has divided the memory."""
    others = (model for model in snapshot.models if model.name != name and model.spec.is_known)
    return tuple(
        Pin(model.name, model.spec.revision, model.options)
        for model in others
        if model.name in snapshot.choice.names and not model.on_demand
    )


def _find_lacks(
    model: ModelPlan, pipeline: PipelinePlan, service: Service, members: Members
) -> tuple[Lack, ...]:
    """Return what a planned pipeline lacks of an earlier `service`."""
    # Context that is only lent is not lacking. But what was lost is back only once it is allocated.
    context = context_limits(model, members).advertised
    if "context" in service.lacks:
        context = _allocated_context(model, pipeline, members)
    lacks: list[Lack] = []
    if context < service.context:
        lacks.append("context")
    if service.has_images and model.why_no_images:
        lacks.append("images")
    host_layers = sum(stage.host_layers for stage in pipeline.stages)
    has_moved = (service.pipeline, service.host_layers) != (pipeline.id, host_layers)
    session_s = session_seconds(model, pipeline, is_repair=True)
    if has_moved and session_s >= degraded_session_s(service):
        lacks.append("speed")
    return tuple(lacks)


def session_seconds(model: ModelPlan, pipeline: PipelinePlan, *, is_repair: bool = False) -> float:
    """Estimate a session on a planned pipeline; infinite if another leader has planned it."""
    if model.basis is None:
        return math.inf
    inputs = model.basis.inputs
    return rated_session_seconds(inputs, pipeline.placement, model.max_context, is_repair=is_repair)


def degraded_session_s(service: Service) -> float:
    """The session time from which on a model counts as degraded."""
    return max(DEGRADED_SLOWDOWN * service.session_s, service.session_s + MIN_DEGRADED_S)


def _allocated_context(model: ModelPlan, pipeline: PipelinePlan, members: Members) -> int:
    """The tokens, up to an agent's, that a pipeline holds and can be planned for again."""
    assert model.basis is not None, "it has been timed"
    tokens = min(
        AGENT_CONTEXT,
        context_limits(model, members).advertised,
        pipeline_kv_capacity(model, pipeline),
    )
    tokens -= tokens % BLOCK_TOKENS
    return min(tokens, max_context_of_placement(model.basis.inputs, pipeline.placement, tokens))


def _uses_fallback_cpu(model: ModelPlan, pipeline: PipelinePlan) -> bool:
    cpus = {offer.id for offer in model.offers if offer.fallback}
    return any(stage.device_id in cpus for stage in pipeline.stages)
