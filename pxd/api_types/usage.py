"""Defines the reports of who has used the cluster, and of who is using it now."""

from typing import Annotated, Literal

import msgspec

from pxd.bounds import Count, Identifier, Measure, Name, Reason

RECENT_DAYS = 30
"""How many days of usage the screens show. `pxd key usage --json` has all."""


class MissingNode(msgspec.Struct, frozen=True, kw_only=True):
    """A machine whose part a report lacks, wholly or partly."""

    id: str
    name: str
    reason: str
    """Completes a sentence that begins with the name, such as "is offline"."""
    counted_until: float | None = None
    """In a report of usage, the time of its latest counts that the report has, in Unix time."""


class UsageRow(msgspec.Struct, frozen=True, kw_only=True):
    """What one API key has used of one model on one day, through all machines."""

    day: str
    """In UTC, as YYYY-MM-DD."""
    key: str | None
    """The key's name; None for the requests without a key."""
    key_id: str | None
    """Tells apart keys that have had the same name."""
    key_state: Literal["valid", "expired", "revoked"] | None
    model: str
    requests: int
    input_tokens: int
    cached_tokens: int
    """How many of the `input_tokens` came from the prefix cache."""
    output_tokens: int


class KeyBudget(msgspec.Struct, frozen=True, kw_only=True):
    """The limits on a valid key's tokens. None means that it has no such limit."""

    key: str
    key_id: str
    tokens_per_day: int | None
    spent_today: int
    """Uncached input and output tokens, since midnight in UTC."""
    renews_at: int
    """The next midnight in UTC, in Unix time."""
    max_tokens: int | None


class UsageReport(msgspec.Struct, frozen=True, kw_only=True):
    usage: list[UsageRow]
    """By day, key and model."""
    recent_since: str
    """The first of the last `RECENT_DAYS` days."""
    missing: list[MissingNode]
    warnings: list[str]
    """Sentences about machines that count, but cannot save their counts."""
    budgets: list[KeyBudget] = []


class RequestView(msgspec.Struct, frozen=True, kw_only=True):
    """A client's request that has not ended. It has nothing of its prompt or output."""

    id: Identifier
    """The id in its response, without the API's prefix, and in the log."""
    client_request_id: Name | None
    """Its `X-Request-Id` header."""
    key: Name | None
    """The name of its API key."""
    model: Name
    machine: Name = ""
    """The name of the machine that its client is connected to."""
    age_s: Measure
    input_tokens: Count
    """0 until a pipeline has accepted it."""
    output_tokens: Count
    state: Literal["running", "waiting"]
    reason: Reason
    """Why it waits; empty while it runs."""
    is_background: bool = False
    """Whether it belongs to a batch job, and so yields to all other requests."""


class RequestList(msgspec.Struct, frozen=True, kw_only=True):
    requests: list[RequestView]
    """The oldest first."""
    missing: list[MissingNode]


class RequestRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    id: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]
