"""Turns a usage report into the rows and notes that `pxd key usage` and the page show."""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from pxd.api_types.usage import KeyBudget, MissingNode, UsageReport, UsageRow
from pxd.views.formats import disambiguate_names, sanitize

NO_KEY = "(no key)"
COUNT_HEADERS = ("requests", "input", "cached", "output")
COUNTS_NOTE = "Input, cached and output are tokens. Input includes cached. Days are in UTC."


class UsageLine(NamedTuple):
    """A table's row. A total has neither a day nor a model."""

    day: str
    key: str
    model: str
    counts: tuple[str, ...]
    """In the order of `COUNT_HEADERS`."""


def list_usage_by_day(rows: Sequence[UsageRow]) -> list[UsageLine]:
    labels = _label_keys(rows)
    return [
        UsageLine(row.day, labels[row.key_id or ""], sanitize(row.model), _format_sums([row]))
        for row in rows
    ]


def list_usage_by_key(rows: Sequence[UsageRow]) -> list[UsageLine]:
    """Return each key's total, with the most tokens first."""
    labels = _label_keys(rows)
    by_key: dict[str, list[UsageRow]] = {}
    for row in rows:
        by_key.setdefault(labels[row.key_id or ""], []).append(row)
    ranked = sorted(by_key, key=lambda label: -sum_tokens(by_key[label]))
    return [UsageLine("", label, "", _format_sums(by_key[label])) for label in ranked]


def sum_tokens(rows: Iterable[UsageRow]) -> int:
    return sum(row.input_tokens + row.output_tokens for row in rows)


def _label_keys(rows: Sequence[UsageRow]) -> dict[str, str]:
    """Return a unique label for each key, by its id. A name can be used again after its key."""
    labels = {}
    for row in rows:
        state = f" ({row.key_state})" if row.key_state in ("expired", "revoked") else ""
        labels[row.key_id or ""] = format_key_name(row.key) + state
    return disambiguate_names(labels)


def format_key_name(name: str | None) -> str:
    return NO_KEY if name is None else sanitize(name)


def _format_sums(rows: Sequence[UsageRow]) -> tuple[str, ...]:
    counts = (
        (row.requests, row.input_tokens, row.cached_tokens, row.output_tokens) for row in rows
    )
    return tuple(f"{sum(column):,}" for column in zip(*counts, strict=True))


def format_token_limits(tokens_per_day: int | None, max_tokens: int | None) -> str:
    limits = [f"{tokens_per_day:,} tokens per day"] if tokens_per_day else []
    if max_tokens:
        limits.append(f"{max_tokens:,} output tokens per response")
    return ", ".join(limits)


def describe_budget(budget: KeyBudget) -> str:
    limits = format_token_limits(budget.tokens_per_day, budget.max_tokens)
    sentence = f"{sanitize(budget.key)} may use {limits}"
    if not budget.tokens_per_day:
        return f"{sentence}."
    is_spent = budget.spent_today >= budget.tokens_per_day
    consequence = " It is refused until 00:00 UTC." if is_spent else ""
    return f"{sentence}, and has spent {budget.spent_today:,} today.{consequence}"


def list_usage_warnings(report: UsageReport) -> list[str]:
    warnings = (sanitize(f"{warning}.") for warning in report.warnings)
    return [*map(_explain_missing_usage, report.missing), *warnings]


def _explain_missing_usage(node: MissingNode) -> str:
    [sentence] = explain_missing([node], "These numbers may be incomplete")
    if node.counted_until is None:
        return sentence
    until = datetime.fromtimestamp(node.counted_until, UTC)
    return f"{sentence} It is counted up to its last known request, at {until:%Y-%m-%d %H:%M} UTC."


def explain_missing(missing: Iterable[MissingNode], consequence: str) -> list[str]:
    return [sanitize(f"{consequence}: {node.name} {node.reason}.") for node in missing]
