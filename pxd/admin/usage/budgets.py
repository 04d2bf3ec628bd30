"""Knows what each API key has spent of its daily budget. It has no I/O and no clock."""

import math
from collections import Counter
from collections.abc import Iterable

from pxd.admin.usage.files import DAY_S, SheetRow, day_of, format_day
from pxd.cluster.api_keys import ApiKey
from pxd.serving.requests.generation import BudgetExceeded
from pxd.views.formats import format_duration, sanitize
from pxd.views.messages import with_lines

MAX_COPIED_ROWS = 200_000
"""How many rows of other members count on one day, so that none can exhaust the memory."""


class Spending:
    """Sums the charged tokens of each key on one `day`, so that a request's check is one lookup.

    It may be told of a row any number of times, and of its versions in any order.
    """

    def __init__(self) -> None:
        self.day = ""
        self._rows: dict[int, int] = {}
        """The charged tokens of each row, by a hash of its sheet, key and model."""
        self._totals = Counter[str]()
        """By key id."""

    def begin(self, day: str) -> None:
        """Forget all counts. The caller then passes the sheets of `day` to `observe`."""
        self.day = day
        self._rows.clear()
        self._totals.clear()

    def observe(self, name: str, rows: Iterable[SheetRow], *, is_own: bool) -> None:
        """Count rows of the sheet `name`, if it is of `day`."""
        if day_of(name) != self.day:
            return
        charged = self._rows
        for row in rows:
            row_id = hash((name, row.key_id, row.key, row.model))
            added = row.counts.charged_tokens - charged.get(row_id, 0)
            if added > 0 and (is_own or row_id in charged or len(charged) < MAX_COPIED_ROWS):
                charged[row_id] = row.counts.charged_tokens
                self._totals[row.key_id] += added

    def spent_by(self, key: ApiKey) -> int:
        return self._totals[key.id]

    def require_budget(self, key: ApiKey | None, now: float) -> None:
        """Raise `BudgetExceeded` if the key has used up today's tokens."""
        if key is None or not key.tokens_per_day:
            return
        if self.spent_by(key) < key.tokens_per_day:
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
