"""Puts events into words, for `pxd events`, `pxd status`, the page and the log."""

__lazy_modules__ = ["pxd.views.tables", "rich.table"]

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import assert_never

import msgspec
from rich.table import Table

from pxd.api_types.events import Event, EventKind
from pxd.api_types.status import NodeView
from pxd.views.formats import disambiguate_names, format_duration, format_list, sanitize
from pxd.views.tables import AMBER, GREY, WrappedText

WARNING_EVENTS: frozenset[EventKind] = frozenset(
    {"crashed", "isolated", "died", "missing", "interrupted", "failed", "engine_failed", "lost"}
)
ROUTINE_EVENTS: frozenset[EventKind] = frozenset({"loaded", "unloaded", "moving", "moved"})
"""These are frequent where models load on demand, so they never displace the other kinds."""
MAX_EVENTS_PER_SUBJECT = 100


def format_event(event: Event, names: Mapping[str, str]) -> str:
    """Describe an event in one sentence.

    `names` maps peer ids to current names. Other machines keep the name recorded in the event.
    """
    if event.kind == "engine_failed" and event.reason:
        return sanitize(event.reason)
    node_names = []
    for peer_id, recorded_name in event.nodes.items():
        short_id = f"~{peer_id[-5:]}"
        node_names.append(names.get(peer_id) or recorded_name or short_id)
    sentence = _describe_event(event, format_list(sorted(node_names)))
    if event.reason:
        sentence += f" {event.reason}" if event.kind == "changed" else f": {event.reason}"
    return sanitize(sentence)


def _describe_event(event: Event, who: str) -> str:
    span = "" if event.since is None else format_duration(max(1, round(event.at - event.since)))
    after = f" after {span}" if span else ""
    on = f" on {who}" if who else ""
    model = event.model
    requests = "a request" if event.count == 1 else f"{event.count} requests"
    were = "was" if event.count == 1 else "were"
    match event.kind:
        case "started":
            return f"{who} started; it was down for {span}" if span else f"{who} started"
        case "stopped" | "left":
            return f"{who} was stopped"
        case "crashed":
            return f"{who} exited unexpectedly around this time"
        case "woke":
            return f"{who} woke up; it was asleep or paused for {span}"
        case "isolated":
            return f"{who} has lost contact with all other machines"
        case "rejoined":
            return f"{who} was cut off from the other machines for about {span}"
        case "joined":
            return f"{who} joined"
        case "met":
            return f"discovered {who}"
        case "died":
            return f"{who} went offline"
        case "missing":
            return f"{who} is offline; this machine did not see it disconnect"
        case "lapsed":
            return f"{who} was out of reach for about {span}"
        case "returned":
            return f"{who} is online again{after}"
        case "restarted":
            return f"{who} restarted"
        case "removed":
            return f"{who} is no longer in the cluster"
        case "drained":
            return f"{who} is drained"
        case "undrained":
            return f"{who} is no longer drained"
        case "loaded":
            return f"{model} is loaded{on}"
        case "unloaded":
            return f"{model} is unloaded"
        case "moving":
            return f"{model} is moving"
        case "moved":
            return f"{model} now runs{on}"
        case "interrupted":
            return f"{model} is unavailable"
        case "failed":
            return f"{model} cannot be loaded"
        case "engine_failed":
            return f"{model} has failed"
        case "recovered":
            downtime = f", after {span} of downtime" if span else ""
            return f"{model} is loaded{on}{downtime}"
        case "resumed":
            return f"{requests} sent to {who} {were} interrupted and resumed"
        case "lost":
            return f"{requests} sent to {who} {were} lost"
        case "changed":
            return f"the key {event.key}, through {who}," if event.key else who
    assert_never(event.kind)


class EventLine(msgspec.Struct, frozen=True):
    """An event formatted for display. `time` is local, such as `Nov 21 10:00:30`."""

    time: str
    iso_time: str
    words: str
    is_warning: bool


def build_event_lines(events: Iterable[Event], nodes: Iterable[NodeView]) -> list[EventLine]:
    names = disambiguate_names({node.id: node.name for node in nodes})
    return [
        EventLine(
            time=f"{datetime.fromtimestamp(event.at):%b %d %H:%M:%S}",
            iso_time=datetime.fromtimestamp(event.at, UTC).isoformat(timespec="seconds"),
            words=format_event(event, names),
            is_warning=event.kind in WARNING_EVENTS,
        )
        for event in events
    ]


def build_event_table(lines: Iterable[EventLine]) -> Table:
    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(style=GREY, no_wrap=True)
    grid.add_column(overflow="fold")
    for line in lines:
        grid.add_row(line.time, WrappedText(line.words, AMBER if line.is_warning else ""))
    return grid


def select_recent_events(
    events: Sequence[Event], notable: int, routine: int, changes: int = 0
) -> tuple[Event, ...]:
    """Return up to `routine` routine events, `changes` changes and `notable` others, the latest.

    A flapping machine or model gets at most `MAX_EVENTS_PER_SUBJECT` of the notable ones.
    """
    routine_left = routine
    notable_left = notable
    changes_left = changes
    num_by_subject = Counter[str]()
    kept = []
    for event in reversed(events):
        if event.kind == "changed":
            if changes_left:
                changes_left -= 1
                kept.append(event)
            continue
        if event.kind in ROUTINE_EVENTS:
            if routine_left:
                routine_left -= 1
                kept.append(event)
            continue
        subject = event.model or "".join(event.nodes)
        num_by_subject[subject] += 1
        if notable_left and num_by_subject[subject] <= MAX_EVENTS_PER_SUBJECT:
            notable_left -= 1
            kept.append(event)
    return tuple(reversed(kept))
