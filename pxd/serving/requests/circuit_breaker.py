"""Keeps requests away from a pipeline that keeps failing, as in Nygard, "Release It!" (2007)."""

FAILURES_TO_OPEN = 3
PAUSES_S = (1.0, 2.0, 5.0, 10.0, 30.0)


class CircuitBreaker:
    """One pipeline's. Once open, it takes no requests for a pause.

    Then it takes one as a probe, and another one only after the next pause, so that a probe whose
    outcome nobody hears of blocks nothing. A success closes it.
    """

    def __init__(self) -> None:
        self._failures = 0
        self._latest = self._probe_at = float("-inf")

    def is_open(self, now: float) -> bool:
        return self._failures >= FAILURES_TO_OPEN and now < self._probe_at

    def taken(self, now: float) -> None:
        """A request is sent there."""
        if not self.is_open(now):
            self._pause(now)

    def failed(self, began: float, now: float) -> None:
        """A request failed that was sent at `began`.

        What many requests lose at once is one failure: who was sent before the latest one that
        counted says nothing new.
        """
        if began >= self._latest:
            self._failures += 1
            self._latest = now
            self._pause(now)

    def succeeded(self, began: float) -> None:
        """A request got what it wanted that was sent at `began`."""
        if began >= self._latest:
            self._failures = 0

    def _pause(self, now: float) -> None:
        """Before there are enough failures this has no effect."""
        step = min(max(0, self._failures - FAILURES_TO_OPEN), len(PAUSES_S) - 1)
        self._probe_at = now + PAUSES_S[step]
