"""Keeps replaced pipelines serving until the new ones are loaded.

Pipelines that the new plan does not need *retire*: they stay in the plan and take requests until
another pipeline is ready. Requests that still run may then finish there. They go at once if their
nodes lack memory for both, or if the new pipelines can start with their stages.

Stages that are no longer needed stay loaded as *spares* while nothing else needs their memory. A
node that is away for a moment thus comes back to neighbours that still hold their layers.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from pxd.cluster.pipeline_status import Members, head_report, is_loaded, readiness
from pxd.cluster.plan_memory import Claims, as_claimed, claims_of, usable_bytes
from pxd.cluster.plans import SPARE_PREFIX, ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.cluster.records import ModelChoice
from pxd.control.inputs import quarantined_for

GRACE_S = 30.0
"""How long requests may go on where they are before they are moved to another pipeline."""
LEAVE_GRACE_S = 10.0
"""The same if a node is waiting to leave."""
PROPAGATION_S = 2.0
"""Time until all nodes know that a model was stopped, and its heads have reported their requests
since then. Its requests have no other pipeline to move to."""
STOP_GRACE_S = 60.0
"""How long requests to a model that was stopped may go on before they end with an error."""
DISUSE_S = 600.0
"""How long an unneeded stage stays loaded while nothing else needs its memory."""

_Held = tuple[str, str, int, int]
"""A model, a device, and a range of layers."""


class Rollout:
    """Remembers how long pipelines and stages have not been needed."""

    def __init__(self) -> None:
        self._done: dict[str, float] = {}
        self._idle: dict[_Held, float] = {}

    def arrange(
        self, models: Sequence[ModelPlan], before: Plan | None, members: Members, now: float
    ) -> tuple[list[ModelPlan], float]:
        """Add retiring pipelines and spares to `models`; also return when to check again.

        Outgoing and stopped models are left out once none of their pipelines remain.
        """
        old = {model.name: model for model in (before.models if before else ())}
        models = [_with_loaded_variant(model, old.get(model.name)) for model in models]
        claims = sum((claims_of(model, model.pipelines) for model in models), Claims())
        usable = usable_bytes(member.record for member in members.values())
        retiring: dict[str, list[PipelinePlan]] = {}
        done: dict[str, float] = {}
        rest = math.inf
        for model in models:
            kept = retiring.setdefault(model.name, [])
            candidates = list(_candidates(model, old.get(model.name), members))
            # A node that leaves need not wait for a still newer pipeline, such as one with groups.
            has_stand_in = model.state not in ("outgoing", "stopped") and any(
                readiness(each, members).ready and not _is_leaving(each, members)
                for each in candidates
            )
            for pipeline in candidates:
                own = claims_of(old[model.name], [pipeline])
                if not _fits(own, claims, usable):
                    continue
                if is_replaced(model, members) or (has_stand_in and _is_leaving(pipeline, members)):
                    began = done[pipeline.id] = self._done.get(pipeline.id, now)
                    left = began + _grace(model, pipeline, members) - now
                    is_spreading = model.state == "stopped" and not _is_known(
                        model, before, members
                    )
                    propagation = began + PROPAGATION_S - now if is_spreading else 0.0
                    if left <= 0 or (propagation <= 0 and _has_ended(model, pipeline, members)):
                        continue
                    rest = min(rest, propagation if propagation > 0 else left)
                kept.append(_as_claimed(old[model.name], pipeline))
                claims += own
        self._done = done
        arranged = []
        idle: dict[_Held, float] = {}
        for model in models:
            lines = tuple(retiring[model.name])
            model = msgspec.structs.replace(model, retiring=lines)
            unused = []
            for stage in _unused(model, old.get(model.name), members):
                held = model.name, stage.offer, stage.start, stage.end
                began = idle[held] = self._idle.get(held, now)
                if now < began + DISUSE_S:
                    unused.append(stage)
                    rest = min(rest, began + DISUSE_S - now)
            spares, claims = _spares(model, unused, claims, usable, members)
            if lines or model.state not in ("outgoing", "stopped"):
                arranged.append(msgspec.structs.replace(model, spares=spares))
        self._idle = idle
        return arranged, rest


def _as_claimed(model: ModelPlan, pipeline: PipelinePlan) -> PipelinePlan:
    """A pipeline with only the KV that it claims now: the new plan may be for a longer context."""
    stages = (as_claimed(model, stage) for stage in pipeline.stages)
    return msgspec.structs.replace(pipeline, stages=tuple(stages))


def _fits(own: Claims, others: Claims, usable: Claims) -> bool:
    return all(own[node] + others[node] <= usable[node] for node in own)


def _spares(
    model: ModelPlan, unused: Sequence[StagePlan], claims: Claims, usable: Claims, members: Members
) -> tuple[tuple[StagePlan, ...], Claims]:
    """Choose spares. Loaded stages in `unused` come first. Others are added if there is memory
    beside them and beside retiring pipelines."""
    kept: dict[tuple[str, int, int], StagePlan] = {}
    stages = (stage for pipeline in model.pipelines for stage in pipeline.stages)
    layers = Counter({rank.offer: s.end - s.start for s in stages for rank in s.ranks})
    for spare in (*unused, *model.spares):
        member, link = members.get(spare.node), (spare.offer, spare.start, spare.end)
        if member is None or link in kept:
            continue
        own = claims_of(model, [PipelinePlan(SPARE_PREFIX, (spare,))])
        count = layers[spare.offer] + spare.end - spare.start
        limit = member.record.max_layers
        if _fits(own, claims, usable) and (limit is None or count <= limit):
            kept[link] = spare
            claims, layers[spare.offer] = claims + own, count
    return tuple(kept.values()), claims


def _with_loaded_variant(model: ModelPlan, old: ModelPlan | None) -> ModelPlan:
    """Options for which memory is missing must not stop a model that serves."""
    if model.state != "waiting" or old is None or old.fingerprint != model.fingerprint:
        return model
    if old.variant.vision == model.variant.vision:
        return msgspec.structs.replace(model, variant=old.variant)
    if not (old.all_pipelines or old.spares):
        return model
    return msgspec.structs.replace(model, variant=old.variant, why_no_images=old.why_no_images)


def _unused(model: ModelPlan, old: ModelPlan | None, members: Members) -> Iterator[StagePlan]:
    """Loaded stages of the previous plan that no pipeline of the model needs now. Stages of nodes
    that are away are included, as they may still be loaded when the nodes return. A shard
    is of no use alone."""
    if old is None or old.variant_id != model.variant_id or model.state in ("outgoing", "stopped"):
        return
    needed = {link for pipeline in model.all_pipelines for link in pipeline.chain}
    stages = (stage for pipeline in old.all_pipelines for stage in pipeline.stages)
    for stage in (*stages, *old.spares):
        member = members.get(stage.node)
        if (stage.offer, stage.start, stage.end) in needed or member is None or stage.other_ranks:
            continue
        needed.add((stage.offer, stage.start, stage.end))
        record = member.record
        if record.drained or record.leaving or model.name in quarantined_for(record):
            continue
        if any(report.state == "failed" for report in record.stages):
            # The stage may have failed for lack of memory.
            continue
        # If nothing serves, stages that are loading may soon be needed again.
        worth = {"ready"} if model.pipelines else {"ready", "loading", "restarting"}
        if any(
            (report.model, report.start, report.end) == (model.name, stage.start, stage.end)
            and (report.device, report.shard) == (stage.device, None)
            and report.state in worth
            for report in record.stages
        ):
            yield stage


def is_replaced(model: ModelPlan, members: Members) -> bool:
    """Whether the model no longer needs its retiring pipelines."""
    if model.state in ("outgoing", "stopped"):
        return model.state == "stopped"
    states = [readiness(pipeline, members) for pipeline in model.pipelines]
    return any(state.ready for state in states) and all(
        state.ready or "failed" in state.states for state in states
    )


def _grace(model: ModelPlan, pipeline: PipelinePlan, members: Members) -> float:
    if model.state == "stopped":
        return math.inf if model.on_demand else STOP_GRACE_S
    return LEAVE_GRACE_S if _is_leaving(pipeline, members) else GRACE_S


def _is_leaving(pipeline: PipelinePlan, members: Members) -> bool:
    return any(node and node.record.leaving for node in map(members.get, pipeline.nodes))


def _is_known(model: ModelPlan, before: Plan | None, members: Members) -> bool:
    """Whether all nodes have heard that a model on demand is stopped. Their records then show all
    requests that it will ever have."""
    if before is None or not model.on_demand:
        return False
    stopped = any(old.name == model.name and old.state == "stopped" for old in before.models)
    return stopped and all(m.record.plan == before.epoch for m in members.values() if m.live)


def _has_ended(model: ModelPlan, pipeline: PipelinePlan, members: Members) -> bool:
    if model.on_demand and model.state == "stopped":
        demands = (each for m in members.values() if m.live for each in m.record.demands)
        return not any(each.name == model.name and each.running for each in demands)
    report = head_report(pipeline, members)
    return report is not None and report.requests == 0


def _candidates(
    model: ModelPlan, old: ModelPlan | None, members: Members
) -> Iterable[PipelinePlan]:
    """Pipelines of the previous plan that still serve and are not in the new one."""
    if old is None or old.variant_id != model.variant_id:
        return
    current = {pipeline.id for pipeline in model.pipelines}
    at_once = _needed_to_start(model, old)
    for pipeline in old.pipelines:
        goes = pipeline.id not in current and not at_once & set(pipeline.chain)
        if goes and is_loaded(pipeline, members):
            yield pipeline
    for pipeline in old.retiring:
        state = readiness(pipeline, members)
        gone = state.lost or "failed" in state.states
        if pipeline.id not in current and not gone:
            yield pipeline


def _needed_to_start(model: ModelPlan, old: ModelPlan) -> set[tuple[str, int, int]]:
    """The stages of new pipelines if all of them are already loaded; else none."""
    stages = [stage for pipeline in old.pipelines for stage in pipeline.stages]
    held = {(stage.holder, stage.start, stage.end) for stage in (*stages, *old.spares)}
    before = {pipeline.id for pipeline in old.pipelines}
    new = {
        link for pipeline in model.pipelines if pipeline.id not in before for link in pipeline.chain
    }
    return new if new <= held else set()


def end_unwanted(
    unwanted: Sequence[ModelPlan],
    choice: ModelChoice,
    made: Sequence[ModelPlan],
    alone: Sequence[ModelPlan],
    members: Members,
) -> list[ModelPlan]:
    """Return the models in `made`, and those no longer chosen that still have to end.

    A model that is being replaced continues until the others serve. `alone` has the same models as
    `made`, planned as if the unwanted ones were gone. If a model fits only there, all unwanted
    ones must end first.
    """
    crowded = [
        free.pipelines != () and not model.pipelines
        for model, free in zip(made, alone, strict=True)
    ]
    chosen = [model for model in made if model.name in choice.names]
    settled = any(_serves(model, members) for model in chosen) and not any(
        _is_loading(model, members) for model in chosen
    )
    models = []
    for model, must_wait in zip(made, crowded, strict=True):
        if must_wait:
            others = ", ".join(old.name for old in unwanted)
            reason = f"it waits for the memory of {others}, which has to end first"
            model = msgspec.structs.replace(model, waits_for="unload", reason=reason[:2000])
        models.append(model)
    for old in unwanted:
        stays = old.name in choice.outgoing and old.state != "stopped" and not old.on_demand
        stop = not stays or settled or any(crowded)
        models.append(
            msgspec.structs.replace(
                old,
                pipelines=(),
                spares=(),
                retiring=(),
                state="stopped" if stop else "outgoing",
                waits_for="",
                reason="" if stop else f"it is unloaded once {', '.join(choice.names)} is loaded",
            )
        )
    return models


def _serves(model: ModelPlan, members: Members) -> bool:
    return any(readiness(pipeline, members).ready for pipeline in model.pipelines)


def _is_loading(model: ModelPlan, members: Members) -> bool:
    states = [readiness(pipeline, members) for pipeline in model.pipelines]
    failed = all("failed" in state.states for state in states)
    return bool(states) and not failed and not any(state.ready for state in states)
