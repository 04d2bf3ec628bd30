"""Makes a pipeline's steps smaller, as the verdicts on lost engines say. Times are in seconds.

A system that kills an engine for lack of memory seldom says so, so the next session always begins
with a smaller token budget. A verdict against the batch also halves the requests that may share a
step, until one against a lone request or the machine shows that sharing is not the cause.
"""

import math

from pxd.pipeline.blame import BATCH_FAULT_S
from pxd.scheduler.memory_pressure import MemoryPressure
from pxd.wire import Verdict

CRASH_WINDOW_S = 600.0
"""For this long after a death, new sessions begin with smaller steps."""


class CrashLimits:
    """The limits of one pipeline. They outlast its sessions."""

    def __init__(self) -> None:
        self._died_at = -math.inf
        self._max_rows = 0
        self._max_rows_until = -math.inf

    def obey(self, verdict: Verdict, now: float, *, is_last_attempt: bool) -> None:
        """Take the verdict on a death in clients' requests. After a lone culprit's last attempt,
        the cause is gone, and so steps need not be smaller."""
        is_cause_gone = is_last_attempt and verdict.is_alone and not verdict.is_machine_fault
        self._died_at = -math.inf if is_cause_gone else now
        if verdict.is_batch_fault:
            self._max_rows = len(verdict.culprits) // 2
            self._max_rows_until = now + BATCH_FAULT_S
        elif verdict.is_alone or verdict.is_machine_fault:
            self._max_rows = 0

    def get_max_rows(self, now: float) -> int:
        """Return how many requests may share a step; 0 for no limit."""
        return self._max_rows if now < self._max_rows_until else 0

    def shrink_steps(self, pressure: MemoryPressure, now: float) -> None:
        """Lower a new session's token budget to a sixteenth, if an engine has died recently.

        A request has only two retries, so the budget has to fall far at once. It rises again as
        steps succeed.
        """
        if now < self._died_at + CRASH_WINDOW_S:
            pressure.shrink(pressure.max_tokens // 4, running=1)
