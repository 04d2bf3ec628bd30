"""Quarantines a model on a node for a while when it keeps failing there. Times are in seconds.

The node publishes its quarantines, and the leader then plans those models on other nodes.
"""

import math
from collections import deque

from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import MAX_QUARANTINE_REASON, MAX_QUARANTINED, Quarantine

FAILURES = 5
FAILED_LOADS = 3
"""How many executor deaths, or failed loads, within `WITHIN_S` lead to a quarantine."""
WITHIN_S = 600.0
PAUSES_S = (60.0, 300.0, 900.0, 3600.0)
"""The lengths of successive quarantines. The last one repeats."""
RESET_AFTER_S = 3600.0
"""After this time without a failure, the next pause is the shortest one again."""


class _History:
    """The failures of one model's stages on this node."""

    def __init__(self) -> None:
        self.failures: deque[float] = deque(maxlen=FAILURES)
        """The times of the latest failures, oldest first."""
        self.check_failed_at = -math.inf
        self.num_pauses = 0
        self.until = -math.inf
        """When the quarantine ends."""
        self.reason = ""
        self.advice = ""
        self.refused_files: str | None = None
        """The digest of the files that the executor has refused."""
        self.lacks_files = False
        """Whether the latest failure was to get the model's files."""


class CrashLoopBackoff:
    """Counts executor deaths and failed loads. Repeated quarantines grow, as in `PAUSES_S`."""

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
        """Record a failure, and quarantine the model after `threshold` of them in `WITHIN_S`."""
        history = self._histories.setdefault(model, _History())
        if now < history.until:
            # The stage keeps running until another node replaces it.
            return
        history.failures.append(now)
        history.lacks_files = lacks_files
        num_recent = sum(1 for failed_at in history.failures if now - failed_at <= WITHIN_S)
        if num_recent < threshold:
            return
        if now - history.until > RESET_AFTER_S:
            history.num_pauses = 0
        pause = PAUSES_S[min(history.num_pauses, len(PAUSES_S) - 1)]
        history.num_pauses += 1
        history.until = now + pause
        history.reason = f"it keeps failing: {why[:200]}; paused for {pause / 60:g} min"
        history.failures.clear()

    def refused(self, model: ModelPlan, now: float, why: str) -> None:
        """Note that the executor refuses a model's files, which gets the longest pause at once."""
        history = self._histories[model.name] = _History()
        history.until = now + PAUSES_S[-1]
        history.refused_files = model.spec.files_digest
        history.reason = f"its engine rejects it: {why[:200]}"

    def advise(self, model: str, advice: str) -> None:
        """Set the advice that follows the reason for a quarantine. Call this after a failure."""
        self._histories[model].advice = f"; {advice}" if advice else ""

    def planned(self, model: ModelPlan) -> None:
        """Forget that a model's files were refused, if the plan now has other files for it."""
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
        is_repeated = now - history.check_failed_at <= RESET_AFTER_S
        history.check_failed_at = now
        self.failed(model, now, why, threshold=1 if is_repeated else FAILURES)

    def reset(self) -> None:
        """Forget all failures, because a person asked for another try."""
        self._histories.clear()

    def quarantined(self, now: float) -> tuple[Quarantine, ...]:
        """The models that this node must not run now."""
        quarantines = [
            Quarantine(name, (history.reason + history.advice)[:MAX_QUARANTINE_REASON])
            for name, history in self._histories.items()
            if now < history.until
        ]
        return tuple(sorted(quarantines)[:MAX_QUARANTINED])
