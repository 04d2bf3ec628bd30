"""Makes a node give up a model for a while when it keeps failing there. Times are in seconds."""

import math
from collections import deque

from pxd.cluster.records import MAX_QUARANTINED, Quarantine

FAILURES, FAILED_LOADS = 5, 3
WITHIN_S = 600.0
PAUSES_S = (60.0, 300.0, 900.0, 3600.0)
SOUND_AFTER_S = 3600.0
"""After this time without a failure, the next pause is the shortest one again."""


class _Case:
    """The failures of one model's stages here. Others should run it until `until`."""

    def __init__(self) -> None:
        self.failures: deque[float] = deque(maxlen=FAILURES)
        self.failed_check = -math.inf
        self.pauses = 0
        self.until = -math.inf
        self.reason = ""


class CrashLoopBackoff:
    """Counts dead executors and failed loads. After some within `WITHIN_S` the node is unfit for
    the model for a while, and each time for longer."""

    def __init__(self) -> None:
        self._cases: dict[str, _Case] = {}

    def failed(self, model: str, now: float, why: str, enough: int = FAILURES) -> None:
        """Note a failure. `enough` are needed, as a load may take minutes to fail."""
        case = self._cases.setdefault(model, _Case())
        if now < case.until:
            # The stage keeps running until another node replaces it.
            return
        case.failures.append(now)
        if len(case.failures) < enough or now - case.failures[-enough] > WITHIN_S:
            return
        if now - case.until > SOUND_AFTER_S:
            case.pauses = 0
        pause = PAUSES_S[min(case.pauses, len(PAUSES_S) - 1)]
        case.pauses += 1
        case.until = now + pause
        case.reason = f"it keeps failing: {why[:200]}; it tries again in {pause / 60:g} min"
        case.failures.clear()

    def failed_check(self, model: str, now: float, why: str) -> None:
        """Note a failed self-check. A second one within `SOUND_AFTER_S` shows that a restart does
        not help."""
        case = self._cases.setdefault(model, _Case())
        again, case.failed_check = now - case.failed_check <= SOUND_AFTER_S, now
        self.failed(model, now, why, 1 if again else FAILURES)

    def reset(self) -> None:
        """Forget all failures, because a person asked for another try."""
        self._cases.clear()

    def quarantined(self, now: float) -> tuple[Quarantine, ...]:
        """The models that this node must not run now."""
        found = [
            Quarantine(name, case.reason) for name, case in self._cases.items() if now < case.until
        ]
        return tuple(sorted(found)[:MAX_QUARANTINED])
