"""Defines the JSON of the events that the status shows."""

from typing import Literal

import msgspec

from pxd.bounds import Timestamp

EventKind = Literal[
    # This node. It has `crashed` if it ended without being stopped. It is `isolated` if all others
    # fall silent at once.
    "started",
    "stopped",
    "crashed",
    "woke",
    "isolated",
    "rejoined",
    # Machines. This node has `met` those that were there before it, and finds `missing` those
    # that went while it was away. One that has `lapsed` was silent, and is back without a restart.
    "joined",
    "met",
    "died",
    "left",
    "missing",
    "lapsed",
    "returned",
    "restarted",
    "removed",
    "drained",
    "undrained",
    # Models.
    "loaded",
    "unloaded",
    "moving",
    "moved",
    "interrupted",
    "failed",
    "engine_failed",  # Its `reason` is the whole sentence.
    "recovered",
    # Requests.
    "resumed",
    "lost",
    # Keys, pins and settings. Its `reason` says what was done, on the machine in `nodes`.
    "changed",
]


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """Something that this node has observed. Times are seconds since the epoch, by its clock.

    A change has the time of the machine on which it was made.
    """

    at: Timestamp
    kind: EventKind
    nodes: dict[str, str] = {}
    """The affected machines, or those that run `model`: their names at the time, by peer id."""
    model: str = ""
    since: Timestamp | None = None
    """When the downtime that this event ends began, if known."""
    count: int = 0
    """The number of affected requests."""
    reason: str = ""
    key: str = ""
    """The name of the API key that has made a change; empty if none has."""
