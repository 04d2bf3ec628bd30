"""Derives the scheduler's metrics from the steps that it plans and the results that it returns.

The scheduler itself counts nothing, so that measuring cannot change what it decides.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from pxd.pipeline.head_context import HeadObserver
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.requests import Generated
from pxd.serving.metrics import Metrics
from pxd.serving.pipeline.step_log import StepLog


@dataclass(slots=True)
class _Request:
    queued_at: float
    was_scheduled: bool = False


class HeadMetrics(HeadObserver):
    """Observes the requests of one head. Times are in seconds, on any one clock."""

    def __init__(self, metrics: Metrics, model: str, step_log: StepLog) -> None:
        self._step_log = step_log
        self._queue_time = metrics.queue_time.labels(model)
        self._prefill_time = metrics.prefill_time.labels(model)
        self._preemptions = metrics.preemptions.labels(model)
        self._drafts = metrics.drafts.labels(model)
        self._draft_tokens = metrics.draft_tokens.labels(model)
        self._accepted_tokens = metrics.accepted_tokens.labels(model)
        self._requests: dict[int, _Request] = {}
        self._prefill_started_at: dict[int, float] = {}
        """For each request that was scheduled, and has no output yet."""

    def on_queued(self, request_id: int, now: float) -> None:
        self._requests[request_id] = _Request(now)

    def on_removed(self, request_id: int) -> None:
        self._requests.pop(request_id, None)
        self._prefill_started_at.pop(request_id, None)

    def on_step_sent(self, step: PlannedStep, now: float) -> None:
        for announced in step.new_requests:
            self._on_announced(announced.request_id, now)

    def _on_announced(self, request_id: int, now: float) -> None:
        request = self._requests.get(request_id)
        if request is None:
            return
        if request.was_scheduled:
            # The stages forget a preempted request, so it is announced again when it resumes.
            self._preemptions.inc()
        else:
            request.was_scheduled = True
            self._queue_time.observe(now - request.queued_at)
            self._step_log.record_wait("pipeline", now - request.queued_at)
            self._prefill_started_at[request_id] = now

    def on_step_returned(self, results: Sequence[Generated], now: float) -> None:
        for result in results:
            started_at = self._prefill_started_at.pop(result.request_id, None)
            if started_at is not None:
                self._prefill_time.observe(now - started_at)
            if result.num_draft_tokens and result.request_id in self._requests:
                # Every sample but the last has confirmed a draft token. A result omits the EOS.
                num_samples = len(result.tokens) + (result.finish == "stop")
                self._drafts.inc()
                self._draft_tokens.inc(result.num_draft_tokens)
                self._accepted_tokens.inc(max(num_samples - 1, 0))
