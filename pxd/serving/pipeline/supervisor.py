"""Keeps the executor process of one stage loaded: fetches the files, loads them, resizes the KV
cache, runs health checks, and restarts the process when it fails, with a fallback if needed."""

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
from pxd.cluster.plan_memory import all_reservations, usable_bytes
from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.cluster.records import (
    FETCH_SHARE,
    MAX_REJECTED_CUTS,
    Device,
    FailureCause,
    LoadStep,
    RejectedCut,
)
from pxd.engine.capabilities import Capabilities
from pxd.executors.fallbacks import ExecutorFailure, Outcome, Selection
from pxd.executors.health_check import agrees
from pxd.executors.protocol import (
    CacheTarget,
    ExecutorDied,
    ExecutorError,
    Findings,
    GpuUnusable,
    LoadSpec,
    ModelRefused,
    NoMemory,
    StageInfo,
    StageRejected,
)
from pxd.executors.worker_messages import Checked
from pxd.executors.worker_process import WorkerExecutor
from pxd.models.catalogue import other_files
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.integrity import WeightStamps
from pxd.planning.model import offer_id
from pxd.planning.working_memory import working_bytes_on
from pxd.serving.lost_gpus import mark_lost, mark_working
from pxd.serving.models.check_results import key_of
from pxd.serving.models.threads import in_thread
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
BACKOFF_S = (0.2, 1.0, 2.0, 5.0, 10.0, 30.0)
STABLE_AFTER_S = 60.0
FAILED_CHECK = "its engine failed a health check: "
CHECK_EVERY_S, CHECK_AFTER_FAILURE_S = 60.0, 1.0
"""The time between two health checks of a stage that is in use, and of one whose steps fail."""
SHRINK_POLL_S = 0.1
OFFLOAD_WAIT_S = 10.0
"""How long the rebuild of a KV cache waits for the head to write recent conversations to disk."""
WATCH_FILES_S = 1.0
STEP_FAULTS = ("executor-failed", "not-finite")
MAX_DETAIL = 1500
"""So much of a failure's reason leaves room for advice."""


class Workload(Protocol):
    """What uses a supervisor's executor."""

    def start(self, nursery: trio.Nursery, executor: WorkerExecutor, /) -> None:
        """The layers are loaded: report the state, and start what runs until the executor ends."""

    async def abort_steps(self, code: NackCode, reason: str, /, *, corrupt: bool = False) -> None:
        """The executor has ended, and its steps are lost. If `corrupt`, earlier results may have
        been wrong."""


class _Attempt(msgspec.Struct):
    """One load of a stage, and what has happened to it."""

    selection: Selection
    process: WorkerExecutor | None = None
    info: StageInfo | None = None  # None until it has loaded
    failed_step: str = ""  # why, if one has failed since the last health check

    @property
    def in_use(self) -> tuple[str, ...]:
        return tuple(p.name for p in self.info.fast_paths if not p.reason) if self.info else ()


