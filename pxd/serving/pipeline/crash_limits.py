"""Makes a pipeline's steps smaller after its engines have died in steps. Times are in seconds.

A system that kills an engine for lack of memory seldom says so, and a faulty kernel may crash only
when several requests share a step. The head cannot tell those from a bad prompt, so it tries the
remedies in turn:

1. After a death, the next session begins with a smaller token budget.
2. After a second death, it also runs half as many requests at once as it did then.
3. If an engine dies even under a request that ran alone, that request is at fault. The limits have
   not helped, so they are lifted, and other requests do not pay for them.

This module has no I/O and no clock.
"""

import math

from pxd.scheduler.memory_pressure import MemoryPressure

CRASH_WINDOW_S = 600.0
"""For this long after a death, new sessions begin with smaller steps, and another death counts as a
repetition."""
CONCURRENCY_LIMIT_S = 3600.0
"""How long fewer requests run at once. Finding out that the fault is still there costs two loads,
and a cause that has passed costs throughput for this long."""


class CrashLimits:
    """The limits of one pipeline. They outlast its sessions."""

    def __init__(self) -> None:
        self._died_at = -math.inf
        self._max_running = 0

    def record_death(self, now: float, num_running: int, *, was_isolated: bool) -> None:
        """Note a death during a step. `was_isolated` says that a suspect had the pipeline alone."""
        if was_isolated:
            self._died_at = -math.inf
            self._max_running = 0
            return
        limit = self.get_max_running(now)
        is_repeated = limit > 0 or now < self._died_at + CRASH_WINDOW_S
        self._max_running = num_running // 2 if is_repeated and num_running > 1 else limit
        self._died_at = now

    def get_max_running(self, now: float) -> int:
        """Return how many requests may run at once; 0 for no limit."""
        return self._max_running if now < self._died_at + CONCURRENCY_LIMIT_S else 0

    def shrink_steps(self, pressure: MemoryPressure, now: float) -> None:
        """Lower a new session's token budget to a sixteenth, if an engine has died recently.

        A request has only two retries, so the budget has to fall far at once. It rises again as
        steps succeed.
        """
        if now < self._died_at + CRASH_WINDOW_S:
            pressure.shrink(pressure.max_tokens // 4, running=1)
