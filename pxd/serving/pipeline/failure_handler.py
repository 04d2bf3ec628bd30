"""Decides what to do after the executor of a stage has failed.

The remedies, from the mildest to the most drastic:

1. Ask the leader to split the model at another layer.
2. After a failed load, fall back: to fewer fast paths, or to another executor.
3. Stop using the GPU.
4. Restart, and quarantine the model on this node if it keeps failing.

An executor that passed its validation and then crashes is only restarted. The crash counts against
the requests that were running (`RetryBudget`).
"""

import logging

import msgspec
import trio

from pxd.cluster.records import (
    MAX_REJECTED_CUTS,
    RejectedCut,
)
from pxd.executors.client.fallbacks import ExecutorFailure, Outcome, Selection
from pxd.executors.client.worker_process import WorkerExecutor
from pxd.executors.protocol import (
    ExecutorDied,
    GpuUnusable,
    ModelRefused,
    NoMemory,
    StageInfo,
    StageRejected,
)
from pxd.executors.worker.step_errors import mentions_out_of_memory
from pxd.models.catalog import suggest_other_format
from pxd.models.errors import ModelError
from pxd.serving.devices.lost_gpus import mark_gpu_lost
from pxd.serving.pipeline.crash_loop import MAX_CRASHES, MAX_FAILED_LOADS
from pxd.serving.pipeline.stage_context import Assignment, StageContext

log = logging.getLogger(__name__)

MAX_DETAIL = 1500
"""A failure's reason is cut to this many characters, so that advice fits after it."""


class LoadAttempt(msgspec.Struct):
    """One load of a stage. How far it got decides what is blamed for a failure."""

    selection: Selection
    process: WorkerExecutor | None = None
    """None until the process has started."""
    info: StageInfo | None = None
    """None until the layers are loaded."""

    @property
    def crashed_while_serving(self) -> bool:
        return self.info is not None and self.process is not None and self.process.crashed


class FailureHandler:
    """Applies the remedies to one stage. The failure history is kept by the node, in `host`."""

    def __init__(self, host: StageContext, assignment: Assignment) -> None:
        self._host = host
        self._assignment = assignment

    def handle(
        self,
        attempt: LoadAttempt | None,
        error: Exception,
        reason: str,
        *,
        failed_health_check: bool,
    ) -> tuple[Outcome, str]:
        """Apply the first remedy that suits a failure.

        Args:
            attempt: The load that failed; None if the files could not be fetched.
            reason: The error as it is shown to the user.

        Returns:
            The outcome, and the `reason`, with advice for the user if there is any.
        """
        model = self._assignment.model
        now = trio.current_time()
        backoff = self._host.backoff
        if failed_health_check:
            self._host.cluster.faults.add(model.name, "health-check", reason)
        outcome: Outcome = "retry"
        if attempt and attempt.crashed_while_serving:
            return outcome, reason
        if isinstance(error, StageRejected) and self._report_rejected_cut():
            return outcome, reason

        if attempt and attempt.info is None:
            failure = _diagnose_failed_load(attempt, error, failed_health_check=failed_health_check)
            if failure is not None:
                outcome = self._try_fallback(attempt, failure)
        if outcome == "fall-back":
            return outcome, reason

        if isinstance(error, GpuUnusable):
            # A quarantine would keep the model from this node's other devices too.
            mark_gpu_lost(self._host.cluster, self._assignment.stage.device, reason)
            return outcome, reason

        if isinstance(error, ModelRefused):
            backoff.record_rejection(model, now, reason)
        elif failed_health_check:
            backoff.record_failed_health_check(model.name, now, reason)
        else:
            # Fewer failed loads are enough, as each may take minutes.
            limit = MAX_CRASHES if isinstance(error, ExecutorDied) else MAX_FAILED_LOADS
            backoff.record_failure(
                model.name, now, reason, limit, lacks_files=isinstance(error, ModelError)
            )
        if outcome == "exhausted":
            record = self._host.cluster.record
            advice = suggest_other_format(model.name, record, is_gguf=model.spec.cost.gguf)
            backoff.set_advice(model.name, advice)
            return outcome, f"{reason[:MAX_DETAIL]}; {advice}"
        backoff.set_advice(model.name, "")
        return outcome, reason

    def _report_rejected_cut(self) -> bool:
        """Ask the leader not to split the model at this stage's boundary.

        Return false if that cannot help: the stage has all layers, or too many cuts were rejected.
        """
        model = self._assignment.model
        stage = self._assignment.stage
        # A cut is a layer boundary between two stages. Blame the stage's end or, for the last
        # stage, its start. That is 0 only if the stage has the whole model.
        layer = stage.end if stage.end < model.layers else stage.start
        cut = RejectedCut(model.spec.revision, layer)
        rejected = {*self._host.cluster.record.rejected_cuts, cut}
        if cut.layer == 0 or len(rejected) > MAX_REJECTED_CUTS:
            return False
        self._host.cluster.update(rejected_cuts=tuple(sorted(rejected)))
        return True

    def _try_fallback(self, attempt: LoadAttempt, failure: ExecutorFailure) -> Outcome:
        """Report a failure to `Fallbacks`, which decides how to load the model next time."""
        model = self._assignment.model
        outcome = self._host.fallbacks.record_failure(model, attempt.selection, failure)
        if outcome == "fall-back":
            without = ", ".join(failure.suspects) or attempt.selection.executor
            log.warning(
                "stage %s continues without %s: %s", self._assignment, without, failure.detail
            )
        return outcome


def _diagnose_failed_load(
    attempt: LoadAttempt, error: Exception, *, failed_health_check: bool
) -> ExecutorFailure | None:
    """Return a failure's cause and the fast paths to suspect; None if no fallback can help."""
    if isinstance(error, ModelError | NoMemory) or mentions_out_of_memory(str(error)):
        return None
    process = attempt.process
    detail = str(error) or type(error).__name__
    # How the process ended matters only if it died. After other failures, pxd has killed it.
    if process and isinstance(error, ExecutorDied) and not failed_health_check:
        if process.was_killed:
            return None
        detail = process.ending

    if process is None or failed_health_check or isinstance(error, GpuUnusable):
        return ExecutorFailure("load", detail)
    # A trial is the validation of a fast path during the load.
    suspects = process.suspects
    return ExecutorFailure("trial" if suspects.by_trial else "load", detail, suspects.paths)
