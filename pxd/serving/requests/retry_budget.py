"""Limits how often a request is retried without making progress.

Every retry after an engine's failure reads the whole conversation again, and after a crash it also
costs everybody a load and the prefix cache. So all failures of engines share one small budget.
Failures of the network cost little, and have a larger one.
"""

from pxd.pipeline.submission import MAX_ENGINE_FAILURES
from pxd.scheduler.isolation import MIN_TOKENS_PER_ATTEMPT
from pxd.serving.requests.attempt import RequestAttempt
from pxd.serving.requests.generation import EngineFailed, GenerationFailed
from pxd.views.engine_failures import suggest_details
from pxd.views.messages import with_lines
from pxd.wire import Failure

MAX_ATTEMPTS_WITHOUT_PROGRESS = 15
MAX_FAILOVERS = 3
"""How often a request may move away from silent nodes between two tokens. After that it stays."""
_ENGINE_FAILURES = ("executor-died", "executor-failed", "out-of-memory", "not-finite", "bad-step")


class RetryBudget:
    """Counts a request's failures since it last made progress."""

    def __init__(self) -> None:
        self.num_failures = 0
        """How many attempts have failed, for any reason, since the request last made progress."""
        self._num_engine_failures = 0
        self._max_prefilled = 0
        self._num_failovers = 0

    @property
    def can_fail_over(self) -> bool:
        return self._num_failovers < MAX_FAILOVERS

    @property
    def is_last_attempt(self) -> bool:
        """Whether one more failure of an engine ends the request."""
        return self._num_engine_failures == MAX_ENGINE_FAILURES - 1

    def record_tokens(self, num_tokens: int) -> None:
        """Note progress: the current attempt has produced `num_tokens` in all."""
        self.num_failures = 0
        self._max_prefilled = 0
        self._num_failovers = 0
        if num_tokens >= MIN_TOKENS_PER_ATTEMPT:
            self._num_engine_failures = 0

    def record_failover(self) -> None:
        """Count a move away from an unresponsive node. It may just be slow: this is no failure."""
        self._num_failovers += 1

    def record_failure(self, attempt: RequestAttempt, failure: Failure) -> None:
        """Count a failed attempt. Raises `GenerationFailed` if a budget is used up."""
        if failure.code == "machine-failed":
            # An earlier failure may have been the machine's too, before that could be known.
            self._num_engine_failures = max(self._num_engine_failures - 1, 0)
        if failure.code in ("interrupted", "machine-failed"):
            # The request or machine at fault runs out of tries, and this one must outlast it.
            self.num_failures = max(self.num_failures, 1)
            return
        if failure.code in _ENGINE_FAILURES:
            self._record_engine_failure(failure)
        if attempt.num_prefilled > self._max_prefilled:
            # A long prompt may meet any number of lapses, as long as it gets further each time.
            self._max_prefilled = attempt.num_prefilled
            self.num_failures = 0
        self.num_failures += 1
        if self.num_failures > MAX_ATTEMPTS_WITHOUT_PROGRESS:
            raise GenerationFailed(
                f"gave up after {MAX_ATTEMPTS_WITHOUT_PROGRESS} attempts without a token: "
                f"{failure.message}"
            )

    def _record_engine_failure(self, failure: Failure) -> None:
        self._num_engine_failures += 1
        if self._num_engine_failures >= MAX_ENGINE_FAILURES:
            raise EngineFailed(
                with_lines(
                    failure.message,
                    f"This request failed {MAX_ENGINE_FAILURES} times, so sending it again will "
                    "not help",
                    suggest_details(failure.machine) if failure.machine else "",
                )
            )
