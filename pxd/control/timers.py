"""Tells for how long conditions have held, and when `reconcile` has to run again."""

import math
from collections.abc import Hashable, Mapping


class Timers:
    """The timers of one call of `reconcile`, at the time `now`. Any hashable value names a timer.

    A timer keeps running only while every call of `reconcile` polls it with `keep_running` or
    `has_lasted`. So this fires after five seconds of uninterrupted failure, and needs no reset:

        if has_failed and timers.has_lasted(("failed", name), 5.0):
            ...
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
        """Start or continue a timer, and return its start time. `restart` drops earlier time."""
        started_at = self.now if restart else self._previous_start_times.get(condition, self.now)
        return self.start_times.setdefault(condition, started_at)

    def has_lasted(self, condition: Hashable, seconds: float) -> bool:
        """Note that a condition holds; return whether it has for so long."""
        return self.is_past(self.keep_running(condition) + seconds)

    def is_counting_down(self, condition: Hashable, seconds: float) -> bool:
        """Whether an earlier call started a timer less than `seconds` ago. If so, it runs on."""
        started_at = self._previous_start_times.get(condition)
        if started_at is None or self.is_past(started_at + seconds):
            return False
        self.keep_running(condition)
        return True

    def is_past(self, time: float) -> bool:
        """Return whether `time` has come. If not, ask to be woken up by then."""
        if self.now < time:
            self.wake_at = min(self.wake_at, time)
        return self.now >= time
