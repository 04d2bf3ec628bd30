"""Derives events from the changes of a node's `ClusterStatus`. It has no I/O and no clock.

A node that has just started, joined or woken up first has to learn the state of the cluster. It
waits for that, and then reports only what differs from what it remembers.

The caller gets an `Observation` from `record_start`, and passes it through `observe` with each new
status. Machines or models are *watched* if the previous observation of them is from a moment ago.
Only then is it known when and how a change happened: a watched machine has "died" or "joined",
while any other is just "missing" or "met". An *answer* is the response to one client's request.

A *lapse* is a silence that ends without a restart. It makes one event, which replaces that of its
beginning. What follows from it is no event, unless it lasts: the machine is *excused* meanwhile.
"""

import textwrap
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

from pxd.api_types.events import Event, EventKind
from pxd.api_types.status import ClusterStatus, ModelView, NodeView, PipelineStageView
from pxd.bounds import Timestamp
from pxd.control.rollout import SPARE_TTL_S
from pxd.views.events import select_recent_events
from pxd.views.formats import format_list
from pxd.views.messages import first_line

SEARCH_S = 30.0
"""How long a node looks for the others before it calls them missing."""
SETTLE_S = 3.0
"""How long a node waits after its first contact, to hear of all members."""
SLEEP_GAP_S = 7.0
"""A node observes more often than this, unless it is asleep. Others take about as long to call
it offline."""
MIN_INTERRUPTION_S = 2.0
"""A shorter interruption is no event: plans and the records of nodes arrive one by one."""
MERGE_WINDOW_S = 60.0
"""Answers that are resumed or lost within this time make one event."""
# How many events the history keeps: notable ones, routine ones, and changes.
MAX_NOTABLE = 300
MAX_ROUTINE = 100
MAX_CHANGES = 1000
_RESTART_REASON = "a restart was requested"
MAX_MACHINES = 1024
MAX_REASON = 300

_BEGINNINGS: dict[EventKind, EventKind] = {"lapsed": "died", "rejoined": "isolated"}
"""The kind of event that the end of a lapse replaces."""


class SeenMachine(msgspec.Struct, frozen=True):
    """A machine as it was last seen.

    `started` is as in `NodeView`; `resumed` and `lost` count answers. `offline_at` is None if the
    machine is online, or if this node did not see it go.
    """

    name: str
    online: bool
    drained: bool
    started: float
    resumed: int = 0
    lost: int = 0
    offline_at: Timestamp | None = None
    suspected_at: Timestamp | None = None
    """When it stopped responding, if it is a suspect now."""
    excused_until: Timestamp = 0.0


class SeenModel(msgspec.Struct, frozen=True):
    """A model as it was last seen: the peer ids that run it, and since when it has been down."""

    state: Literal["loaded", "interrupted", "failed"]
    nodes: tuple[str, ...] = ()
    down_at: Timestamp | None = None
    first_layers: tuple[int, ...] = ()
    """Where its stages began when it last served."""


class EventHistory(msgspec.Struct, frozen=True):
    """What a node keeps across restarts: its events, oldest first, and what it has last seen."""

    events: tuple[Event, ...] = ()
    machines: dict[str, SeenMachine] = {}
    models: dict[str, SeenModel] = {}
    failed_switch_stamp: int = 0
    """The `pin_stamp` of the last switch that was seen to fail."""
    running: bool = False
    """Still set at the next start if the node was not stopped."""


class Observation(msgspec.Struct, frozen=True, kw_only=True):
    """All that `observe` needs of the past.

    The last four fields are a state machine. Each transition is a function, and a blank means
    unchanged:

        transition      quiet for               seeks_cluster  machines_watched  models_watched
        record_start    SEARCH_S if it joins    if it joins    no                no
        join            SEARCH_S                yes                              no
        _wake_up        SEARCH_S unless alone                  no
        _first_contact  SETTLE_S                no             no
        _watch                                  while alone    yes               once it has a plan
    """

    history: EventHistory
    at: float
    """When it was made, in seconds since the epoch."""
    isolated_at: float | None = None
    """Since when all other machines have been silent, if they fell silent together."""
    quiet_until_uptime: float
    """Until `ClusterStatus.uptime` reaches this, changes in the cluster are not reported."""
    seeks_cluster: bool
    """Whether this node expects other nodes, and has had no contact yet."""
    machines_watched: bool = False
    """Whether `history.machines` is from a moment ago."""
    models_watched: bool = False
    """Whether `history.models` has been updated since this node started or joined."""


