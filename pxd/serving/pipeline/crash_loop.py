"""Quarantines a model on a node for a while when it keeps failing there. Times are in seconds."""

import math
from collections import deque

from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import MAX_QUARANTINE_REASON, MAX_QUARANTINED, Quarantine

FAILURES, FAILED_LOADS = 5, 3
WITHIN_S = 600.0
PAUSES_S = (60.0, 300.0, 900.0, 3600.0)
RESET_AFTER_S = 3600.0
"""After this time without a failure, the next pause is the shortest one again."""


class _History:
    """The failures of one model's stages here. Others should run it until `until`."""

    def __init__(self) -> None:
        self.failures: deque[float] = deque(maxlen=FAILURES)
        self.failed_check = -math.inf
        self.pauses = 0
        self.until = -math.inf
        self.reason = self.advice = ""
        self.refused_files: str | None = None
        self.lacks_files = False


class CrashLoopBackoff:
    """Counts dead executors and failed loads. After some within `WITHIN_S` the model is quarantined
    on this node for a while, and each time for longer."""

    def __init__(self) -> None:
        self._histories: dict[str, _History] = {}

    def failed(
        self,
        model: str,
        now: float,
        why: str,
        threshold: int = FAILURES,
        *,
        lacks_files: bool = False,
    ) -> None:
        """Note a failure. `threshold` are needed, as a load may take minutes to fail."""
        history = self._histories.setdefault(model, _History())
        if now < history.until:
            # The stage keeps running until another node replaces it.
            return
        history.failures.append(now)
        history.lacks_files = lacks_files
        if len(history.failures) < threshold or now - history.failures[-threshold] > WITHIN_S:
            return
        if now - history.until > RESET_AFTER_S:
            history.pauses = 0
        pause = PAUSES_S[min(history.pauses, len(PAUSES_S) - 1)]
        history.pauses += 1
        history.until = now + pause
        history.reason = f"it keeps failing: {why[:200]}; paused for {pause / 60:g} min"
        history.failures.clear()

    def refused(self, model: ModelPlan, now: float, why: str) -> None:
        """Note that the executor refuses a model's files, which gets the longest pause at once."""
        history = self._histories[model.name] = _History()
        history.until, history.refused_files = now + PAUSES_S[-1], model.spec.files_digest
        history.reason = f"its engine rejects it: {why[:200]}"

    def advise(self, model: str, advice: str) -> None:
        """Set what the reason of a model's quarantine ends with, after a failure."""
        self._histories[model].advice = advice and f"; {advice}"

    def planned(self, model: ModelPlan) -> None:
        """Forget a refusal of other files than the model has now."""
        history = self._histories.get(model.name)
        if history and history.refused_files not in (None, model.spec.files_digest):
            del self._histories[model.name]

    def member_joined(self) -> None:
        """Forget failures to get a model's files, as the new member may have them."""
        self._histories = {
            name: history for name, history in self._histories.items() if not history.lacks_files
        }

    def failed_check(self, model: str, now: float, why: str) -> None:
        """Note a failed health check. A second one within `RESET_AFTER_S` shows that a restart does
        not help."""
        history = self._histories.setdefault(model, _History())
        again, history.failed_check = now - history.failed_check <= RESET_AFTER_S, now
        self.failed(model, now, why, 1 if again else FAILURES)

    def reset(self) -> None:
        """Forget all failures, because a person asked for another try."""
        self._histories.clear()

    def quarantined(self, now: float) -> tuple[Quarantine, ...]:
        """The models that this node must not run now."""
        found = [
            Quarantine(name, (history.reason + history.advice)[:MAX_QUARANTINE_REASON])
            for name, history in self._histories.items()
            if now < history.until
        ]
        return tuple(sorted(found)[:MAX_QUARANTINED])
