"""Limits how often a request is retried without making progress."""

from pxd.serving.requests.attempt import Incarnations, RequestAttempt
from pxd.serving.requests.generation import GenerationFailed
from pxd.wire import Failure

MAX_EXECUTOR_DEATHS = 2
MAX_ATTEMPTS_WITHOUT_PROGRESS = 15
MAX_FAILOVERS = 3
"""How often a request may move away from silent nodes between two tokens. After that it stays."""
MAX_EARLY_FAILURES = 4
MIN_TOKENS_PER_ATTEMPT = 16
"""An engine that fails within fewer tokens has read the whole conversation for next to nothing."""
_ENGINE_FAILURES = ("executor-died", "executor-failed", "out-of-memory", "not-finite", "bad-step")


class RetryBudget:
    """Counts a request's failures since it last made progress."""

    def __init__(self, num_early_failures: int = 0) -> None:
        self._num_early_failures = num_early_failures
        self.num_failures = 0
        self._max_prefilled = 0
        self._num_failovers = 0
        self._executor_deaths: set[tuple[str, Incarnations]] = set()
        """Pipeline ids with their executors' restart counts, so that each death counts once."""

    @property
    def can_fail_over(self) -> bool:
        return self._num_failovers < MAX_FAILOVERS

    @property
    def is_crash_suspect(self) -> bool:
        """Whether the request itself may have crashed an executor."""
        return bool(self._executor_deaths)

    def after_tokens(self, num_tokens: int) -> "RetryBudget":
        """Return the new budget, once the current attempt has produced `num_tokens` in all."""
        return RetryBudget(self._num_early_failures if num_tokens < MIN_TOKENS_PER_ATTEMPT else 0)

    def record_failover(self) -> None:
        """Count a move away from an unresponsive node. It may just be slow: this is no failure."""
        self._num_failovers += 1

    def record_failure(self, attempt: RequestAttempt, failure: Failure) -> None:
        """Count a failed attempt. Raises `GenerationFailed` if the budget is used up."""
        reason = failure.message
        if failure.code in _ENGINE_FAILURES and attempt.has_token:
            self._num_early_failures += 1
        if self._num_early_failures >= MAX_EARLY_FAILURES:
            raise GenerationFailed(f"gave up, as it keeps failing after a few tokens: {reason}")
        if failure.code == "executor-died" and not attempt.has_token:
            self._executor_deaths.add((attempt.pipeline_id, attempt.incarnations))
        num_deaths = len(self._executor_deaths)
        if num_deaths >= MAX_EXECUTOR_DEATHS:
            raise GenerationFailed(f"gave up after {num_deaths} engine crashes: {reason}")
        if attempt.num_prefilled > self._max_prefilled:
            # A long prompt may meet any number of lapses, as long as it gets further each time.
            self._max_prefilled = attempt.num_prefilled
            self.num_failures = 0
        self.num_failures += 1
        if self.num_failures > MAX_ATTEMPTS_WITHOUT_PROGRESS:
            raise GenerationFailed(
                f"gave up after {MAX_ATTEMPTS_WITHOUT_PROGRESS} attempts without a token: {reason}"
            )