def record_start(
    history: EventHistory, status: ClusterStatus, now: float, alive_at: float, *, joins: bool
) -> Observation:
    """Note that this node has started. It last ran at `alive_at`; `joins` means that it expects
    other nodes."""
    this_node = _this_node(status)
    ran_before = bool(history.events) and alive_at <= now
    crash = []
    if ran_before and history.running:
        crash.append(Event(at=alive_at, kind="crashed", nodes=this_node))
    start = Event(at=now, kind="started", nodes=this_node, since=alive_at if ran_before else None)
    history = replace(_append_events(history, [*crash, start]), running=True)
    until = status.uptime + (SEARCH_S if joins else 0.0)
    return Observation(history=history, at=now, seeks_cluster=joins, quiet_until_uptime=until)


def join(before: Observation, status: ClusterStatus) -> Observation:
    """Note that this node, alone so far, is about to enter a cluster."""
    until = status.uptime + SEARCH_S
    return replace(before, seeks_cluster=True, quiet_until_uptime=until, models_watched=False)


def record_stop(before: Observation, status: ClusterStatus, now: float) -> EventHistory:
    """Note that this node was stopped."""
    is_restart = any(node.restarting for node in status.nodes if node.id == status.self_id)
    reason = _RESTART_REASON if is_restart else ""
    stop = Event(at=now, kind="stopped", nodes=_this_node(status), reason=reason)
    return replace(_append_events(before.history, [stop]), running=False)


def record_change(history: EventHistory, change: Event) -> EventHistory:
    """Add a change at its own time, since a node that was away hears of it late."""
    events = history.events
    if change in events:
        return history
    index = len(events)
    while index and events[index - 1].at > change.at:
        index -= 1
    events = (*events[:index], change, *events[index:])
    return replace(
        history, events=select_recent_events(events, MAX_NOTABLE, MAX_ROUTINE, MAX_CHANGES)
    )


def is_due(before: Observation, now: float) -> bool:
    """Whether `observe` may find an event by `now`, though the cluster has not changed."""
    is_going_down = any(
        model.down_at and before.at < model.down_at + MIN_INTERRUPTION_S
        for model in before.history.models.values()
    )
    return now - before.at > SLEEP_GAP_S or not before.machines_watched or is_going_down


def observe(before: Observation, status: ClusterStatus, now: float) -> Observation:
    """Add the events that lead from `before` to `status`."""
    state = replace(before, at=now)
    events = []
    if now - before.at > SLEEP_GAP_S:
        events.append(Event(at=now, kind="woke", nodes=_this_node(status), since=before.at))
        state = _wake_up(state, status)
    has_live_peer = any(node.live and node.id != status.self_id for node in status.nodes)
    if state.seeks_cluster and has_live_peer:
        state = _first_contact(state, status)
    if state.isolated_at is not None and _has_alive_peer(status):
        this_node = _this_node(status)
        events.append(Event(at=now, kind="rejoined", nodes=this_node, since=state.isolated_at))
        state = _wake_up(replace(state, isolated_at=None), status)
    if status.uptime >= state.quiet_until_uptime:
        if state.isolated_at is None and (since := _detect_isolation(state, status)):
            events.append(Event(at=now, kind="isolated", nodes=_this_node(status)))
            state = replace(state, isolated_at=since)
        state, changes = _watch(state, status, now)
        events += changes
    return replace(state, history=_append_events(state.history, events))


def _has_alive_peer(status: ClusterStatus) -> bool:
    return any(node.state == "alive" and node.id != status.self_id for node in status.nodes)


def _detect_isolation(state: Observation, status: ClusterStatus) -> float | None:
    """Return since when this node has been cut off, or None if it is not.

    One silent machine says nothing about whose fault it is. Several and no other one do.
    """
    machines = state.history.machines
    peers = [
        node
        for node in status.nodes
        if node.id != status.self_id and node.id in machines and machines[node.id].online
    ]
    if not state.machines_watched or len(peers) < 2 or _has_alive_peer(status):
        return None
    if not any(node.silent for node in peers):
        return None
    if not all(node.silent or node.state == "suspect" for node in peers):
        return None
    return min(machines[node.id].suspected_at or state.at for node in peers)


