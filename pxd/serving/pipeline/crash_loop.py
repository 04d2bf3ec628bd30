"""Decides when a node loads a model again after its engine has failed. Times are in seconds.

A large model takes minutes to load, so a limit on the failures within some time would never be
reached. This module counts *consecutive* failures instead, and pauses longer after each one, as
Kubernetes' CrashLoopBackOff does. It has no I/O and no clock.

    failure      1     2    3    4  │   5     6     7    8 and later
    pause      0.2 s  2 s  5 s 10 s │ 1 min 5 min 15 min   1 h
                 the stage restarts │ the model is quarantined on this node

The node publishes its quarantines, and the leader then plans those models without it. When a
quarantine ends, the count stays, so one more failed load begins the next one.

Invariants (`tests/serving/pipeline/test_crash_loop.py`):

- However long the loads take, the `MAX_FAILURES`th consecutive failure begins a quarantine.
- Only a stage that has proven to work, or a person, resets the count.
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from pxd.cluster.engine_failure import MEMORY_FAILURES, EngineFailure, LoadOrder
from pxd.cluster.records import MAX_QUARANTINED, Quarantine

MAX_FAILURES = 5
"""The consecutive failures that quarantine a model. More would leave room for further fallbacks,
but every load may keep a household without a model for minutes."""
PAUSES_S = (0.2, 2.0, 5.0, 10.0, 60.0, 300.0, 900.0, 3600.0)
"""The pause after each consecutive failure. The last one repeats."""
STABLE_AFTER_S = 600.0
"""Serving for this long resets the count."""
MIN_FREED_SHARE = 1 / 32
"""The share of a device's memory that must become free to end a quarantine for lack of memory.
Other programs' use varies by less than that all the time."""


@dataclass
class _Series:
    """The consecutive failures of one model's stages on this node."""

    order: LoadOrder
    failure: EngineFailure
    """The one to report."""
    device: int
    count: int = 0
    retry_at: float = -math.inf
    serving_since: float | None = None
    """None unless all stages of the model on this node are ready."""
    min_free_share: float = math.inf
    """The least share of `device`'s memory that has been free since the last failure."""

    def is_quarantined(self, now: float) -> bool:
        return self.count >= MAX_FAILURES and now < self.retry_at

    def begin_pause(self, count: int, now: float) -> None:
        self.count = count
        self.retry_at = now + PAUSES_S[min(count, len(PAUSES_S)) - 1]
        self.serving_since = None
        self.min_free_share = math.inf


class CrashLoopBackoff:
    """Counts the consecutive failures of each model's engines on one node."""

    def __init__(self) -> None:
        self._series: dict[str, _Series] = {}

    def record_failure(
        self,
        model: str,
        order: LoadOrder,
        failure: EngineFailure,
        device: int,
        now: float,
        *,
        is_final: bool = False,
        used_fallback: bool = False,
        num_earlier_failures: int | None = None,
    ) -> None:
        """Count a failure of the stage on `device`.

        Args:
            is_final: Whether another load would only fail in the same way. The model is then
                quarantined at once.
            used_fallback: Whether the load used a fallback. Its failure is then not the one to
                report: it may be the fallback's own, and would hide why that was needed.
            num_earlier_failures: The count when the load began. The stages of several devices load
                together, and their failures count as one.
        """
        series = self._series.setdefault(model, _Series(order, failure, device))
        if series.is_quarantined(now):
            return  # Another stage of the model was still loading.
        if not used_fallback:
            series.failure = failure
            series.device = device
        series.order = order
        is_counted = num_earlier_failures is not None and series.count > num_earlier_failures
        count = series.count if is_counted else series.count + 1
        series.begin_pause(max(count, MAX_FAILURES) if is_final else count, now)

    def quarantine(self, model: str, now: float) -> None:
        """End a model's series early, because the loads that are left cannot take place."""
        series = self._series.get(model)
        if series and not series.is_quarantined(now):
            series.begin_pause(max(series.count, MAX_FAILURES), now)

    def count_failures(self, model: str) -> int:
        return self._series[model].count if model in self._series else 0

    def get_retry_time(self, model: str) -> float:
        """Return the time before which no stage of the model may load."""
        return self._series[model].retry_at if model in self._series else -math.inf

    def observe_stages(self, ready: Collection[str], unready: Collection[str], now: float) -> None:
        """Reset the count of the models that work. Call this about once a second.

        `ready` and `unready` name the models that have such a stage on this node. A model works if
        it has served for `STABLE_AFTER_S`, or until it was unloaded, as a model on demand may never
        stay that long.
        """
        for model, series in list(self._series.items()):
            if model in unready or series.is_quarantined(now):
                series.serving_since = None
            elif series.serving_since is None:
                series.serving_since = now if model in ready else None
            elif model not in ready or now >= series.serving_since + STABLE_AFTER_S:
                del self._series[model]

    def observe_memory(self, model: str, free_shares: Sequence[float], now: float) -> None:
        """End a quarantine for lack of memory once memory is freed, which allows one more load.

        `free_shares` has the share of each device's memory that neither other programs nor other
        models take.
        """
        series = self._series[model]
        if series.failure.kind not in MEMORY_FAILURES or series.device >= len(free_shares):
            return
        free_share = free_shares[series.device]
        series.min_free_share = min(series.min_free_share, free_share)
        if free_share > series.min_free_share + MIN_FREED_SHARE:
            series.retry_at = min(series.retry_at, now)

    def forget(self, model: str) -> None:
        """Forget a model's failures, because something else has turned out to be their cause."""
        self._series.pop(model, None)

    def forget_superseded(self, is_superseded: Callable[[str, LoadOrder], bool]) -> list[str]:
        """Forget and return the models that the owner has changed, or pinned again."""
        series = self._series
        superseded = [model for model in series if is_superseded(model, series[model].order)]
        for model in superseded:
            self.forget(model)
        return superseded

    def reset(self) -> None:
        """Forget all failures, because a person asked for another try."""
        self._series.clear()

    def get_quarantines(self, now: float) -> tuple[Quarantine, ...]:
        """Return the models that this node must not run now."""
        quarantines = [
            Quarantine(model, series.failure, series.order)
            for model, series in sorted(self._series.items())
            if series.is_quarantined(now)
        ]
        return tuple(quarantines[:MAX_QUARANTINED])
