"""Keeps requests away from a pipeline that keeps failing, as in Nygard, "Release It!" (2007)."""

FAILURES_TO_OPEN = 3
PAUSES_S = (1.0, 2.0, 5.0, 10.0, 30.0)


class CircuitBreaker:
    """The circuit breaker of one pipeline. Once open, it takes no requests for a pause.

    Then it lets one through as a probe, and another after each pause, so that a probe with an
    unknown outcome blocks nothing. A success closes it.
    """

    def __init__(self) -> None:
        self._num_failures = 0
        self._failed_at = float("-inf")
        self._probe_at = float("-inf")

    def is_open(self, now: float) -> bool:
        return self._num_failures >= FAILURES_TO_OPEN and now < self._probe_at

    def record_request(self, now: float) -> None:
        """Record that a request is sent to the pipeline."""
        # If a pause has just ended, this request is the probe, and the next pause begins.
        if not self.is_open(now):
            self._schedule_probe(now)

    def record_failure(self, sent_at: float, now: float) -> None:
        """Record a failure for a request sent at `sent_at`.

        Requests that fail together count once: those sent before the latest failure are ignored.
        """
        if sent_at >= self._failed_at:
            self._num_failures += 1
            self._failed_at = now
            self._schedule_probe(now)

    def record_success(self, sent_at: float) -> None:
        """Record a success for a request sent at `sent_at`."""
        if sent_at >= self._failed_at:
            self._num_failures = 0

    def _schedule_probe(self, now: float) -> None:
        """Schedule the next probe. This matters only once enough failures open the circuit."""
        step = min(max(0, self._num_failures - FAILURES_TO_OPEN), len(PAUSES_S) - 1)
        self._probe_at = now + PAUSES_S[step]