def _wake_up(state: Observation, status: ClusterStatus) -> Observation:
    """Give this node time to find the others again."""
    quiet_s = SEARCH_S if len(status.nodes) > 1 else 0.0
    return replace(state, quiet_until_uptime=status.uptime + quiet_s, machines_watched=False)


def _first_contact(state: Observation, status: ClusterStatus) -> Observation:
    """End the search, and give this node time to hear of all members."""
    return replace(
        state,
        quiet_until_uptime=status.uptime + SETTLE_S,
        seeks_cluster=False,
        machines_watched=False,
    )


def _watch(
    state: Observation, status: ClusterStatus, now: float
) -> tuple[Observation, list[Event]]:
    """Compare `status` with what was last seen. Return the new state, and the changes."""
    last = state.history
    machines, events = _observe_machines(state, status, now)
    excused = {
        peer for peer, seen in machines.items() if seen.suspected_at or now < seen.excused_until
    }
    if state.isolated_at is not None and now < state.isolated_at + SPARE_TTL_S:
        excused = machines.keys() - {status.self_id}
    # Keep waiting for a first contact, or all members would be reported as having just joined.
    still_seeks = state.seeks_cluster and len(machines) == 1
    switch = status.failed_switch
    if switch and switch.pin_stamp != last.failed_switch_stamp:
        last = replace(last, failed_switch_stamp=switch.pin_stamp)
        reason = f"{_shorten(switch.reason)}; pxd went back to {format_list(switch.restored)}"
        events.append(Event(at=now, kind="engine_failed", model=switch.model, reason=reason))
    models = last.models
    has_plan = status.epoch is not None
    if has_plan:
        models, model_events = _observe_models(
            models, status, now, excused, watched=state.models_watched
        )
        events += model_events
    for event in _make_response_events(last.machines, status, now, watched=state.machines_watched):
        # That answers go on after a lapse is part of it.
        if event.kind == "lost" or (state.machines_watched and not excused):
            events.append(event)
    new_state = replace(
        state,
        history=replace(last, machines=machines, models=models),
        seeks_cluster=still_seeks,
        machines_watched=True,
        models_watched=state.models_watched or has_plan,
    )
    return new_state, events


def _append_events(history: EventHistory, new_events: Iterable[Event]) -> EventHistory:
    """Return the history with `new_events` added, repeats merged, and the oldest dropped."""
    events = history.events
    for event in new_events:
        if event.kind in _BEGINNINGS:
            events = _drop_latest(events, _BEGINNINGS[event.kind], event.nodes)
        last = events[-1] if events else None
        if last and _can_merge(last, event):
            events = (*events[:-1], replace(last, count=last.count + event.count))
        else:
            events = (*events, event)
    if events is history.events:
        return history
    return replace(
        history, events=select_recent_events(events, MAX_NOTABLE, MAX_ROUTINE, MAX_CHANGES)
    )


def _drop_latest(
    events: tuple[Event, ...], kind: EventKind, nodes: Mapping[str, str]
) -> tuple[Event, ...]:
    matches = (event for event in reversed(events) if (event.kind, event.nodes) == (kind, nodes))
    latest = next(matches, None)
    return tuple(event for event in events if event is not latest)


def _can_merge(last: Event, event: Event) -> bool:
    """Whether `event` repeats `last`. Only events that count answers are merged."""
    if not event.count or (last.kind, last.nodes) != (event.kind, event.nodes):
        return False
    return event.at - last.at < MERGE_WINDOW_S


def _this_node(status: ClusterStatus) -> dict[str, str]:
    return {node.id: node.name for node in status.nodes if node.id == status.self_id}


