"""Keeps the executor process of one stage loaded.

`Supervisor.run` repeats one cycle, each time with a new process: fetch the files, load the layers,
and serve. While it serves, background tasks size the KV cache and watch memory and files, and
health checks run between steps. A cycle ends in one of three ways:

- A *reload* was asked for. Nothing has failed, and the next cycle begins at once.
- The executor failed, and a *fallback* may help: another executor, or fewer fast paths. The next
  cycle begins at once, with that fallback (`pxd.executors.client.fallbacks`).
- Any other failure leads to a *restart* after a pause. Repeated ones quarantine the model on this
  node (`crash_loop.py`).

Invariants:

- `executor` is set only while the layers are loaded and validated.
- `Workload.abort_steps` is called between any two cycles, so the head learns of all lost steps.
- `within_budget` is set whenever there is no process. Other stages wait for it before they load.

Terms:
- A *fast path* is an optional optimization of an executor. A `Selection` names the executor to use,
  and the fast paths to leave out.
- A *baseline* is the result of a test computation at load. A *health check* repeats it.
- `ValidationResults` are the stored results of a load's validations, including the baseline.
- The *head* schedules the pipeline. Its *session* is the lifetime of the KV cache's contents.
"""

import contextlib
import logging
import math
import sys
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec
import trio

from pxd.cluster.pipeline_status import head_report, pipeline_status
from pxd.cluster.plan_memory import bytes_reserved_by_models, usable_bytes
from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.cluster.records import (
    FETCH_SHARE,
    MAX_REJECTED_CUTS,
    Device,
    FailureCause,
    LoadStep,
    RejectedCut,
)
from pxd.executors.checks.health_check import matches_baseline
from pxd.executors.client.fallbacks import ExecutorFailure, Outcome, Selection
from pxd.executors.client.worker_process import WorkerExecutor
from pxd.executors.protocol import (
    CacheTarget,
    ExecutorDied,
    ExecutorError,
    GpuUnusable,
    LoadSpec,
    ModelRefused,
    NoMemory,
    StageInfo,
    StageRejected,
    ValidationResults,
)
from pxd.executors.worker.messages import Checked
from pxd.models.catalog import other_files
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.store.integrity import WeightStamps
from pxd.planning.model import make_device_id
from pxd.planning.working_memory import working_bytes_on
from pxd.scheduler.capabilities import Capabilities
from pxd.serving.lost_gpus import mark_lost, mark_working
from pxd.serving.model_manager.check_results import key_of
from pxd.serving.model_manager.threads import in_thread
from pxd.serving.pipeline.crash_loop import FAILED_LOADS, FAILURES
from pxd.serving.pipeline.rebuild_policy import RebuildPolicy
from pxd.serving.pipeline.stage_context import Assignment, StageContext
from pxd.serving.pipeline.stage_report import MEASURED_EVERY_S, StageReporter
from pxd.wire import (
    MAX_REASON,
    NackCode,
    Step,
    Tensor,
)

log = logging.getLogger("pxd.serving.stage")

RETRY_FAILED_S = 30.0
"""The pause after a failure other than the executor's death."""
BACKOFF_S = (0.2, 1.0, 2.0, 5.0, 10.0, 30.0)
"""The pauses after consecutive deaths. They start over after a cycle of `STABLE_AFTER_S`."""
STABLE_AFTER_S = 60.0
FAILED_CHECK = "its engine failed a health check: "
CHECK_EVERY_S = 60.0
"""The time between two health checks of a stage that is in use."""
CHECK_AFTER_FAILURE_S = 1.0
"""The time between two health checks of a stage whose steps fail."""
SHRINK_POLL_S = 0.1
OFFLOAD_WAIT_S = 10.0
"""How long the rebuild of a KV cache waits for the head to write recent conversations to disk."""
WATCH_FILES_S = 1.0
STEP_FAULTS = ("executor-failed", "not-finite")
"""The codes of failed steps that may point to a faulty device or fast path."""
MAX_DETAIL = 1500
"""A failure's reason is cut to this many characters, so that advice fits after it."""


