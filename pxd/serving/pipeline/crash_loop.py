"""Quarantines a model on a node for a while when it keeps failing there. Times are in seconds.

The node publishes its quarantines, and the leader then plans those models on other nodes.
"""

import math
from collections import deque

from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import MAX_QUARANTINE_REASON, MAX_QUARANTINED, Quarantine

MAX_CRASHES = 5
MAX_FAILED_LOADS = 3
"""How many executor deaths, or failed loads, within `FAILURE_WINDOW_S` lead to a quarantine."""
FAILURE_WINDOW_S = 600.0
QUARANTINE_DURATIONS_S = (60.0, 300.0, 900.0, 3600.0)
"""The lengths of successive quarantines. The last one repeats."""
RESET_AFTER_S = 3600.0
"""After this time without a failure, the next pause is the shortest one again."""


class _History:
    """The failures of one model's stages on this node."""

    def __init__(self) -> None:
        self.failure_times: deque[float] = deque(maxlen=MAX_CRASHES)
        """The times of the latest failures, oldest first."""
        self.check_failed_at = -math.inf
        self.num_quarantines = 0
        self.quarantined_until = -math.inf
        """When the quarantine ends."""
        self.reason = ""
        self.advice = ""
        self.rejected_revision: str | None = None
        """The digest of the files that the executor has refused."""
        self.lacks_files = False
        """Whether the latest failure was to get the model's files."""


class CrashLoopBackoff:
    """Counts executor deaths and failed loads. Each further quarantine lasts longer."""

    def __init__(self) -> None:
        self._histories: dict[str, _History] = {}

    def record_failure(
        self,
        model: str,
        now: float,
        reason: str,
        threshold: int = MAX_CRASHES,
        *,
        lacks_files: bool = False,
    ) -> None:
        """Record a failure, and quarantine the model after `threshold` recent ones."""
        history = self._histories.setdefault(model, _History())
        if now < history.quarantined_until:
            # The stage keeps running until another node replaces it.
            return
        history.failure_times.append(now)
        history.lacks_files = lacks_files
        num_recent = sum(
            1 for failed_at in history.failure_times if now - failed_at <= FAILURE_WINDOW_S
        )
        if num_recent < threshold:
            return
        if now - history.quarantined_until > RESET_AFTER_S:
            history.num_quarantines = 0
        duration_s = QUARANTINE_DURATIONS_S[
            min(history.num_quarantines, len(QUARANTINE_DURATIONS_S) - 1)
        ]
        history.num_quarantines += 1
        history.quarantined_until = now + duration_s
        history.reason = f"it keeps failing: {reason[:200]}; paused for {duration_s / 60:g} min"
        history.failure_times.clear()

    def record_rejection(self, model: ModelPlan, now: float, reason: str) -> None:
        """Note that the executor refuses a model's files, which gets the longest pause at once."""
        history = self._histories[model.name] = _History()
        history.quarantined_until = now + QUARANTINE_DURATIONS_S[-1]
        history.rejected_revision = model.spec.revision
        history.reason = f"its engine rejects it: {reason[:200]}"

    def set_advice(self, model: str, advice: str) -> None:
        """Set the advice that follows the reason for a quarantine. Call this after a failure."""
        self._histories[model].advice = f"; {advice}" if advice else ""

    def on_model_planned(self, model: ModelPlan) -> None:
        """Forget that a model's files were refused, if the plan now has other files for it."""
        history = self._histories.get(model.name)
        if history and history.rejected_revision not in (None, model.spec.revision):
            del self._histories[model.name]

    def on_member_joined(self) -> None:
        """Forget failures to get a model's files, as the new member may have them."""
        self._histories = {
            name: history for name, history in self._histories.items() if not history.lacks_files
        }

    def record_failed_health_check(self, model: str, now: float, reason: str) -> None:
        """Note a failed health check. A second one within `RESET_AFTER_S` shows that a restart does
        not help."""
        history = self._histories.setdefault(model, _History())
        is_repeated = now - history.check_failed_at <= RESET_AFTER_S
        history.check_failed_at = now
        self.record_failure(model, now, reason, threshold=1 if is_repeated else MAX_CRASHES)

    def reset(self) -> None:
        """Forget all failures, because a person asked for another try."""
        self._histories.clear()

    def get_quarantines(self, now: float) -> tuple[Quarantine, ...]:
        """The models that this node must not run now."""
        quarantines = [
            Quarantine(name, (history.reason + history.advice)[:MAX_QUARANTINE_REASON])
            for name, history in self._histories.items()
            if now < history.quarantined_until
        ]
        return tuple(sorted(quarantines)[:MAX_QUARANTINED])
