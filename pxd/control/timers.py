"""Tells for how long conditions have held, and when `reconcile` has to run again."""

import math
from collections.abc import Hashable, Mapping


class Timers:
    """The timers of one call of `reconcile`, at `now`. A condition is any hashable value. It holds
    for as long as each call names it."""

    def __init__(self, before: Mapping[Hashable, float], now: float) -> None:
        self.now = now
        self.since: dict[Hashable, float] = {}
        """When each condition that holds began; `before` of the next call."""
        self.wake_at = math.inf
        """The next time at which an answer of this call changes."""
        self._before = before

    def held(self, condition: Hashable) -> bool:
        """Whether a condition held in the last call."""
        return condition in self._before

    def began(self, condition: Hashable, *, anew: bool = False) -> float:
        """Note that a condition holds; return since when."""
        began = self.now if anew else self._before.get(condition, self.now)
        return self.since.setdefault(condition, began)

    def has_lasted(self, condition: Hashable, seconds: float) -> bool:
        """Note that a condition holds; return whether it has for so long."""
        return self.is_past(self.began(condition) + seconds)

    def is_past(self, time: float) -> bool:
        if self.now < time:
            self.wake_at = min(self.wake_at, time)
        return self.now >= time
