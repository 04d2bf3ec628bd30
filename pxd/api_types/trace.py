"""Describes when each stage computed each step, for `pxd bench --trace`.

These values hold counts and times, but no text and no token ids. Times are in seconds on the
monotonic clock of the node that took them, which begins anew with each start of its daemon.
"""

from typing import Annotated, Literal

import msgspec

from pxd.bounds import Count, Identifier, Name

MAX_LOGGED_STEPS = 4096
"""How many of its latest steps a node remembers. That is several seconds even for a tiny model, and
a trace reads them once a second."""

ClockTime = Annotated[float, msgspec.Meta(ge=-1e12, le=1e12)]


class TracedStage(msgspec.Struct, frozen=True, array_like=True):
    """Stage number `index` of a pipeline, which runs the layers [start, end)."""

    model: Name
    pipeline: Identifier
    index: Count
    num_stages: Count
    start: Count
    end: Count


class StepSpan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One step on one stage. It waits from `arrived_at` to `started_at` for the step before it."""

    stage: TracedStage
    session: Count
    step: Count
    arrived_at: ClockTime
    started_at: ClockTime
    ended_at: ClockTime
    prefill_tokens: Count
    decodes: Count
    """How many requests get their next token."""
    draft_tokens: Count


class StepReturn(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The arrival of a step's sampled tokens at the head, which is on the first stage's node."""

    pipeline: Identifier
    session: Count
    step: Count
    arrived_at: ClockTime


QueueKind = Literal["key-limit", "pipeline"]
"""A request waits at its ingress for its API key's limit, and then at a head for its admission."""


class QueueWait(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The time that one request has spent in a queue, noted as it left."""

    kind: QueueKind
    seconds: Annotated[float, msgspec.Meta(ge=0, le=1e12)]


class LogPosition(msgspec.Struct, frozen=True):
    """A place in a node's log of steps."""

    boot: Identifier
    """Differs for each start of the daemon."""
    count: Count
    """How many entries come before it."""


class StepChunk(msgspec.Struct, frozen=True):
    """The entries of a node's log since some position."""

    now: ClockTime
    end: LogPosition
    spans: Annotated[tuple[StepSpan, ...], msgspec.Meta(max_length=MAX_LOGGED_STEPS)] = ()
    returns: Annotated[tuple[StepReturn, ...], msgspec.Meta(max_length=MAX_LOGGED_STEPS)] = ()
    waits: Annotated[tuple[QueueWait, ...], msgspec.Meta(max_length=MAX_LOGGED_STEPS)] = ()
    num_lost: Count = 0
    """How many entries the node had already forgotten."""


class NodeReading(msgspec.Struct, frozen=True):
    """One node's reply. `asked_at` and `answered_at` are on the clock of the node that asked."""

    node: Identifier
    name: str
    asked_at: float
    answered_at: float
    chunk: StepChunk | None
    """None if the node has not answered."""


class ClusterReading(msgspec.Struct, frozen=True):
    """The replies of all members, as one node has collected them."""

    boot: Identifier
    """That node's, since the readings' times are on its clock."""
    nodes: tuple[NodeReading, ...]
