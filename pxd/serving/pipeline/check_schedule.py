"""Decides when a stage checks itself. Times are in seconds."""

import math

INTERVAL_S = 60.0
AFTER_OFFLOADING_S = 30.0
"""Not at once: one check then covers several copies, and delays no agent's next turn."""
MAX_SHARE = 0.008
"""The share of the time that regular checks may take. Intervals are stretched to keep it."""
MAX_SHARE_FAILING, MIN_INTERVAL_S = 0.1, 1.0
"""The limits while steps fail."""


class CheckSchedule:
    """A stage in use checks itself every `INTERVAL_S`. It does so earlier if a step has failed, or
    if it has offloaded KV blocks, which outlive the process only after a check."""

    def __init__(self, now: float) -> None:
        self._last = now
        self._seconds = self._previous_seconds = 0.0
        self._interval = math.inf
        self._failed = self._running = self._hurried = False
        self._offloaded = self._committing = False

    @property
    def has_unchecked_blocks(self) -> bool:
        """Whether some offloaded KV blocks would not outlive the process."""
        return self._offloaded or self._committing

    def hurry(self) -> None:
        """Check offloaded blocks at once from now on, whatever that costs."""
        self._hurried = True

    def used(self) -> None:
        self._interval = min(self._interval, INTERVAL_S)

    def offloaded(self, now: float) -> None:
        self._offloaded = True
        self._interval = min(self._interval, INTERVAL_S, now + AFTER_OFFLOADING_S - self._last)

    def step_failed(self) -> None:
        self._failed = True

    def begin(self, now: float) -> bool:
        """Whether a check is due. If so, the caller runs it and calls `done`."""
        interval = max(self._interval, self._seconds / MAX_SHARE)
        if self._failed:
            interval = min(interval, max(MIN_INTERVAL_S, self._seconds / MAX_SHARE_FAILING))
        if self._hurried and self._offloaded:
            interval = 0.0
        if self._running or now < self._last + interval:
            return False
        self._interval, self._failed, self._running = math.inf, False, True
        self._committing, self._offloaded = self._offloaded, False
        return True

    def done(self, now: float, seconds: float) -> None:
        """`seconds` is how long the check took."""
        # One check that was held up, as by swapping, must not postpone the next for an hour.
        self._seconds = min(seconds, 2 * self._previous_seconds or INTERVAL_S * MAX_SHARE)
        self._last, self._previous_seconds, self._running = now, seconds, False
        self._committing = False