def _observe_machines(
    state: Observation, status: ClusterStatus, now: float
) -> tuple[dict[str, SeenMachine], list[Event]]:
    """Return the machines as they are now, and the events that lead there."""
    last_seen = state.history.machines
    watched = state.machines_watched
    seen = dict(last_seen)
    events = []
    listed = {node.id for node in status.nodes}
    for peer, old in last_seen.items():
        if old.online and peer not in listed:
            seen[peer] = replace(old, online=False, suspected_at=None)
            kind: EventKind = "removed" if watched else "missing"
            events.append(Event(at=now, kind=kind, nodes={peer: old.name}))
    for node in status.nodes:
        if state.isolated_at is not None and node.state == "dead":
            continue  # It may be well.
        known = seen.get(node.id)
        online = node.live
        kinds = (
            []
            if node.id == status.self_id
            else _classify_presence_change(known, node, watched=watched)
        )
        if online and node.drained != bool(known and known.drained):
            kinds.append("drained" if node.drained else "undrained")
        offline_at = known.offline_at if known and watched else None
        for kind in kinds:
            since = offline_at if kind in ("returned", "lapsed") else None
            reason = _explain_lapse(status) if kind == "lapsed" else ""
            if kind == "left" and node.restarting:
                reason = _RESTART_REASON
            who = {node.id: node.name}
            events.append(Event(at=now, kind=kind, nodes=who, since=since, reason=reason))
        suspected_at = (known.suspected_at if known and watched else None) or now
        if online:
            excused_until = known.excused_until if known and known.online else 0.0
            seen[node.id] = SeenMachine(
                name=node.name,
                online=True,
                drained=node.drained,
                started=node.started,
                resumed=node.resumed_answers,
                lost=_num_lost_answers(node),
                suspected_at=suspected_at if node.state == "suspect" else None,
                excused_until=now + SEARCH_S if "lapsed" in kinds else excused_until,
            )
        elif known and known.online:
            seen[node.id] = replace(
                known,
                online=False,
                offline_at=suspected_at if watched else None,
                suspected_at=None,
                # For so long, the others keep their stages for it.
                excused_until=now + SPARE_TTL_S if node.silent else 0.0,
            )
    _evict_oldest_machines(seen, keep=listed)
    return seen, events


def _explain_lapse(status: ClusterStatus) -> str:
    """Say that a lapse may have been this node's, if no third machine shows otherwise."""
    if sum(node.live for node in status.nodes) > 2:
        return ""
    return "it was asleep or busy, or the network failed at either end"


def _evict_oldest_machines(machines: dict[str, SeenMachine], keep: set[str]) -> None:
    for peer in list(machines):
        if len(machines) > MAX_MACHINES and peer not in keep:
            del machines[peer]


def _classify_presence_change(
    known: SeenMachine | None, node: NodeView, *, watched: bool
) -> list[EventKind]:
    """Return what happened to another machine. Unless it was `watched`, that may be long ago."""
    if not node.live:
        if known is None or not known.online:
            return []
        if not watched:
            return ["missing"]
        return ["left" if node.state == "left" else "died"]
    if known is None:
        return ["joined" if watched else "met"]
    if not known.online:
        is_lapse = watched and known.offline_at is not None and known.started == node.started
        return ["lapsed" if is_lapse else "returned"]
    return ["restarted"] if watched and known.started != node.started else []


def _num_lost_answers(node: NodeView) -> int:
    return node.lost_answers.count if node.lost_answers else 0


def _make_response_events(
    last_seen: Mapping[str, SeenMachine], status: ClusterStatus, now: float, *, watched: bool
) -> Iterator[Event]:
    """Yield events for the answers that were resumed or lost since `last_seen`."""
    for node in status.nodes:
        if not node.live or (not watched and node.id != status.self_id):
            continue
        old = last_seen.get(node.id)
        who = {node.id: node.name}
        # A node's counters start at 0 when it restarts.
        resumed, lost = (old.resumed, old.lost) if old and old.started == node.started else (0, 0)
        if node.resumed_answers > resumed:
            yield Event(at=now, kind="resumed", nodes=who, count=node.resumed_answers - resumed)
        lost_now = _num_lost_answers(node)
        if node.lost_answers and lost_now != lost:
            # A node counts from 0 again some time after a loss.
            count = lost_now - lost if lost_now > lost else lost_now
            yield Event(
                at=now, kind="lost", nodes=who, count=count, reason=node.lost_answers.reason
            )


