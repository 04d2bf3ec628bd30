"""Tells for how long conditions have held, and when `reconcile` has to run again."""

import math
from collections.abc import Hashable, Mapping


class Timers:
    """The timers of one call of `reconcile`, at `now`. A condition is any hashable value.

    Asking has side effects. A timer runs only while every call of `reconcile` passes its condition
    to `keep_running` or `has_lasted`. Skipping that once, even by short-circuiting, resets the
    timer.
    """

    def __init__(self, previous_start_times: Mapping[Hashable, float], now: float) -> None:
        self.now = now
        self.start_times: dict[Hashable, float] = {}
        """When each condition that holds began; `previous_start_times` of the next call."""
        self.wake_at = math.inf
        """The next time at which an answer of this call changes."""
        self._previous_start_times = previous_start_times

    def was_running(self, condition: Hashable) -> bool:
        """Whether a condition held in the last call."""
        return condition in self._previous_start_times

    def keep_running(self, condition: Hashable, *, restart: bool = False) -> float:
        """Note that a condition holds, and return since when. `restart` ignores earlier calls of
        `reconcile`."""
        began = self.now if restart else self._previous_start_times.get(condition, self.now)
        return self.start_times.setdefault(condition, began)

    def has_lasted(self, condition: Hashable, seconds: float) -> bool:
        """Note that a condition holds; return whether it has for so long."""
        return self.is_past(self.keep_running(condition) + seconds)

    def is_past(self, time: float) -> bool:
        """Return whether `time` has come. If not, ask to be woken up by then."""
        if self.now < time:
            self.wake_at = min(self.wake_at, time)
        return self.now >= time