class Workload(Protocol):
    """The user of a supervisor's executor: a `Stage`."""

    def start(self, nursery: trio.Nursery, executor: WorkerExecutor, /) -> None:
        """Begin to use a loaded executor. Tasks in `nursery` are cancelled when the cycle ends."""

    async def abort_steps(self, code: NackCode, reason: str, /, *, corrupt: bool = False) -> None:
        """Fail the steps of an executor that ended. If `corrupt`, earlier results may be wrong."""


class _Attempt(msgspec.Struct):
    """One load of a stage. How far it got decides what is blamed for a failure."""

    selection: Selection
    process: WorkerExecutor | None = None
    """None until the process has started."""
    info: StageInfo | None = None
    """None until the layers are loaded."""
    step_error: str = ""
    """Why a step has failed since the last health check; empty if none has."""

    @property
    def active_fast_paths(self) -> tuple[str, ...]:
        """The names of the fast paths that the executor uses."""
        if self.info is None:
            return ()
        # A path has a `reason` only if it is disabled.
        return tuple(path.name for path in self.info.fast_paths if not path.reason)


class Supervisor:
    """Loads, watches and restarts the executor of one stage. No failure of it ends `run`."""

    def __init__(self, host: StageContext, assignment: Assignment, reporter: StageReporter) -> None:
        self._host = host
        self._reporter = reporter
        self.assignment = assignment
        self.executor: WorkerExecutor | None = None
        """None unless the layers are loaded."""
        self.within_budget = trio.Event()
        """Set unless the KV cache may still hold more than the plan's `kv_bytes`."""
        self.within_budget.set()
        self.fault = ""
        """Why the executor has failed a health check; empty if it has not."""
        self.replied_at = 0.0
        """When the executor last finished a command, and so began the next."""
        self.used_at = -math.inf
        """When the executor last got a step with tokens."""
        self._attempt: _Attempt | None = None
        """The current load; None while the files are being fetched."""
        self._serving_scope = trio.CancelScope()
        """Cancel it to end the cycle, after setting either `fault` or `_reload_reason`."""
        self._reload_reason = ""
        """Completes the sentence "it is reloading ..."; empty unless a reload is under way."""
        self._may_be_corrupt = False
        """Whether results may have been wrong. The next load then repeats all checks."""
        self._step_arrived = trio.Event()
        """Wakes `_watch_files`."""
        self._budget_changed = trio.Event()
        """Wakes the task that resizes or rebuilds the KV cache."""
        self._memory_report_is_stale = False
        self._checked_at = math.inf
        """When the last health check ended; infinite while one runs."""
        self._check_interval_s = math.inf
        """How long after that the next one is due; infinite until the stage is used again."""
        self._num_hangs = 0

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        """Serve this pipeline from now on, with the layers already loaded."""
        self.assignment = msgspec.structs.replace(self.assignment, model=model, pipeline=pipeline)
        skipped = self.assignment.skipped
        if skipped != self._reporter.report.skipped:
            self._reporter.reset_speeds()
            self._reporter.set(skipped=skipped)
            if self.executor is not None:
                with contextlib.suppress(ExecutorDied):
                    self.executor.skip_to(self.assignment.stage.start + skipped)
        # The next step would free the old session too, but a spare may get none for a long time.
        self._end_session()

    def resize(self, stage: StagePlan) -> None:
        """Adopt a new plan's `kv_bytes`. The KV cache is resized in the background."""
        before = self.assignment.stage
        if stage.kv_bytes < before.kv_bytes and self.executor and self.within_budget.is_set():
            # A trio event cannot be cleared. Replace it only if set, or its waiters would hang.
            self.within_budget = trio.Event()
        if stage != before:
            self.assignment = msgspec.structs.replace(self.assignment, stage=stage)
            self._budget_changed.set()

    def reload(self, why: str, *, corrupt: bool = False) -> None:
        """Load the layers into a new process, without counting a failure.

        Args:
            why: Completes the sentence "it is reloading ...".
            corrupt: Whether the old process may have computed wrong results.
        """
        self._reload_reason = why
        self._may_be_corrupt |= corrupt
        self._serving_scope.cancel()

    def step_begins(self, *, has_tokens: bool) -> None:
        """Record a step. Call this before submitting it, so that a due health check runs first."""
        self._memory_report_is_stale = True
        if has_tokens:
            self.used_at = trio.current_time()
            self._step_arrived.set()
            self._check_interval_s = min(self._check_interval_s, CHECK_EVERY_S)
            self._check_health_if_due()

    def step_failed(self, code: NackCode, reason: str) -> None:
        """Count a failed step. If the executor may be at fault, check its health soon."""
        self._reporter.step_failed(code)
        if code in STEP_FAULTS and self._attempt is not None:
            # A health check shows whether the device has failed, or only such steps do.
            self._check_interval_s = CHECK_AFTER_FAILURE_S
            self._attempt.step_error = reason or code

    def follow_fallbacks(self, why: str) -> None:
        """Reload if the fallbacks now select another executor or other fast paths."""
        if not self.executor or not self._attempt:
            return
        if self._attempt.selection.code_path_key != self._select_executor().code_path_key:
            self.reload(why)

    def with_advice(self, reason: str) -> str:
        """Return a failure's reason, with advice for the user if no fallback is left."""
        if not self._host.fallbacks.is_exhausted(self.assignment.model, trio.current_time()):
            return reason
        return f"{reason[:MAX_DETAIL]}; {self._advice}"

    @property
    def _advice(self) -> str:
        model = self.assignment.model
        return other_files(model.name, self._host.cluster.record, is_gguf=model.spec.cost.gguf)

    def poll(self) -> None:
        """Report whether kernels compile, and start a due health check. Call this every second."""
        process = self._attempt.process if self._attempt else None
        self._reporter.set(compiling=bool(process and process.compiling))
        self._check_health_if_due()

    def _check_health_if_due(self) -> None:
        if self.executor and trio.current_time() >= self._checked_at + self._check_interval_s:
            self._checked_at = self._check_interval_s = math.inf
            with contextlib.suppress(ExecutorDied):
                self.executor.check(self._on_health_check)

    def _on_health_check(self, result: Checked) -> None:
        self._checked_at = self.replied_at = trio.current_time()
        if result.damaged_blocks:
            reason = f"{result.damaged_blocks} damaged block(s) of its offloaded KV were dropped"
            self._host.cluster.faults.add(self.assignment.model.name, "kv-file", reason)
        if result.fault:
            self.fault = result.fault
            self._serving_scope.cancel()
            return
        attempt = self._attempt
        if attempt and attempt.step_error:
            # The device is healthy, so a fast path or the executor may have caused the failure.
            failure = ExecutorFailure("steps", attempt.step_error, attempt.active_fast_paths)
            attempt.step_error = ""
            if self._try_fallback(attempt, failure) != "retry":
                self.follow_fallbacks("because its steps keep failing")

    async def run(self, workload: Workload) -> None:
        """Load, serve and restart, until cancelled."""
        num_failures = 0
        while True:
            began = trio.current_time()
            self._attempt = None
            try:
                await self._load_and_serve(workload)
                continue  # A reload.
            except (ExecutorDied, ExecutorError, ModelError) as failure:
                error: Exception = failure
            except Exception as failure:
                log.exception("stage %s failed", self.assignment)
                error = ExecutorError(f"{type(failure).__name__}: {failure}")

            died = isinstance(error, ExecutorDied)
            reason = f"its engine died: {error}" if died and not self.fault else str(error)
            outcome, reason = self._handle_failure(error, reason)
            corrupt = bool(self.fault)
            self.fault = ""
            if outcome == "fall-back":
                # Unlike a restart, this does not count against the requests that were running.
                self._reload_reason = "with a fallback"
                self._reporter.set(
                    state="loading", progress=0.0, reason="", capabilities=Capabilities()
                )
                await workload.abort_steps("not-ready", reason, corrupt=corrupt)
                continue

            was_stable = trio.current_time() - began > STABLE_AFTER_S
            num_failures = 1 if was_stable else num_failures + 1
            pause = BACKOFF_S[min(num_failures, len(BACKOFF_S)) - 1] if died else RETRY_FAILED_S
            log.error("stage %s: %s; restarting in %g s", self.assignment, reason, pause)
            self._report_failure(reason, died=died)
            await workload.abort_steps("executor-died", reason, corrupt=corrupt)
            await trio.sleep(pause)
            if not died:
                self._reporter.set(state="loading", progress=0.0, reason="")

    def _report_failure(self, reason: str, *, died: bool) -> None:
        """Publish "restarting" if the process `died`, and "failed" after any other error."""
        num_restarts = self._reporter.report.restarts
        if died:
            num_restarts += 1
        self._reporter.set(
            state="restarting" if died else "failed",
            progress=0.0,
            load_step=None,
            restarts=num_restarts,
            hangs=self._num_hangs,
            reason=reason[:MAX_REASON],
        )

    def _handle_failure(self, error: Exception, reason: str) -> tuple[Outcome, str]:
        """Apply the first remedy that suits a failure.

        In order: have the layers split elsewhere, take a fallback, give up the GPU, or count the
        failure towards a quarantine.

        Returns:
            The outcome, and the `reason`, with advice for the user if there is any.
        """
        model = self.assignment.model
        now = trio.current_time()
        backoff = self._host.backoff
        if self.fault:
            self._host.cluster.faults.add(model.name, "health-check", reason)
        outcome: Outcome = "retry"
        if isinstance(error, StageRejected) and self._report_rejected_cut():
            return outcome, reason

        if self._attempt:
            failure = self._diagnose(self._attempt, error)
            if failure is not None:
                outcome = self._try_fallback(self._attempt, failure)
        if outcome == "fall-back":
            return outcome, reason

        if isinstance(error, GpuUnusable):
            # A quarantine would keep the model from this node's other devices too.
            mark_lost(self._host.cluster, self.assignment.stage.device, reason)
            return outcome, reason

        if isinstance(error, ModelRefused):
            backoff.refused(model, now, reason)
        elif self.fault:
            backoff.failed_check(model.name, now, reason)
        else:
            # Fewer failed loads are enough, as each may take minutes.
            limit = FAILURES if isinstance(error, ExecutorDied) else FAILED_LOADS
            backoff.failed(
                model.name, now, reason, limit, lacks_files=isinstance(error, ModelError)
            )
        other_files_may_help = outcome == "exhausted" and not isinstance(error, NoMemory)
        if other_files_may_help:
            backoff.advise(model.name, self._advice)
            return outcome, self.with_advice(reason)
        backoff.advise(model.name, "")
        return outcome, reason

    def _report_rejected_cut(self) -> bool:
        """Ask the leader not to split the model at this stage's boundary.

        Return false if that cannot help: the stage has all layers, or too many cuts were rejected.
        """
        model = self.assignment.model
        stage = self.assignment.stage
        # A cut is a layer boundary between two stages. Blame the stage's end or, for the last
        # stage, its start. That is 0 only if the stage has the whole model.
        layer = stage.end if stage.end < model.layers else stage.start
        cut = RejectedCut(model.spec.files_digest, layer)
        rejected = {*self._host.cluster.record.rejected_cuts, cut}
        if cut.layer == 0 or len(rejected) > MAX_REJECTED_CUTS:
            return False
        self._host.cluster.update(rejected_cuts=tuple(sorted(rejected)))
        return True

    def _diagnose(self, attempt: _Attempt, error: Exception) -> ExecutorFailure | None:
        """Return a failure's cause and the fast paths to suspect; None if no fallback can help."""
        if isinstance(error, ModelError):
            return None
        process = attempt.process
        detail = str(error) or type(error).__name__
        # How the process ended matters only if it died. After other failures, pxd has killed it.
        if process and isinstance(error, ExecutorDied) and not self.fault:
            if process.was_killed:
                return None
            detail = process.ending

        if process and attempt.info:
            # The executor failed while it served.
            if self.fault:
                return ExecutorFailure("health-check", detail, attempt.active_fast_paths)
            cause: FailureCause = "hang" if process.hung else "crash"
            return ExecutorFailure(cause, detail, attempt.active_fast_paths)

        # The executor failed while it loaded.
        if process is None or self.fault or isinstance(error, NoMemory | GpuUnusable):
            return ExecutorFailure("load", detail)
        # A trial is the validation of a fast path during the load.
        suspects = process.suspects
        return ExecutorFailure("trial" if suspects.by_trial else "load", detail, suspects.paths)

    def _try_fallback(self, attempt: _Attempt, failure: ExecutorFailure) -> Outcome:
        """Report a failure to `Fallbacks`, which decides how to load the model next time."""
        model = self.assignment.model
        now = trio.current_time()
        outcome = self._host.fallbacks.record_failure(model, attempt.selection, failure, now)
        if outcome == "fall-back":
            without = ", ".join(failure.suspects) or attempt.selection.executor
            log.warning(
                "stage %s continues without %s: %s", self.assignment, without, failure.detail
            )
        return outcome

    @property
    def _files(self) -> tuple[str, str, int, int]:
        """The arguments that name the stage's files for `ModelSource`. Variants share files."""
        model = self.assignment.model
        stage = self.assignment.stage
        return model.name, model.spec.fingerprint, stage.start, stage.end

    async def _load_and_serve(self, workload: Workload) -> None:
        """Run one cycle. Return if the stage is to be reloaded, and raise if it has failed."""
        model_dir = await self._fetch_files()
        weights = await self._host.models.weight_stamps(model_dir)
        selection = self._select_executor()
        attempt = self._attempt = _Attempt(selection)
        if selection.executor != self._reporter.report.executor:
            self._reporter.reset_speeds()
        self._reporter.set(executor=selection.executor, fast_paths=selection.passed_over)
        try:
            opened = self._host.open_executor(
                model_dir, self.assignment.stage.device, selection.executor
            )
            async with opened as executor:
                attempt.process = executor
                try:
                    attempt.info = await self._load(executor, selection, model_dir, weights)
                    if attempt.info:
                        await self._serve(executor, selection, attempt.info, workload, weights)
                finally:
                    self.executor = None
                    if executor.hung:
                        self._num_hangs += 1
        finally:
            self.within_budget.set()

        self._reporter.set(state="loading", progress=0.0, capabilities=Capabilities())
        why = f"it is reloading {self._reload_reason}"
        await workload.abort_steps("not-ready", why, corrupt=self._may_be_corrupt)
        if self._may_be_corrupt:
            await self._host.delete_offloaded(self.assignment.model.name)

    async def _fetch_files(self) -> Path:
        """Return a directory with the stage's files, which match their digests."""

        def progress(step: LoadStep, done: float, doing: str = "") -> None:
            self._report_progress(step, done * FETCH_SHARE, doing)

        models = self._host.models
        # Requests start no downloads, so a model that is loaded on demand does not use the hub.
        hub = not self._host.cluster.is_on_demand(self.assignment.model.name)
        await models.directory(*self._files, partial(progress, "fetch"), hub=hub)
        verifying = partial(progress, "verify")
        return await models.fetch_verified(
            *self._files, verifying, hub=hub, again=self._may_be_corrupt
        )

    def _report_progress(self, step: LoadStep, done: float, doing: str = "") -> None:
        reason = f"again, {self._reload_reason}" if self._reload_reason else doing
        self._reporter.load_progress(step, done, reason)

    def _select_executor(self) -> Selection:
        """Return the executor and the fast paths that a load would use now."""
        devices = self._host.cluster.record.devices
        index = self.assignment.stage.device
        device = devices[index] if index < len(devices) else Device()
        return self._host.fallbacks.select(self.assignment.model, device)

    def _memory_limits(self) -> tuple[int, int]:
        """Return `LoadSpec.working_bytes` and `memory_limit`; zeros if the plan does not tell."""
        record = self._host.cluster.record
        basis = self.assignment.model.basis
        index = self.assignment.stage.device
        if basis is None or index >= len(record.devices):
            return 0, 0
        device = record.devices[index]
        cost = basis.inputs.model
        usable = (
            device.offer - record.reserved_bytes_on(index) - device.overhead_for_format(cost.gguf)
        )
        return working_bytes_on(cost, device.kind), max(0, usable)

    def _cache_target(self, stage: StagePlan) -> CacheTarget:
        """Return what the current plan asks of the stage's KV cache."""
        plan = self._host.cluster.plan
        model = self.assignment.model
        if plan:
            # Options may change while the assignment stays.
            model = plan.model(model.name) or model
        num_stages = max(1, len(self._host.cluster.record.stages))
        return CacheTarget(
            kv_bytes=stage.kv_bytes,
            context=stage.context,
            min_context=stage.context if model.options.context else 0,
            host_bytes=self._spare_host_bytes() // num_stages,
        )

    def _spare_host_bytes(self) -> int:
        """Return the host memory that this node may use beyond what the plan has reserved."""
        plan = self._host.cluster.plan
        record = self._host.cluster.record
        host_ids = [
            make_device_id(record.id, index)
            for index, device in enumerate(record.devices)
            if not device.has_own_memory
        ]
        # Plans account for host memory only on devices that use it. With discrete GPUs alone, it is
        # what their offers leave of `--memory`.
        if host_ids:
            unplanned = usable_bytes([record]) - bytes_reserved_by_models(
                plan.models if plan else ()
            )
            return sum(unplanned[host_id] for host_id in host_ids)
        limit_gib = self._host.settings.memory
        if limit_gib is None:
            return sys.maxsize
        return max(0, int(limit_gib * 2**30) - sum(gpu.offer for gpu in record.devices))

    def _findings_key(self, selection: Selection, weights: WeightStamps, working_bytes: int) -> str:
        """Return the cache key of the stage's `ValidationResults`. It covers all that they depend
        on."""
        assignment = self.assignment
        record = self._host.cluster.record
        files = assignment.model.spec.revision, list(weights.stamps.values())
        machine = record.software, [device.name for device in record.devices]
        return key_of(files, assignment.loaded, working_bytes, selection.code_path_key, machine)

    async def _load(
        self, executor: WorkerExecutor, selection: Selection, model_dir: Path, weights: WeightStamps
    ) -> StageInfo | None:
        """Load and validate the layers, and set `executor`.

        The load reuses the `ValidationResults` of an earlier one, to skip validations. If those
        turn out to be stale, this returns None, and the stage is reloaded without them.
        """
        settings = self._host.settings
        working_bytes, memory_limit = self._memory_limits()
        model = self.assignment.model
        stage = self.assignment.stage
        findings_store = self._host.models.check_results
        key = self._findings_key(selection, weights, working_bytes)
        stored_findings = ValidationResults()
        if not self._may_be_corrupt:
            stored_findings = await findings_store.get(key, ValidationResults) or stored_findings

        target = self._cache_target(stage)
        spec = LoadSpec(
            path=str(model_dir),
            start=stage.start,
            end=stage.end,
            fingerprint=model.spec.fingerprint,
            variant=model.variant,
            kv_bytes=target.kv_bytes,
            context=target.context,
            min_context=target.min_context,
            host_bytes=target.host_bytes,
            has_mtp_memory=model.spec.cost.mtp_bytes > 0,
            host_layers=stage.host_layers,
            working_bytes=working_bytes,
            memory_limit=memory_limit,
            offload_bytes=settings.kv_offload_bytes,
            offload_directory=str(settings.files.kv_offload),
            offload_owner=(model.name, stage.device),
            shard=self.assignment.shard,
            collective=stage.collective,
            findings=stored_findings,
            left_out=selection.left_out,
            is_memory_promised=sys.platform == "darwin" and settings.memory is not None,
        )
        info = await executor.load(
            spec, lambda done: self._report_progress("load", FETCH_SHARE + done * (1 - FETCH_SHARE))
        )

        await self._check_files_unchanged(model, model_dir)
        self._check_fault_is_gone(selection, info)
        if not matches_baseline(info.findings.baseline, stored_findings.baseline):
            # Something has changed that the key does not cover: a driver, or data on a bad disk.
            log.warning("stage %s computes different values than at its last load", self.assignment)
            self.reload("with all checks, because its results changed", corrupt=True)
            return None
        if (
            info.findings.outcomes != stored_findings.outcomes
            or stored_findings == ValidationResults()
        ):
            await findings_store.put(key, info.findings)

        self.executor = executor
        self._reload_reason = ""
        self._may_be_corrupt = False
        self._checked_at = trio.current_time()
        self._check_interval_s = math.inf
        if skipped := self.assignment.skipped:
            executor.skip_to(stage.start + skipped)
        log.info("stage %s is ready (executor pid %d)", self.assignment, executor.pid)
        mark_working(self._host.cluster, stage.device)
        self._host.fallbacks.record_loaded(model, selection)
        self._reporter.set(
            load_step=None,
            progress=1.0,
            capabilities=info.capabilities,
            kv_bytes=spec.kv_bytes,
            context=spec.context,
            fast_paths=(*selection.passed_over, *info.fast_paths),
            kv_held=0,
        )
        return info

    async def _check_files_unchanged(self, model: ModelPlan, model_dir: Path) -> None:
        """Raise `ModelError` if the files were replaced during the load, which may mix layers."""
        # This raises if no directory has the planned files any more.
        directory = await self._host.models.directory(
            *self._files, lambda _done, _doing="": None, hub=False
        )
        # Another directory may also just be a second copy of the same weights.
        if directory != model_dir and await _fingerprint(model_dir) != model.spec.fingerprint:
            raise ModelError(f"the files of {model.name} were replaced while they were loaded")

    def _check_fault_is_gone(self, selection: Selection, info: StageInfo) -> None:
        """After a failed health check, raise `ExecutorDied` if the new process is wrong too."""
        expected = self._host.baselines.get((self.assignment.loaded, selection.code_path_key))
        if not matches_baseline(info.findings.baseline, expected):
            self.fault = "a test computation gives a different result than before the restart"
            raise ExecutorDied(FAILED_CHECK + self.fault)

    async def _serve(
        self,
        executor: WorkerExecutor,
        selection: Selection,
        info: StageInfo,
        workload: Workload,
        weights: WeightStamps,
    ) -> None:
        """Serve until `reload`. Raises `ExecutorDied` after a death or a failed health check."""
        async with trio.open_nursery() as nursery:
            self._serving_scope = nursery.cancel_scope
            workload.start(nursery, executor)
            nursery.start_soon(self._watch_memory, executor)
            if weights.are_mapped:
                nursery.start_soon(self._watch_files, weights)
            can_resize = info.allocated_bytes is None
            if can_resize:
                nursery.start_soon(self._resize_as_needed, executor, info.clipped)
            else:
                nursery.start_soon(self._rebuild_as_needed, executor, info)
            # If `_serving_scope` is cancelled, `death` stays unbound. It is not read then, because
            # `fault` or `_reload_reason` is set.
            death = await executor.wait_died()
            nursery.cancel_scope.cancel()
        if self.fault:
            self._host.baselines[self.assignment.loaded, selection.code_path_key] = (
                info.findings.baseline
            )
            raise ExecutorDied(FAILED_CHECK + self.fault)
        if not self._reload_reason:
            raise ExecutorDied(death)

    async def _resize_as_needed(self, executor: WorkerExecutor, clipped: bool) -> None:
        """Resize the KV cache whenever the plan changes its budget.

        A resize is repeated while the cache is `clipped` (below its budget, for lack of free
        memory) or `shrinking` (above its budget, as the head may still use the blocks).
        """
        kv_bytes = self._reporter.report.kv_bytes
        shrinking = False
        while True:
            # `kv_bytes` is the budget that the executor was last given. If it is current, wait.
            if kv_bytes == self.assignment.stage.kv_bytes:
                if shrinking:
                    pause = SHRINK_POLL_S
                else:
                    pause = MEASURED_EVERY_S if clipped else math.inf
                    self.within_budget.set()
                self._budget_changed = trio.Event()
                with trio.move_on_after(pause):
                    await self._budget_changed.wait()
            pipeline = self.assignment.pipeline
            members = self._host.cluster.members
            if (
                shrinking
                and not pipeline_status(pipeline, members, require_self_test=False).is_ready
            ):
                # The session is over, so no step will say that the memory is no longer used.
                self._end_session()
            kv_bytes = self.assignment.stage.kv_bytes
            try:
                size = await executor.resize(kv_bytes)
            except ExecutorDied:
                return  # `_serve` notices it too.
            except ExecutorError as error:
                log.warning("stage %s is reloading: %s", self.assignment, error)
                self.reload("with a smaller KV cache")
                return
            self.replied_at = trio.current_time()
            self._memory_report_is_stale = True
            clipped = size.clipped
            shrinking = size.shrinking
            capabilities = msgspec.structs.replace(
                self._reporter.report.capabilities,
                kv_tokens=size.kv_tokens,
                max_requests=size.max_requests,
            )
            context = self.assignment.stage.context
            self._reporter.set(capabilities=capabilities, kv_bytes=kv_bytes, context=context)

    async def _rebuild_as_needed(self, executor: WorkerExecutor, info: StageInfo) -> None:
        """Keep a KV cache that cannot be resized in step with the plan."""
        try:
            while True:
                await self._wait_until_unsuitable(executor, info)
                await self._wait_for_offloading()
                target = self._cache_target(self.assignment.stage)
                log.info(
                    "stage %s rebuilds its KV cache for %d tokens", self.assignment, target.context
                )
                info = await executor.rebuild(target)
                self.replied_at = trio.current_time()
                self._memory_report_is_stale = True
                # Keep the step limits that were measured at load.
                before = self._reporter.report.capabilities
                capabilities = msgspec.structs.replace(
                    info.capabilities,
                    step_tokens=before.step_tokens,
                    step_samples=before.step_samples,
                )
                self._reporter.set(
                    capabilities=capabilities, kv_bytes=target.kv_bytes, context=target.context
                )
        except ExecutorDied:
            return  # `_serve` notices it too.
        except ExecutorError as error:
            log.warning("stage %s is reloading: %s", self.assignment, error)
            self.reload("with another KV cache")

    async def _wait_until_unsuitable(self, executor: WorkerExecutor, info: StageInfo) -> None:
        """Return once the KV cache has to be rebuilt; see `RebuildPolicy`."""
        report = self._reporter.report
        built_for = CacheTarget(report.kv_bytes, report.context)
        memory = await executor.memory()
        policy = RebuildPolicy(info, built_for, memory.free_bytes)
        while True:
            self._budget_changed = trio.Event()
            target = self._cache_target(self.assignment.stage)
            if policy.is_required(target):
                return
            self._reporter.set(kv_bytes=target.kv_bytes, context=target.context)
            self.within_budget.set()
            may_grow = policy.may_grow(target)
            if may_grow:
                head = head_report(self.assignment.pipeline, self._host.cluster.members)
                is_queueing = head is not None and head.queued
                if policy.pays_now(target, await executor.memory(), is_queueing=is_queueing):
                    return
            with trio.move_on_after(MEASURED_EVERY_S if may_grow else math.inf):
                await self._budget_changed.wait()

    async def _wait_for_offloading(self) -> None:
        """Give the head up to `OFFLOAD_WAIT_S` to write its cached blocks to disk."""
        cluster = self._host.cluster
        with trio.move_on_after(OFFLOAD_WAIT_S):
            while True:
                changed = cluster.changed.event
                head = head_report(self.assignment.pipeline, cluster.members)
                if head is None or not head.offloading:
                    return
                await changed.wait()

    async def _watch_files(self, weights: WeightStamps) -> None:
        """Reload if memory-mapped weights are overwritten. Polls only while steps arrive."""
        while True:
            self._step_arrived = trio.Event()
            await self._step_arrived.wait()
            if await in_thread(weights.were_overwritten):
                log.warning("the files of stage %s were changed while it ran", self.assignment)
                self.reload("because its files were changed", corrupt=True)
            await trio.sleep(WATCH_FILES_S)

    async def _watch_memory(self, executor: WorkerExecutor) -> None:
        """Report the executor's KV memory whenever steps may have changed it."""
        while True:
            await trio.sleep(MEASURED_EVERY_S)
            # The daemons of a group's other ranks do not see the steps that release blocks.
            may_be_stale = not self.assignment.leads and self._reporter.report.kv_held
            if not (self._memory_report_is_stale or may_be_stale):
                continue
            self._memory_report_is_stale = False
            try:
                memory = await executor.memory()
            except ExecutorDied:
                return  # `_serve` notices it too.
            except ExecutorError as error:
                log.warning("stage %s does not report its memory: %s", self.assignment, error)
            else:
                self._reporter.set(kv_held=memory.held)

    def _end_session(self) -> None:
        """Submit an empty step of another session, so that the executor frees the current one."""
        if self.executor is not None:
            tensor = Tensor("i32", (0,))
            step = Step(
                pipeline=self.assignment.pipeline.id, session=0, step=0, rows=(), tensor=tensor
            )
            self._memory_report_is_stale = True
            with contextlib.suppress(ExecutorDied):
                self.executor.submit(step, b"", lambda _: None)


async def _fingerprint(directory: Path) -> str:
    """Return the fingerprint of the model in a directory; empty if its files cannot be read."""
    try:
        return (await trio.to_thread.run_sync(describe_files, directory)).fingerprint
    except ModelError:
        return ""