def _observe_models(
    last_seen: Mapping[str, SeenModel],
    status: ClusterStatus,
    now: float,
    excused: Container[str],
    *,
    watched: bool,
) -> tuple[dict[str, SeenModel], list[Event]]:
    """Return the models as they are now, and the events that lead there.

    A model stays as it was last seen while it is paused, or down with an `excused` machine.
    """
    serving = {model.name for model in status.models if model.state == "serving"}
    paused = {model.name for model in status.models if model.is_paused}
    seen = {
        name: replace(old, down_at=old.down_at or now)
        for name, old in last_seen.items()
        if watched and name not in serving
        if name in paused or any(node in excused for node in old.nodes)
    }
    events = []
    names = {node.id: node.name for node in status.nodes}
    blocked = [model for model in status.pending if model.is_blocked]
    for model in (*status.models, *blocked):
        if model.name in seen:
            continue
        old = last_seen.get(model.name)
        if old and old.state == "loaded" and not watched:
            # It was loaded before this node started or joined, so loading it now is no
            # interruption.
            old = None
        new = _next_model_state(old, model, now)
        if new is None:
            continue
        seen[model.name] = new
        kind = _classify_model_change(old, new)
        if old and kind == "interrupted" and _is_planned_move(old, model, status):
            kind = "moving"
        if kind == "failed" and model.failures:
            # The rollback of a switch has an event of its own.
            is_switch = status.failed_switch and model.name == status.failed_switch.model
            kind = None if is_switch else "engine_failed"
        # A model that is found loaded may have been so for long. Only layers on this node are sure
        # to have been loaded since it started.
        found_loaded = kind == "loaded" and not watched
        may_be_old_news = found_loaded and status.self_id not in new.nodes
        if kind and not may_be_old_news:
            event = Event(
                at=now,
                kind=kind,
                model=model.name,
                nodes={peer: names.get(peer, "") for peer in new.nodes},
                since=old.down_at if old and watched and kind == "recovered" else None,
                reason="" if new.state == "loaded" else _explain_outage(model),
            )
            events.append(event)
    if not watched:
        return seen, events
    unload_events = [
        Event(at=now, kind="unloaded", model=name)
        for name, old in last_seen.items()
        if name not in seen and old.state != "failed"
    ]
    return seen, unload_events + events


def _explain_outage(model: ModelView) -> str:
    # Advice would be outdated when somebody reads the event.
    reason = f"it needs {format_list(model.absent)}" if model.absent else model.reason
    return _shorten(reason)


def _shorten(reason: str) -> str:
    return textwrap.shorten(first_line(reason), MAX_REASON, placeholder=" …")


def _is_planned_move(old: SeenModel, model: ModelView, status: ClusterStatus) -> bool:
    """Return whether a model is loading its layers elsewhere, although it has lost no machine."""
    planned = {stage.node for pipeline in model.pipelines for stage in pipeline}
    alive = {node.id for node in status.nodes if node.state == "alive"}
    differs = planned != set(old.nodes) or _first_layers(model.pipelines) != old.first_layers
    return bool(planned) and differs and alive.issuperset(old.nodes)


def _first_layers(pipelines: list[list[PipelineStageView]]) -> tuple[int, ...]:
    return tuple(stage.start for pipeline in pipelines for stage in pipeline)


def _next_model_state(old: SeenModel | None, model: ModelView, now: float) -> SeenModel | None:
    """Return what to remember of a model; None while it loads for the first time."""
    if model.state == "serving":
        # While only retiring pipelines serve it, it has not moved yet.
        nodes = _ready_nodes(model) or (old.nodes if old else ())
        first_layers = _first_layers(model.retiring or model.pipelines)
        return SeenModel("loaded", nodes, first_layers=first_layers)
    if model.state == "stopping":
        return old
    if old is None or old.state != "loaded":
        # It did not serve before either.
        if model.is_blocked and not (old and model.absent):
            return SeenModel("failed", down_at=old.down_at if old else None)
        return old
    # It has stopped serving, but stays "loaded" for `MIN_INTERRUPTION_S`.
    down_at = now if old.down_at is None else old.down_at
    if now - down_at < MIN_INTERRUPTION_S:
        return replace(old, down_at=down_at)
    has_failed = model.is_blocked and not model.absent
    return SeenModel("failed" if has_failed else "interrupted", down_at=down_at)


def _ready_pipelines(pipelines: list[list[PipelineStageView]]) -> list[list[PipelineStageView]]:
    return [pipeline for pipeline in pipelines if all(stage.state == "ready" for stage in pipeline)]


def _ready_nodes(model: ModelView) -> tuple[str, ...]:
    """Return the nodes that serve a model; empty until one of its current pipelines is ready."""
    ready = _ready_pipelines(model.pipelines)
    if 0 < len(ready) < len(model.pipelines):
        ready += _ready_pipelines(model.retiring)  # They serve until all the others do.
    return tuple(sorted({stage.node for pipeline in ready for stage in pipeline}))


def _classify_model_change(old: SeenModel | None, new: SeenModel) -> EventKind | None:
    if old and old.state == new.state:
        return "moved" if old.nodes != new.nodes else None
    if new.state == "loaded":
        return "recovered" if old else "loaded"
    return new.state
