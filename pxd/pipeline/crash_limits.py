"""Makes a pipeline's steps smaller after verdicts on lost engines. Times are in seconds.

A system that kills an engine for lack of memory seldom says so, and a faulty kernel may crash only
when several requests share a step. The head cannot tell those from a bad prompt, so it tries the
remedies in turn:

1. After a death, the next session begins with a smaller token budget.
2. After a second death in a shared step, only half as many requests may share one.
3. A death in a suspect's own step shows that sharing is not the cause, and lifts that limit. If it
   is the suspect's last attempt, smaller steps have not helped either, and are given up too.

An error that leaves the engine unusable, as CUDA's do, is a death too.

This module has no I/O and no clock.
"""

import math
from collections.abc import Sequence
from typing import Protocol

from pxd.scheduler.memory_pressure import MemoryPressure
from pxd.wire import Verdict

CRASH_WINDOW_S = 600.0
"""For this long after a death, new sessions begin with smaller steps, and another death counts as a
repetition."""
CONCURRENCY_LIMIT_S = 3600.0
"""How long fewer requests share a step. Finding out that the fault is still there costs two loads,
and a cause that has passed costs throughput for this long."""


class Culprit(Protocol):
    is_self_test: bool
    is_last_attempt: bool
    num_engine_failures: int


class CrashLimits:
    """The limits of one pipeline. They outlast its sessions."""

    def __init__(self) -> None:
        self._died_at = -math.inf
        self._shared_death_at = -math.inf
        self._max_rows = 0

    def record(self, verdict: Verdict, culprits: Sequence[Culprit], now: float) -> None:
        """Note the verdict on a death. `culprits` are those of its culprits that still run."""
        # A death in the self-test counts as a failed load, which changes the next load instead.
        if all(culprit.is_self_test for culprit in culprits):
            return
        self._died_at = now
        if (num_rows := len(verdict.culprits)) > 1:
            is_repeated = self.get_max_rows(now) or now < self._shared_death_at + CRASH_WINDOW_S
            self._max_rows = num_rows // 2 if is_repeated else 0
            self._shared_death_at = now
        elif verdict.is_alone and culprits[0].num_engine_failures:
            self._shared_death_at = -math.inf
            if culprits[0].is_last_attempt and not verdict.is_machine_fault:
                self._died_at = -math.inf

    def get_max_rows(self, now: float) -> int:
        """Return how many requests may share a step; 0 for no limit."""
        return self._max_rows if now < self._shared_death_at + CONCURRENCY_LIMIT_S else 0

    def shrink_steps(self, pressure: MemoryPressure, now: float) -> None:
        """Lower a new session's token budget to a sixteenth, if an engine has died recently.

        A request has only two retries, so the budget has to fall far at once. It rises again as
        steps succeed.
        """
        if now < self._died_at + CRASH_WINDOW_S:
            pressure.shrink(pressure.max_tokens // 4, running=1)
