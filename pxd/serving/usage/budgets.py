"""Knows what each API key has spent of its daily budget. It has no I/O and no clock."""

import math
from collections import Counter
from collections.abc import Iterable

from pxd.cluster.api_keys import ApiKey
from pxd.serving.requests.generation import BudgetExceeded
from pxd.serving.usage.files import DAY_S, SheetRow, day_of, format_day
from pxd.views.formats import format_duration, sanitize
from pxd.views.messages import with_lines

MAX_COPIED_ROWS = 200_000
"""How many rows of other members count on one day, so that none can exhaust the memory."""


class Spending:
    """Sums the charged tokens of each key, by day, so that a request's check is one lookup.

    It may be told of a row any number of times, and of its versions in any order.
    """

    def __init__(self) -> None:
        self._rows: dict[str, dict[int, int]] = {}
        """By day: the charged tokens of each row, by a hash of its sheet, key and model."""
        self._totals: dict[str, Counter[str]] = {}
        """By day and key id."""

    def clear(self) -> None:
        self._rows.clear()
        self._totals.clear()

    def observe(self, name: str, rows: Iterable[SheetRow], now: float, *, is_own: bool) -> None:
        """Count rows of the sheet `name`, unless its day has passed."""
        today = format_day(now)
        day = day_of(name)
        if day < today:
            return
        for past in [known for known in self._rows if known < today]:
            del self._rows[past], self._totals[past]
        charged = self._rows.setdefault(day, {})
        totals = self._totals.setdefault(day, Counter())
        for row in rows:
            row_id = hash((name, row.key_id, row.key, row.model))
            added = row.counts.charged_tokens - charged.get(row_id, 0)
            if added > 0 and (is_own or row_id in charged or len(charged) < MAX_COPIED_ROWS):
                charged[row_id] = row.counts.charged_tokens
                totals[row.key_id] += added

    def spent_today(self, key: ApiKey, now: float) -> int:
        totals = self._totals.get(format_day(now))
        return totals[key.id] if totals else 0

    def require_budget(self, key: ApiKey | None, now: float) -> None:
        """Raise `BudgetExceeded` if the key has used up today's tokens."""
        if key is None or not key.tokens_per_day:
            return
        if self.spent_today(key, now) < key.tokens_per_day:
            return
        renews_at = find_next_day(now)
        wait_s = math.ceil(renews_at - now)
        message = with_lines(
            f"The API key {sanitize(key.name)} has used up its {key.tokens_per_day:,} tokens per "
            f"day. It may go on at {format_day(renews_at)} 00:00 UTC, in {format_duration(wait_s)}",
            "The person who runs pxd can raise its budget",
        )
        raise BudgetExceeded(message, wait_s)


def find_next_day(now: float) -> int:
    """Return the Unix time of the next midnight in UTC."""
    return (int(now) // DAY_S + 1) * DAY_S