class Supervisor:
    """Nothing that happens in the executor process ends `run`. The process restarts with increasing
    backoff."""

    def __init__(self, host: StageContext, assignment: Assignment, reporter: StageReporter) -> None:
        self._host, self._reporter = host, reporter
        self.assignment = assignment
        self.executor: WorkerExecutor | None = None
        """None unless the layers are loaded."""
        self.within_budget = trio.Event()
        """Set unless the KV cache may still hold more than `kv_bytes`."""
        self.within_budget.set()
        self.fault = ""
        """What the executor's health check has found."""
        self.replied_at = 0.0
        """When the executor last finished a command, and so began the next."""
        self.used_at = -math.inf
        """When it last got a step with tokens."""
        self._attempt: _Attempt | None = None  # None until the files are here
        self._serving = trio.CancelScope()
        self._must_reload = ""  # why, for people
        self._is_suspect = False  # The next load relies on no earlier check.
        self._in_use = trio.Event()
        self._budget_changed = trio.Event()
        self._memory_changed = False
        self._checked_at = self._check_after = math.inf
        self._hangs = 0

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        """Serve this pipeline from now on, with the layers already loaded."""
        self.assignment = msgspec.structs.replace(self.assignment, model=model, pipeline=pipeline)
        if (skipped := self.assignment.skipped) != self._reporter.report.skipped:
            self._reporter.reset_speeds()
            self._reporter.set(skipped=skipped)
            if self.executor is not None:
                with contextlib.suppress(ExecutorDied):
                    self.executor.skip_to(self.assignment.stage.start + skipped)
        # A spare may get no other step for a long time.
        self._end_session()

    def resize(self, stage: StagePlan) -> None:
        """Follow the `kv_bytes` of a new plan, with the layers already loaded."""
        before = self.assignment.stage
        if stage.kv_bytes < before.kv_bytes and self.executor and self.within_budget.is_set():
            self.within_budget = trio.Event()
        if stage != before:
            self.assignment = msgspec.structs.replace(self.assignment, stage=stage)
            self._budget_changed.set()

    def reload(self, why: str, *, corrupt: bool = False) -> None:
        """Load the layers into a new process, though the old one has not failed. If `corrupt`, its
        results may have been wrong."""
        self._must_reload = why
        self._is_suspect |= corrupt
        self._serving.cancel()

    def step_begins(self, *, has_tokens: bool) -> None:
        """Call it before the step: after a long pause, a check should precede the first token."""
        self._memory_changed = True
        if has_tokens:
            self.used_at = trio.current_time()
            self._in_use.set()
            self._check_after = min(self._check_after, CHECK_EVERY_S)
            self._check_if_due()

    def step_failed(self, code: NackCode, reason: str) -> None:
        self._reporter.step_failed(code)
        if code in STEP_FAULTS and self._attempt is not None:
            # A health check shows whether the device has failed, or only such steps do.
            self._check_after, self._attempt.failed_step = CHECK_AFTER_FAILURE_S, reason or code

    def follow_fallbacks(self, why: str) -> None:
        """Load again if the stage would now be loaded in another way."""
        if self.executor and self._attempt and self._attempt.selection.code != self._select().code:
            self.reload(why)

    def with_advice(self, reason: str) -> str:
        """Add what may help to the reason of a failure, if no fallback does."""
        if not self._host.fallbacks.is_exhausted(self.assignment.model, trio.current_time()):
            return reason
        return f"{reason[:MAX_DETAIL]}; {self._advice}"

    @property
    def _advice(self) -> str:
        model = self.assignment.model
        return other_files(model.name, self._host.cluster.record, is_gguf=model.spec.cost.gguf)

    def poll(self) -> None:
        """Call it about once a second."""
        process = self._attempt.process if self._attempt else None
        self._reporter.set(compiling=bool(process and process.compiling))
        self._check_if_due()

    def _check_if_due(self) -> None:
        if self.executor and trio.current_time() >= self._checked_at + self._check_after:
            self._checked_at = self._check_after = math.inf
            with contextlib.suppress(ExecutorDied):
                self.executor.check(self._checked)

    def _checked(self, result: Checked) -> None:
        self._checked_at = self.replied_at = trio.current_time()
        if result.damaged_blocks:
            reason = f"{result.damaged_blocks} damaged block(s) of its offloaded KV were dropped"
            self._host.cluster.faults.add(self.assignment.model.name, "kv-file", reason)
        if result.fault:
            self.fault = result.fault
            self._serving.cancel()
        elif (attempt := self._attempt) and attempt.failed_step:
            failure = ExecutorFailure("steps", attempt.failed_step, attempt.in_use)
            attempt.failed_step = ""
            if self._fall_back(attempt, failure) != "retry":
                self.follow_fallbacks("because its steps keep failing")

    async def run(self, workload: Workload) -> None:
        """Load, serve and restart, until cancelled."""
        deaths = 0
        while True:
            began, self._attempt = trio.current_time(), None
            try:
                await self._load_and_serve(workload)
                continue
            except (ExecutorDied, ExecutorError, ModelError) as failure:
                error: Exception = failure
            except Exception as failure:
                log.exception("stage %s failed", self.assignment)
                error = ExecutorError(f"{type(failure).__name__}: {failure}")
            died = isinstance(error, ExecutorDied)
            what = f"its engine died: {error}" if died and not self.fault else str(error)
            outcome, what = self._count_failure(error, what)
            corrupt, self.fault = bool(self.fault), ""
            if outcome == "fall-back":
                # Unlike a restart, this does not count against the requests that were running.
                self._must_reload = "with a fallback"
                self._reporter.set(
                    state="loading", progress=0.0, reason="", capabilities=Capabilities()
                )
                await workload.abort_steps("not-ready", what, corrupt=corrupt)
                continue
            deaths = 1 if trio.current_time() - began > STABLE_AFTER_S else deaths + 1
            pause = BACKOFF_S[min(deaths, len(BACKOFF_S)) - 1] if died else RETRY_FAILED_S
            log.error("stage %s: %s; restarting in %g s", self.assignment, what, pause)
            self._reporter.set(
                state="restarting" if died else "failed",
                progress=0.0,
                load_step=None,
                restarts=self._reporter.report.restarts + died,
                hangs=self._hangs,
                reason=what[:MAX_REASON],
            )
            await workload.abort_steps("executor-died", what, corrupt=corrupt)
            await trio.sleep(pause)
            if not died:
                self._reporter.set(state="loading", progress=0.0, reason="")

    def _count_failure(self, error: Exception, what: str) -> tuple[Outcome, str]:
        """Also returns `what` has happened, with advice if there is any."""
        model, now, backoff = self.assignment.model, trio.current_time(), self._host.backoff
        if self.fault:
            self._host.cluster.faults.add(model.name, "health-check", what)
        outcome: Outcome = "retry"
        if isinstance(error, StageRejected) and self._report_rejected_cut():
            return outcome, what
        if self._attempt and (failure := self._blame(self._attempt, error)):
            outcome = self._fall_back(self._attempt, failure)
        if outcome == "fall-back":
            return outcome, what
        if isinstance(error, GpuUnusable):
            # A quarantine would keep the model from this node's other devices too.
            mark_lost(self._host.cluster, self.assignment.stage.device, what)
            return outcome, what
        if isinstance(error, ModelRefused):
            backoff.refused(model, now, what)
        elif self.fault:
            backoff.failed_check(model.name, now, what)
        else:
            limit = FAILURES if isinstance(error, ExecutorDied) else FAILED_LOADS
            backoff.failed(model.name, now, what, limit, lacks_files=isinstance(error, ModelError))
        is_files = outcome == "exhausted" and not isinstance(error, NoMemory)
        backoff.advise(model.name, self._advice if is_files else "")
        return outcome, self.with_advice(what) if is_files else what

    def _report_rejected_cut(self) -> bool:
        """Have the leader plan without one of this stage's cuts. Return whether that can help."""
        model = self.assignment.model
        stage = self.assignment.stage
        cut = RejectedCut(
            model.spec.files_digest, stage.end if stage.end < model.layers else stage.start
        )
        rejected = {*self._host.cluster.record.rejected_cuts, cut}
        if cut.layer == 0 or len(rejected) > MAX_REJECTED_CUTS:
            return False
        self._host.cluster.update(rejected_cuts=tuple(sorted(rejected)))
        return True

    def _blame(self, attempt: _Attempt, error: Exception) -> ExecutorFailure | None:
        """None if no other way to run the model would have done better."""
        if isinstance(error, ModelError):
            return None
        process, detail = attempt.process, str(error) or type(error).__name__
        # After other failures, it is this node that has killed the process.
        if process and isinstance(error, ExecutorDied) and not self.fault:
            if process.was_killed:
                return None
            detail = process.ending
        if process and attempt.info:
            cause: FailureCause = "hang" if process.hung else "crash"
            return ExecutorFailure("health-check" if self.fault else cause, detail, attempt.in_use)
        if process is None or self.fault or isinstance(error, NoMemory | GpuUnusable):
            return ExecutorFailure("load", detail)
        suspects = process.suspects
        return ExecutorFailure("trial" if suspects.by_trial else "load", detail, suspects.paths)

    def _fall_back(self, attempt: _Attempt, failure: ExecutorFailure) -> Outcome:
        model, now = self.assignment.model, trio.current_time()
        outcome = self._host.fallbacks.failed(model, attempt.selection, failure, now)
        if outcome == "fall-back":
            without = ", ".join(failure.suspects) or attempt.selection.executor
            log.warning(
                "stage %s continues without %s: %s", self.assignment, without, failure.detail
            )
        return outcome

    @property
    def _files(self) -> tuple[str, str, int, int]:
        """All variants of a model have the same files."""
        model, stage = self.assignment.model, self.assignment.stage
        return model.name, model.spec.fingerprint, stage.start, stage.end

    async def _load_and_serve(self, workload: Workload) -> None:
        fetched = await self._fetch()
        weights = await self._host.models.weight_stamps(fetched)
        attempt = self._attempt = _Attempt(selection := self._select())
        if selection.executor != self._reporter.report.executor:
            self._reporter.reset_speeds()
        self._reporter.set(executor=selection.executor, fast_paths=selection.passed_over)
        try:
            opened = self._host.open_executor(
                fetched, self.assignment.stage.device, selection.executor
            )
            async with opened as executor:
                attempt.process = executor
                try:
                    attempt.info = await self._load(executor, selection, fetched, weights)
                    if attempt.info:
                        await self._serve(executor, selection, attempt.info, workload, weights)
                finally:
                    self.executor = None
                    self._hangs += executor.hung
        finally:
            self.within_budget.set()
        self._reporter.set(state="loading", progress=0.0, capabilities=Capabilities())
        why = f"it is reloading {self._must_reload}"
        await workload.abort_steps("not-ready", why, corrupt=self._is_suspect)
        if self._is_suspect:
            await self._host.delete_offloaded(self.assignment.model.name)

    async def _fetch(self) -> Path:
        """Return a directory with the stage's files, which match their digests."""

        def progress(step: LoadStep, done: float, doing: str = "") -> None:
            self._progress(step, done * FETCH_SHARE, doing)

        models = self._host.models
        hub = not self._host.cluster.is_on_demand(self.assignment.model.name)
        await models.directory(*self._files, partial(progress, "fetch"), hub=hub)
        verifying = partial(progress, "verify")
        return await models.verified(*self._files, verifying, hub=hub, again=self._is_suspect)

    def _progress(self, step: LoadStep, done: float, doing: str = "") -> None:
        reason = f"again, {self._must_reload}" if self._must_reload else doing
        self._reporter.load_progress(step, done, reason)

    def _select(self) -> Selection:
        devices, index = self._host.cluster.record.devices, self.assignment.stage.device
        device = devices[index] if index < len(devices) else Device()
        return self._host.fallbacks.select(self.assignment.model, device)

    def _memory(self) -> tuple[int, int]:
        """`LoadSpec.working_bytes` and `memory_limit`; 0 unless the plan was made for a device."""
        record = self._host.cluster.record
        basis, index = self.assignment.model.basis, self.assignment.stage.device
        if basis is None or index >= len(record.devices):
            return 0, 0
        device, cost = record.devices[index], basis.inputs.model
        usable = device.offer - record.reserved_on(index) - device.overhead_of(cost.gguf)
        return working_bytes_on(cost, device.kind), max(0, usable)

    def _cache_target(self, stage: StagePlan) -> CacheTarget:
        plan = self._host.cluster.plan
        models = plan.models if plan else ()
        # Options may change while the assignment stays.
        model = (plan and plan.model(self.assignment.model.name)) or self.assignment.model
        record = self._host.cluster.record
        hosts = [
            offer_id(record.id, index)
            for index, device in enumerate(record.devices)
            if not device.has_own_memory
        ]
        if hosts:
            unplanned = usable_bytes([record]) - all_reservations(models)
            host_bytes = sum(unplanned[host] for host in hosts)
        elif (limit_gib := self._host.settings.memory) is not None:
            host_bytes = max(0, int(limit_gib * 2**30) - sum(gpu.offer for gpu in record.devices))
        else:
            host_bytes = sys.maxsize
        return CacheTarget(
            kv_bytes=stage.kv_bytes,
            context=stage.context,
            min_context=stage.context if model.options.context else 0,
            host_bytes=host_bytes // max(1, len(record.stages)),
        )

    def _key(self, selection: Selection, weights: WeightStamps, working_bytes: int) -> str:
        """Covers all that the stage's `Findings` depend on."""
        assignment, record = self.assignment, self._host.cluster.record
        files = assignment.model.spec.revision, list(weights.stamps.values())
        machine = record.software, [device.name for device in record.devices]
        return key_of(files, assignment.loaded, working_bytes, selection.code, machine)

    async def _load(
        self, executor: WorkerExecutor, selection: Selection, fetched: Path, weights: WeightStamps
    ) -> StageInfo | None:
        """None if it has to load again."""
        settings, (working_bytes, memory_limit) = self._host.settings, self._memory()
        model, stage = self.assignment.model, self.assignment.stage
        results, key = self._host.models.check_results, self._key(selection, weights, working_bytes)
        earlier = (None if self._is_suspect else await results.get(key, Findings)) or Findings()
        target = self._cache_target(stage)
        spec = LoadSpec(
            path=str(fetched),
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
            findings=earlier,
            left_out=selection.left_out,
            is_memory_promised=sys.platform == "darwin" and settings.memory is not None,
        )
        info = await executor.load(
            spec, lambda done: self._progress("load", FETCH_SHARE + done * (1 - FETCH_SHARE))
        )
        # Raises if people replaced the files meanwhile, in which case some layers may be new.
        directory = await self._host.models.directory(
            *self._files, lambda _, __="": None, hub=False
        )
        # Another copy of the same weights may have turned up, too.
        if directory != fetched and await _fingerprint(fetched) != model.spec.fingerprint:
            raise ModelError(f"the files of {model.name} were replaced while they were loaded")
        expected = self._host.baselines.get((self.assignment.loaded, selection.code))
        if not agrees(info.findings.baseline, expected):
            self.fault = "a test computation gives a different result than before the restart"
            raise ExecutorDied(FAILED_CHECK + self.fault)
        if not agrees(info.findings.baseline, earlier.baseline):
            # Something has changed that the key does not cover: a driver, or data on a bad disk.
            log.warning("stage %s computes different values than at its last load", self.assignment)
            self.reload("with all checks, because its results changed", corrupt=True)
            return None
        if info.findings.outcomes != earlier.outcomes or earlier == Findings():
            await results.put(key, info.findings)
        self.executor, self._must_reload = executor, ""
        self._is_suspect = False
        self._checked_at, self._check_after = trio.current_time(), math.inf
        if skipped := self.assignment.skipped:
            executor.skip_to(stage.start + skipped)
        log.info("stage %s is ready (executor pid %d)", self.assignment, executor.pid)
        mark_working(self._host.cluster, stage.device)
        self._host.fallbacks.loaded(model, selection)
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

    async def _serve(
        self,
        executor: WorkerExecutor,
        selection: Selection,
        info: StageInfo,
        workload: Workload,
        weights: WeightStamps,
    ) -> None:
        """Serve until the executor dies, which raises `ExecutorDied`. Returns after `reload`."""
        async with trio.open_nursery() as nursery:
            self._serving = nursery.cancel_scope
            workload.start(nursery, executor)
            nursery.start_soon(self._watch_memory, executor)
            if weights.are_mapped:
                nursery.start_soon(self._watch_files, weights)
            if info.allocated_bytes is None:
                nursery.start_soon(self._follow_budget, executor, info.clipped)
            else:
                nursery.start_soon(self._rebuild_as_needed, executor, info)
            death = await executor.wait_died()
            nursery.cancel_scope.cancel()
        if self.fault:
            self._host.baselines[self.assignment.loaded, selection.code] = info.findings.baseline
            raise ExecutorDied(FAILED_CHECK + self.fault)
        if not self._must_reload:
            raise ExecutorDied(death)

    async def _follow_budget(self, executor: WorkerExecutor, clipped: bool) -> None:
        """Resize the KV cache when the plan changes, and when memory that it lacked is free."""
        kv_bytes, shrinking = self._reporter.report.kv_bytes, False
        while True:
            if kv_bytes == self.assignment.stage.kv_bytes:
                pause = MEASURED_EVERY_S if clipped else math.inf
                if not shrinking:
                    self.within_budget.set()
                self._budget_changed = trio.Event()
                with trio.move_on_after(SHRINK_POLL_S if shrinking else pause):
                    await self._budget_changed.wait()
            pipeline, members = self.assignment.pipeline, self._host.cluster.members
            if shrinking and not pipeline_status(pipeline, members, tested=False).ready:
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
            self._memory_changed = True
            clipped, shrinking = size.clipped, size.shrinking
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
                self._memory_changed = True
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
        policy = RebuildPolicy(info, built_for, (await executor.memory()).free_bytes)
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
        cluster = self._host.cluster
        with trio.move_on_after(OFFLOAD_WAIT_S):
            while True:
                changed = cluster.changed.event
                head = head_report(self.assignment.pipeline, cluster.members)
                if head is None or not head.offloading:
                    return
                await changed.wait()

    async def _watch_files(self, weights: WeightStamps) -> None:
        """Check the files at the first step after a pause, and then once a second."""
        while True:
            self._in_use = trio.Event()
            await self._in_use.wait()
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
            if not (self._memory_changed or may_be_stale):
                continue
            self._memory_changed = False
            try:
                memory = await executor.memory()
            except ExecutorDied:
                return  # `_serve` notices it too.
            except ExecutorError as error:
                log.warning("stage %s does not report its memory: %s", self.assignment, error)
            else:
                self._reporter.set(kv_held=memory.held)

    def _end_session(self) -> None:
        """Make the executor free what the requests of its session have left behind."""
        if self.executor is not None:
            tensor = Tensor("i32", (0,))
            step = Step(
                pipeline=self.assignment.pipeline.id, session=0, step=0, rows=(), tensor=tensor
            )
            self._memory_changed = True
            with contextlib.suppress(ExecutorDied):
                self.executor.submit(step, b"", lambda _: None)


async def _fingerprint(directory: Path) -> str:
    """Empty if the files cannot be read."""
    try:
        return (await trio.to_thread.run_sync(describe_files, directory)).fingerprint
    except ModelError:
        return ""
