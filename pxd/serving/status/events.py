"""Derives events from the changes of a node's `ClusterStatus`. It has no I/O and no clock.

A node that has just started, joined or woken up first has to learn the state of the cluster. It
waits for that, and then reports only what differs from what it remembers.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

from pxd.cluster.records import Timestamp
from pxd.views.events import latest
from pxd.views.status_types import (
    ClusterStatus,
    Event,
    EventKind,
    ModelView,
    NodeView,
    PipelineStageView,
)

SEARCH_S = 30.0
"""How long a node looks for the others before it calls them missing."""
SETTLE_S = 3.0
"""From the first contact until it has heard of all members."""
PAUSE_S = 60.0
"""A node observes more often than this, unless it is asleep."""
BRIEF_S = 2.0
"""A shorter interruption is no event: plans and the records of nodes arrive one by one."""
MERGE_S = 60.0
"""Answers that are resumed or lost within this time make one event."""
MAX_NOTABLE, MAX_ROUTINE = 300, 100
MAX_MACHINES = 1024
MAX_REASON = 300


class SeenMachine(msgspec.Struct, frozen=True):
    """`started` and the numbers of answers are as in `NodeView`. `offline_at` is None if it is
    online, or if this node has not seen it go."""

    name: str
    online: bool
    drained: bool
    started: float
    resumed: int = 0
    lost: int = 0
    offline_at: Timestamp | None = None


class SeenModel(msgspec.Struct, frozen=True):
    """`nodes` run it, by peer id. `down_at` is since when it has not been serving."""

    state: Literal["loaded", "interrupted", "failed"]
    nodes: tuple[str, ...] = ()
    down_at: Timestamp | None = None
    group: bool = False


class EventHistory(msgspec.Struct, frozen=True):
    """What a node keeps across restarts: its events, oldest first, and what it has last seen."""

    events: tuple[Event, ...] = ()
    machines: dict[str, SeenMachine] = {}
    models: dict[str, SeenModel] = {}
    running: bool = False
    """Still set at the next start if the node was not stopped."""


class Observation(msgspec.Struct, frozen=True, kw_only=True):
    """All that `observe` needs of the past. Times are seconds since the epoch."""

    history: EventHistory
    at: float
    seeks_cluster: bool
    """Whether it expects other nodes, and has had no contact yet."""
    resumes_at: float
    """The uptime until which it only learns."""
    machines_known: bool = False
    """Whether `history.machines` is from a moment ago, and not from before a restart."""
    models_known: bool = False


def begin(
    history: EventHistory, status: ClusterStatus, now: float, alive_at: float, *, joins: bool
) -> Observation:
    """Note that this node has started. It last ran at `alive_at`; `joins` means that it expects
    other nodes."""
    own, ran = _own(status), bool(history.events) and alive_at <= now
    crash = [Event(at=alive_at, kind="crashed", nodes=own)] if ran and history.running else []
    start = Event(at=now, kind="started", nodes=own, since=alive_at if ran else None)
    history = replace(_with(history, [*crash, start]), running=True)
    resumes_at = status.uptime + SEARCH_S * joins
    return Observation(history=history, at=now, seeks_cluster=joins, resumes_at=resumes_at)


def join(before: Observation, status: ClusterStatus) -> Observation:
    """Note that this node, alone so far, is about to enter a cluster."""
    resumes_at = status.uptime + SEARCH_S
    return replace(before, seeks_cluster=True, resumes_at=resumes_at, models_known=False)


def end(before: Observation, status: ClusterStatus, now: float) -> EventHistory:
    """Note that this node was stopped."""
    stop = Event(at=now, kind="stopped", nodes=_own(status))
    return replace(_with(before.history, [stop]), running=False)


def observe(before: Observation, status: ClusterStatus, now: float) -> Observation:
    """Add the events that lead from `before` to `status`."""
    after, found = replace(before, at=now), []
    if now - before.at > PAUSE_S:
        found.append(Event(at=now, kind="woke", nodes=_own(status), since=before.at))
        resumes_at = status.uptime + SEARCH_S * (len(status.nodes) > 1)
        after = replace(after, resumes_at=resumes_at, machines_known=False)
    if after.seeks_cluster and any(n.live and n.id != status.self_id for n in status.nodes):
        resumes_at = status.uptime + SETTLE_S
        after = replace(after, seeks_cluster=False, resumes_at=resumes_at, machines_known=False)
    history = before.history
    if status.uptime >= after.resumes_at:
        machines, of_machines = _machines(after, status, now)
        models, of_models = _models(after, status, now)
        found += [*of_machines, *of_models]
        found += _answers(after, status, now)
        history = replace(history, machines=machines, models=models)
        # Whoever has never met the cluster would take all its members for newcomers.
        seeks = after.seeks_cluster and len(machines) == 1
        planned = after.models_known or status.epoch is not None
        after = replace(after, seeks_cluster=seeks, machines_known=True, models_known=planned)
    return replace(after, history=_with(history, found))


def _with(history: EventHistory, found: Iterable[Event]) -> EventHistory:
    events = history.events
    for event in found:
        last = events[-1] if events else None
        is_same = last and event.count and (last.kind, last.nodes) == (event.kind, event.nodes)
        if last and is_same and event.at - last.at < MERGE_S:
            events = (*events[:-1], replace(last, count=last.count + event.count))
        else:
            events = (*events, event)
    if events is history.events:
        return history
    return replace(history, events=latest(events, MAX_NOTABLE, MAX_ROUTINE))


def _own(status: ClusterStatus) -> dict[str, str]:
    return {node.id: node.name for node in status.nodes if node.id == status.self_id}


def _machines(
    before: Observation, status: ClusterStatus, now: float
) -> tuple[dict[str, SeenMachine], list[Event]]:
    seen, found, watched = dict(before.history.machines), [], before.machines_known
    listed = {node.id for node in status.nodes}
    for peer, old in before.history.machines.items():
        if old.online and peer not in listed:
            seen[peer] = replace(old, online=False)
            kind: EventKind = "removed" if watched else "missing"
            found.append(Event(at=now, kind=kind, nodes={peer: old.name}))
    for node in status.nodes:
        known, online = seen.get(node.id), node.live
        kinds = [] if node.id == status.self_id else _presence(known, node, watched=watched)
        if online and node.drained != bool(known and known.drained):
            kinds.append("drained" if node.drained else "undrained")
        offline_at = known.offline_at if known and watched else None
        for kind in kinds:
            since = offline_at if kind == "returned" else None
            found.append(Event(at=now, kind=kind, nodes={node.id: node.name}, since=since))
        if online:
            seen[node.id] = SeenMachine(
                node.name, True, node.drained, node.started, node.resumed_answers, _lost(node)
            )
        elif known and known.online:
            seen[node.id] = replace(known, online=False, offline_at=now if watched else None)
    surplus = [peer for peer in seen if peer not in listed][: max(0, len(seen) - MAX_MACHINES)]
    return {peer: seen[peer] for peer in seen if peer not in surplus}, found


def _presence(known: SeenMachine | None, node: NodeView, *, watched: bool) -> list[EventKind]:
    """What has happened to another machine. Unless it was `watched`, that may be long ago."""
    if not node.live:
        if known is None or not known.online:
            return []
        return ["missing" if not watched else "left" if node.state == "left" else "died"]
    if known is None:
        return ["joined" if watched else "met"]
    if not known.online:
        return ["returned"]
    return ["restarted"] if watched and known.started != node.started else []


def _lost(node: NodeView) -> int:
    return node.lost_answers.count if node.lost_answers else 0


def _answers(before: Observation, status: ClusterStatus, now: float) -> Iterator[Event]:
    for node in status.nodes:
        if not node.live or (not before.machines_known and node.id != status.self_id):
            continue
        old, who = before.history.machines.get(node.id), {node.id: node.name}
        resumed, lost = (old.resumed, old.lost) if old and old.started == node.started else (0, 0)
        if node.resumed_answers > resumed:
            yield Event(at=now, kind="resumed", nodes=who, count=node.resumed_answers - resumed)
        if node.lost_answers and _lost(node) != lost:
            # A node counts from 0 again some time after a loss.
            count = _lost(node) - lost if _lost(node) > lost else _lost(node)
            yield Event(
                at=now, kind="lost", nodes=who, count=count, reason=node.lost_answers.reason
            )


def _models(
    before: Observation, status: ClusterStatus, now: float
) -> tuple[dict[str, SeenModel], list[Event]]:
    known, watched = before.history.models, before.models_known
    if status.epoch is None:
        return known, []
    seen, found = {}, []
    names = {node.id: node.name for node in status.nodes}
    for model in (*status.models, *(each for each in status.pending if each.is_blocked)):
        old = known.get(model.name)
        if old and old.state == "loaded" and not watched:
            old = None
        new = _model_now(old, model, now)
        if new is None:
            continue
        seen[model.name] = new = replace(new, group=_group_now(old, model))
        kind = _model_change(old, new)
        # Only layers on this node are sure to have been loaded since it started.
        if kind and (watched or kind != "loaded" or status.self_id in new.nodes):
            event = Event(
                at=now,
                kind=kind,
                model=model.name,
                nodes={peer: names.get(peer, "") for peer in new.nodes},
                since=old.down_at if old and watched and kind == "recovered" else None,
                reason="" if new.state == "loaded" else model.reason[:MAX_REASON],
            )
            found.append(event)
        if watched and new.group != bool(old and old.group):
            found += _group_change(model, new, names, now)
    gone = [name for name, old in known.items() if name not in seen and old.state != "failed"]
    return seen, [Event(at=now, kind="unloaded", model=name) for name in gone if watched] + found


def _model_now(old: SeenModel | None, model: ModelView, now: float) -> SeenModel | None:
    """None while it is on its way to being loaded for the first time."""
    if model.state == "serving":
        # While only retiring pipelines serve it, it has not moved yet.
        return SeenModel("loaded", _ready_nodes(model) or (old.nodes if old else ()))
    if model.state == "stopping":
        return old
    down_at = old.down_at if old else None
    if old and old.state == "loaded" and down_at is None:
        down_at = now
    if model.is_blocked:
        return SeenModel("failed", down_at=down_at)
    if old is None or old.state != "loaded":
        return old
    if down_at is None or now - down_at < BRIEF_S:
        return replace(old, down_at=down_at)
    return SeenModel("interrupted", down_at=down_at)


def _group_now(old: SeenModel | None, model: ModelView) -> bool:
    has_ready_group = any(stage.ranks for line in _ready(model.pipelines) for stage in line)
    if model.state == "stopping" or (model.has_group and not has_ready_group):
        return bool(old and old.group)
    return model.has_group


def _group_change(
    model: ModelView, new: SeenModel, names: Mapping[str, str], now: float
) -> Iterator[Event]:
    if not new.group:
        reason = model.why_no_group[:MAX_REASON]
        yield Event(at=now, kind="ungrouped", model=model.name, reason=reason)
        return
    ranks = (
        rank.node for placement in model.pipelines for stage in placement for rank in stage.ranks
    )
    nodes = {peer: names.get(peer, "") for peer in ranks}
    yield Event(at=now, kind="grouped", model=model.name, nodes=nodes)


def _ready(lines: list[list[PipelineStageView]]) -> list[list[PipelineStageView]]:
    return [line for line in lines if all(stage.state == "ready" for stage in line)]


def _ready_nodes(model: ModelView) -> tuple[str, ...]:
    ready = _ready(model.pipelines)
    if 0 < len(ready) < len(model.pipelines):
        ready += _ready(model.retiring)  # They serve until all the others do.
    return tuple(sorted({node for line in ready for stage in line for node in stage.nodes}))


def _model_change(old: SeenModel | None, new: SeenModel) -> EventKind | None:
    if old and old.state == new.state:
        return "moved" if old.nodes != new.nodes else None
    if new.state == "loaded":
        return "recovered" if old else "loaded"
    return new.state
