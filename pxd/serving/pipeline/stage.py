"""Runs one stage of a pipeline in an executor process of its own, and restarts that if it dies."""

import contextlib
import logging
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import msgspec
import trio

from pxd.cluster.pipeline_status import pipeline_status
from pxd.cluster.plans import DRAFT_PREFIX, ModelPlan, PipelinePlan, StagePlan
from pxd.cluster.records import FETCH_SHARE, Device, KvUsage, StageReport
from pxd.executors.executor_per_model import ExecutorSelector, Selection
from pxd.executors.health_check import agrees
from pxd.executors.protocol import (
    CacheSize,
    ExecutorDied,
    ExecutorError,
    GpuUnusable,
    LoadSpec,
    ModelRefused,
    ProbeResult,
    StepResult,
)
from pxd.executors.unusable_gpu import ACCEPT, LOST_GPU
from pxd.executors.worker_messages import Checked
from pxd.executors.worker_process import WorkerExecutor
from pxd.models.errors import ModelError
from pxd.p2p.network import Network, NetworkError
from pxd.planning.working_memory import working_bytes_on
from pxd.serving.cluster import Cluster
from pxd.serving.models.source import ModelSource
from pxd.serving.pipeline.crash_loop import FAILED_LOADS, FAILURES, CrashLoopBackoff
from pxd.serving.pipeline.timings import HeadMetrics, StageTimings
from pxd.settings import Settings
from pxd.units import layer_range
from pxd.wire import (
    Buffer,
    CollectiveKind,
    Nack,
    NackCode,
    Sampled,
    Shard,
    Step,
    Tensor,
    ToHead,
)

log = logging.getLogger("pxd.serving.stage")

MAX_IN_FLIGHT = 64
RETRY_FAILED_S = 30.0
BACKOFF_S = (0.2, 1.0, 2.0, 5.0, 10.0, 30.0)
STABLE_AFTER_S = 60.0
FAILED_CHECK = "its executor failed a health check: "
CHECK_EVERY_S, CHECK_AFTER_FAILURE_S = 60.0, 1.0
"""The time between two health checks of a stage that is in use, and of one whose steps fail."""
SHRINK_POLL_S = 0.1
MEASURED_EVERY_S = 5.0
"""Measurements are published this rarely because a record travels to every node."""


class HeadReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a pipeline that begins at this node. See `StageReport` for the fields."""

    running: int = 0
    waiting: int = 0
    stalled: bool = False
    kv: KvUsage | None = None
    """None while the pipeline takes no requests."""
    metrics: HeadMetrics = HeadMetrics()


_Result = tuple[Step, Sampled | Nack | tuple[Step, Buffer] | ExecutorError]
WeightsKey = tuple[str, str, int, int]
"""A stage's model name and variant id, its first layer, and the layer after its last."""
LoadedKey = tuple[int, int, WeightsKey, Shard | None, CollectiveKind]
"""A stage's device, its `host_layers`, its weights and, in a group, its shard of them and what it
is loaded for. Stages that agree in these differ only in their pipelines."""
OpenExecutor = Callable[[Path, int, str], AbstractAsyncContextManager[WorkerExecutor]]
"""Provides an executor for the model in a directory, on a device of this node, of a kind."""


def weights_of(model: ModelPlan, stage: StagePlan) -> WeightsKey:
    return model.name, model.variant_id, stage.start, stage.end


def loaded_by(model: ModelPlan, stage: StagePlan, shard: Shard | None) -> LoadedKey:
    return stage.device, stage.host_layers, weights_of(model, stage), shard, stage.collective


class StageContext(ABC):
    """What the stages of one node share."""

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        models: ModelSource,
        open_executor: OpenExecutor,
        settings: Settings,
    ) -> None:
        self.network = network
        self.cluster = cluster
        self.models = models
        self.open_executor = open_executor
        self.settings = settings
        self.requires_self_test = False
        """Whether new pipelines that begin here take no requests until they pass a self-test."""
        self.backoff = CrashLoopBackoff()
        self.selector = ExecutorSelector()
        self.baselines: dict[tuple[LoadedKey, str], ProbeResult | None] = {}
        """The baselines of stages that have failed a health check, by executor. A new process on a
        device that is still faulty would agree with itself."""

    @abstractmethod
    def report_changed(self) -> None:
        """Publish the reports of all stages."""

    @abstractmethod
    def has_encoded_since(self, when: float) -> bool:
        """Whether a vision encoder has run on this node, which slows its stages down."""

    async def nack(
        self, head: str, step: Step, code: NackCode, reason: str, requests: tuple[int, ...] = ()
    ) -> None:
        frame = Nack(
            pipeline=step.pipeline,
            session=step.session,
            step=step.step,
            code=code,
            reason=f"{self.settings.name}: {reason}"[:2000],
            requests=requests,
        )
        try:
            await self.network.send(head, frame)
        except NetworkError as error:
            log.warning(
                "cannot report to the head %s that a step failed (%s): %s", head, code, error
            )


class StageRunner:
    """Runs one stage: keeps an executor with the right layers alive and passes steps through it.

    Nothing that happens in the executor process ends `run`. The process restarts after a pause that
    grows, and the head gets a `Nack` for every lost step.
    """

    def __init__(
        self,
        host: StageContext,
        model: ModelPlan,
        pipeline: PipelinePlan,
        stage: StagePlan,
        shard: Shard | None = None,
    ) -> None:
        """In a group, `stage` has the node, device and `kv_bytes` of this rank."""
        self._host = host
        self.stage, self.shard = stage, shard
        self.leads = shard is None or shard.rank == 0
        """Whether it takes steps and passes on their results."""
        self.is_first = self.leads and stage.start == 0
        self.cancel_scope = trio.CancelScope()
        self.finished = trio.Event()
        self.within_budget = trio.Event()
        """Set unless the KV cache may still hold more than `stage.kv_bytes`."""
        self.within_budget.set()
        self._budget_changed = trio.Event()
        self._must_reload = ""  # why, for people
        self._has_loaded = False
        self.timings = StageTimings()
        self._executor: WorkerExecutor | None = None
        self._slots = trio.Semaphore(MAX_IN_FLIGHT)
        self._running: deque[tuple[Step, float]] = deque()
        # Unbounded, but `_slots` limits how many results there can be.
        self._send_result, self._results = trio.open_memory_channel[_Result](math.inf)
        self._idle_since = 0.0
        self._latest: Step | None = None
        self.used_at = -math.inf
        """When it last got a step with tokens."""
        self._hangs = self._out_of_memory = self._not_finite = 0
        self._submitted = 0
        self._measured_at = -math.inf
        self._checked_at = self._check_after = math.inf
        self._serving = trio.CancelScope()
        self._fault = ""
        self._selection: Selection | None = None  # None until the files are here
        self.report = StageReport(
            model=model.name,
            pipeline=pipeline.id,
            device=stage.device,
            start=stage.start,
            end=stage.end,
            shard=shard,
            state="loading",
        )
        self.bind(model, pipeline)

    @property
    def executor(self) -> WorkerExecutor | None:
        """None unless the layers are loaded."""
        return self._executor

    @property
    def drafts(self) -> bool:
        return self.pipeline.id.startswith(DRAFT_PREFIX)

    @property
    def weights(self) -> WeightsKey:
        return weights_of(self.model, self.stage)

    @property
    def loaded(self) -> LoadedKey:
        return loaded_by(self.model, self.stage, self.shard)

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        """Serve this pipeline from now on, with the layers already loaded."""
        nodes = [stage.node for stage in pipeline.stages]
        index = pipeline.stage_on(self.stage.node, self.stage.device)
        self.model, self.pipeline = model, pipeline
        self.sender = (nodes[index - 1] if index else self.stage.node) if self.leads else None
        self._next = nodes[index + 1] if self.leads and index + 1 < len(nodes) else None
        self._next_device = pipeline.stages[index + 1].device if self._next else 0
        self._skip(pipeline.stages[index - 1].end - self.stage.start if index else 0)
        untested = self._host.requires_self_test and self.is_first and not model.resumes
        # Metrics of the whole pipeline say nothing about another pipeline.
        self.set(
            pipeline=pipeline.id,
            untested=untested,
            warning="",
            kv_pressure=0,
            stalled=False,
            kv=None,
            tested_token_s=0.0,
            **msgspec.structs.asdict(HeadMetrics()),
        )
        # A spare may get no other step for a long time.
        self._end_session()

    def resize(self, stage: StagePlan) -> None:
        """Follow the `kv_bytes` of a new plan, with the layers already loaded."""
        shrinks = stage.kv_bytes < self.stage.kv_bytes and self._executor is not None
        if shrinks and self.within_budget.is_set():
            self.within_budget = trio.Event()
        if stage != self.stage:
            self.stage = stage
            self._budget_changed.set()

    def _end_session(self) -> None:
        """Make the executor free what the requests of its session have left behind."""
        if self._executor is not None:
            tensor = Tensor("i32", (0,))
            step = Step(pipeline=self.pipeline.id, session=0, step=0, rows=(), tensor=tensor)
            self._submitted += 1
            with contextlib.suppress(ExecutorDied):
                self._executor.submit(step, b"", lambda _: None)

    def _skip(self, skipped: int) -> None:
        """Leave out so many of the first layers, which the previous stage runs."""
        if skipped == self.report.skipped:
            return
        self.timings = StageTimings()
        self.set(skipped=skipped, decode_s=0.0, prefill_s=0.0)
        if self._executor is not None:
            with contextlib.suppress(ExecutorDied):
                self._executor.skip_to(self.stage.start + skipped)

    def set(self, **changes: object) -> None:
        """Change fields of the stage's report."""
        report = msgspec.structs.replace(self.report, **changes)
        if report != self.report:
            self.report = report
            self._host.report_changed()

    def publish(self, head: HeadReport, *, retires: bool) -> None:
        """Report the stage's state and, if its pipeline begins here, that of `head`. Call it about
        once a second."""
        self.set(
            slow=round(self.timings.slow, 1),
            out_of_memory=self._out_of_memory,
            not_finite=self._not_finite,
            kv_pressure=head.kv.pressure if head.kv else 0,
            stalled=head.stalled,
            requests=head.running + head.waiting if retires and self.is_first else None,
        )
        self._check_if_due()
        now = trio.current_time()
        if now < self._measured_at + MEASURED_EVERY_S:
            return
        self._measured_at = now
        measured = {
            "decode_s": self.timings.decode_s,
            "prefill_s": self.timings.prefill_s,
            **msgspec.structs.asdict(head.metrics),
        }
        # A metric not measured (again) yet keeps its last reported value.
        self.set(kv=head.kv, **{name: value for name, value in measured.items() if value})

    def publish_test(self, *, passed: bool, warning: str) -> None:
        """Report the result of the pipeline's test; see `StageReport`."""
        self.set(untested=not passed, warning=warning[:2000])

    async def feed(self, step: Step, body: Buffer) -> None:
        """Have the executor run a step; waits while `MAX_IN_FLIGHT` steps are already in flight."""
        try:
            # `acquire` would let all other tasks run before each step.
            self._slots.acquire_nowait()
        except trio.WouldBlock:
            await self._slots.acquire()
        if self.report.state != "ready" or self._executor is None:
            self._slots.release()
            await self._nack(step, "not-ready", self.report.reason or self.report.state)
            return
        if step.rows:
            # Before the step: after a long pause, a check should precede the first token.
            self._used()
        self._latest = step
        self._submitted += 1
        self._running.append((step, trio.current_time()))
        # If the executor has died, all of its steps are nacked together.
        with contextlib.suppress(ExecutorDied):
            self._executor.submit(step, body, self._take)

    def _used(self) -> None:
        self._check_after = min(self._check_after, CHECK_EVERY_S)
        self.used_at = trio.current_time()
        self._check_if_due()

    def _check_if_due(self) -> None:
        if self._executor and trio.current_time() >= self._checked_at + self._check_after:
            self._checked_at = self._check_after = math.inf
            with contextlib.suppress(ExecutorDied):
                self._executor.check(self._checked)

    def _checked(self, result: Checked) -> None:
        self._checked_at = self._idle_since = trio.current_time()
        if result.damaged_blocks:
            reason = f"{result.damaged_blocks} damaged block(s) of its KV file were dropped"
            self._host.cluster.faults.add(self.model.name, "kv-file", reason)
        if result.fault:
            self._fault = result.fault
            self._serving.cancel()

    def _take(self, result: StepResult) -> None:
        """Handle the result of the executor's oldest step."""
        if isinstance(result, ExecutorDied):
            return
        step, arrived = self._running.popleft()
        now = trio.current_time()
        if isinstance(result, Nack):
            self._step_failed(result.code)
        elif not isinstance(result, ExecutorError) and not self._host.has_encoded_since(arrived):
            self.timings.add(step.rows, now - max(arrived, self._idle_since))
        self._idle_since = now
        self._send_result.send_nowait((step, result))

    def _step_failed(self, code: NackCode) -> None:
        self._out_of_memory += code == "out-of-memory"
        self._not_finite += code == "not-finite"
        if code in ("executor-failed", "not-finite"):
            # The request may be the cause. Only a failed check restarts the executor.
            self._check_after = CHECK_AFTER_FAILURE_S

    async def run(self) -> None:
        """Serve until `cancel_scope` is cancelled."""
        try:
            with self.cancel_scope:
                await self._keep_running()
        finally:
            self._take_lost_steps()
            self.finished.set()

    async def _keep_running(self) -> None:
        deaths = 0
        while True:
            began, self._selection, self._has_loaded = trio.current_time(), None, False
            try:
                await self._load_and_serve()
                continue
            except ExecutorDied as error:
                deaths = 1 if trio.current_time() - began > STABLE_AFTER_S else deaths + 1
                died, reason = True, str(error)
                pause = BACKOFF_S[min(deaths, len(BACKOFF_S)) - 1]
            except (ExecutorError, ModelError) as error:
                died, reason, pause = False, str(error), RETRY_FAILED_S
                if isinstance(error, ModelRefused) and not self._has_fallback:
                    self._host.backoff.refused(self.model, trio.current_time(), reason)
                if isinstance(error, GpuUnusable):
                    self._report_lost_gpu(reason)
                if isinstance(error, ModelError):
                    self._selection = None  # No other executor would do better.
            except Exception as error:
                log.exception("stage %s failed", self._label())
                died, reason, pause = False, f"{type(error).__name__}: {error}", RETRY_FAILED_S
            what = f"its executor died: {reason}" if died and not self._fault else reason
            self._count_failure(what, died=died)
            if self._has_fallback and not self._has_loaded:
                self._fault, deaths = "", 0
                self.set(progress=0.0)
                continue
            log.error("stage %s: %s; it starts again in %g s", self._label(), what, pause)
            self.set(
                state="restarting" if died else "failed",
                progress=0.0,
                restarts=self.report.restarts + died,
                hangs=self._hangs,
                reason=what[:2000],
            )
            lost = self._take_lost_steps()
            if self._fault and not lost and self._latest is not None:
                # Later stages have cached what followed from wrong results: the session must end.
                lost = [self._latest]
            self._fault = ""
            for step in lost:
                await self._nack(step, "executor-died", what)
            await trio.sleep(pause)
            if not died:
                self.set(state="loading", progress=0.0, reason="")

    def _report_lost_gpu(self, why: str) -> None:
        """Say so for the node, as a stage's report ends when plans leave the node out. An empty
        reason takes that back."""
        cluster = self._host.cluster
        problem = why and (
            f"the GPU {cluster.record.devices[self.stage.device].name} is gone or unusable: {why}; "
            f"check its driver, or restart the machine. {ACCEPT}"
        )
        if problem:
            log.error("%s", problem)
        cluster.report_problem(f"{LOST_GPU} {self.stage.device}", problem)

    @property
    def _has_fallback(self) -> bool:
        """Whether another executor takes over if this one fails. Then the node is not at fault."""
        return self._selection is not None and self._selection.has_fallback

    def _count_failure(self, what: str, *, died: bool) -> None:
        name, now, backoff = self.model.name, trio.current_time(), self._host.backoff
        if self._selection is not None:
            self._host.selector.failed(name, self._selection, what, loaded=self._has_loaded)
        if self._fault:
            self._host.cluster.faults.add(name, "health-check", what)
        if self._has_fallback:
            return
        if self._fault:
            backoff.failed_check(name, now, what)
        else:
            backoff.failed(name, now, what, FAILURES if died else FAILED_LOADS)

    @property
    def _files(self) -> tuple[str, str, int, int]:
        """All variants of a model have the same files."""
        return self.model.name, self.model.spec.fingerprint, self.stage.start, self.stage.end

    async def _load_and_serve(self) -> None:
        def progress(done: float, words: str = "") -> None:
            self._progress(done * FETCH_SHARE, words)

        hub = not self._host.cluster.is_on_demand(self.model.name)
        fetched = await self._host.models.verified(*self._files, progress, hub=hub)
        selection = self._select_executor()
        try:
            opened = self._host.open_executor(fetched, self.stage.device, selection.executor)
            async with opened as executor:
                try:
                    await self._serve(executor, selection, fetched)
                finally:
                    self._executor = None
                    self._hangs += executor.hung
        finally:
            self.within_budget.set()
        self.set(state="loading", progress=0.0, kv_tokens=0)
        for step in self._take_lost_steps():
            await self._nack(step, "not-ready", f"it loads again, {self._must_reload}")

    def _select_executor(self) -> Selection:
        host, index = self._host, self.stage.device
        devices = host.cluster.record.devices
        device = devices[index] if index < len(devices) else Device()
        selection = host.selector.select(self.model, self.stage, device)
        if selection.executor != self.report.executor:
            self.timings = StageTimings()
            self.set(decode_s=0.0, prefill_s=0.0)
        self._selection = selection
        self.set(executor=selection.executor, fast_paths=selection.passed_over)
        return selection

    def _memory(self) -> tuple[int, int]:
        """`LoadSpec.working_bytes` and `memory_limit`; 0 unless the plan was made for a device."""
        record, basis, index = self._host.cluster.record, self.model.basis, self.stage.device
        if basis is None or index >= len(record.devices):
            return 0, 0
        device = record.devices[index]
        usable = device.offer - record.reserved_on(index) - device.overhead
        return working_bytes_on(basis.inputs.model, device.kind), max(0, usable)

    async def _serve(self, executor: WorkerExecutor, selection: Selection, fetched: Path) -> None:
        """Load the layers and serve until the executor dies, which raises `ExecutorDied`. Returns
        if they must be loaded again, though nothing has failed here."""
        settings, (working_bytes, memory_limit) = self._host.settings, self._memory()
        spec = LoadSpec(
            path=str(fetched),
            start=self.stage.start,
            end=self.stage.end,
            fingerprint=self.model.spec.fingerprint,
            variant=self.model.variant,
            kv_bytes=self.stage.kv_bytes,
            host_layers=self.stage.host_layers,
            working_bytes=working_bytes,
            memory_limit=memory_limit,
            offload_bytes=0 if self.drafts else settings.kv_offload_bytes,
            offload_directory=str(settings.files.kv_offload),
            shard=self.shard,
            collective=self.stage.collective,
        )
        info = await executor.load(
            spec, lambda done: self._progress(FETCH_SHARE + done * (1 - FETCH_SHARE))
        )
        # Raises if people replaced the files meanwhile, in which case some layers may be new.
        found = await self._host.models.directory(*self._files, lambda _, __="": None, hub=False)
        if found != fetched:
            raise ModelError(f"the files of {self.model.name} were replaced while they were loaded")
        expected = self._host.baselines.get((self.loaded, selection.executor))
        if not agrees(info.baseline, expected):
            self._fault = "a known computation gives another result than before its restart"
            raise ExecutorDied(FAILED_CHECK + self._fault)
        self._executor, self._must_reload = executor, ""
        self._has_loaded = True
        self._checked_at, self._check_after = trio.current_time(), math.inf
        if self.report.skipped:
            executor.skip_to(self.stage.start + self.report.skipped)
        log.info("stage %s is ready (executor pid %d)", self._label(), executor.pid)
        self._report_lost_gpu("")
        self._host.selector.loaded(self.model.name, selection)
        self.set(
            **self._state_when_loaded(),
            progress=1.0,
            kv_tokens=info.kv_tokens,
            kv_bytes=spec.kv_bytes,
            prefix_cache=info.prefix_cache,
            offload_slots=info.offload_slots,
            can_rollback=info.can_rollback,
            shares_blocks=info.shares_blocks,
            state_blocks=info.state_blocks,
            max_requests=info.max_requests,
            step_tokens=info.step_tokens,
            step_samples=info.step_samples,
            takes_images=info.takes_images,
            fast_paths=(*selection.passed_over, *info.fast_paths),
            kv_held=0,
            kv_kept=0,
        )
        async with trio.open_nursery() as nursery:
            self._serving = nursery.cancel_scope
            self._start_tasks(nursery, executor)
            size = CacheSize(info.kv_tokens, info.max_requests, clipped=info.clipped)
            nursery.start_soon(self._follow_budget, executor, spec.kv_bytes, size)
            death = await executor.wait_died()
            nursery.cancel_scope.cancel()
        if self._fault:
            self._host.baselines[self.loaded, selection.executor] = info.baseline
            raise ExecutorDied(FAILED_CHECK + self._fault)
        if not self._must_reload:
            raise ExecutorDied(death)

    def _state_when_loaded(self) -> dict[str, str]:
        return {"state": "ready", "reason": ""}

    def _start_tasks(self, nursery: trio.Nursery, executor: WorkerExecutor) -> None:
        """Start what runs as long as the executor serves."""
        nursery.start_soon(self._forward_results)
        nursery.start_soon(self._report_offload, executor)
        nursery.start_soon(self._watch_memory, executor)

    async def _follow_budget(
        self, executor: WorkerExecutor, kv_bytes: int, size: CacheSize
    ) -> None:
        """Resize the KV cache when the plan changes, and when memory that it lacked is free."""
        while True:
            if kv_bytes == self.stage.kv_bytes:
                pause = MEASURED_EVERY_S if size.clipped else math.inf
                if not size.shrinking:
                    self.within_budget.set()
                self._budget_changed = trio.Event()
                with trio.move_on_after(SHRINK_POLL_S if size.shrinking else pause):
                    await self._budget_changed.wait()
            members = self._host.cluster.members
            if size.shrinking and not pipeline_status(self.pipeline, members, tested=False).ready:
                # The session is over, so no step will say that the memory is no longer used.
                self._end_session()
            kv_bytes = self.stage.kv_bytes
            try:
                size = await executor.resize(kv_bytes)
            except ExecutorDied:
                return  # `_serve` notices it too.
            except ExecutorError as error:
                log.warning("stage %s loads again: %s", self._label(), error)
                self._must_reload = "with a smaller KV cache"
                self._serving.cancel()
                return
            self._idle_since = trio.current_time()
            self._submitted += 1
            self.set(kv_tokens=size.kv_tokens, kv_bytes=kv_bytes, max_requests=size.max_requests)

    def _progress(self, done: float, words: str = "") -> None:
        # Events and errors quote the reason, so it goes on naming the cause of a new load.
        if self.report.state == "restarting":
            words = self.report.reason
        elif self._must_reload:
            words = f"again, {self._must_reload}"
        # A record travels to every node, so small advances are not worth a new version.
        if done - self.report.progress >= 0.05 or done >= 1.0 or words != self.report.reason:
            self.set(progress=min(max(done, 0.0), 1.0), reason=words)

    async def _forward_results(self) -> None:
        """Send each step's result to the next stage or to the head."""
        async for step, result in self._results:
            self._slots.release()
            if step.pipeline != self.pipeline.id:
                await self._nack(step, "unknown-pipeline", "this stage serves another pipeline now")
            elif isinstance(result, Nack):
                await self._nack(step, result.code, result.reason, result.requests)
            elif isinstance(result, ExecutorError):
                await self._nack(step, "executor-failed", str(result))
            elif isinstance(result, Sampled):
                await self._send_to_head(result)
            else:
                onward = msgspec.structs.replace(result[0], device=self._next_device)
                try:
                    receiver = self._next or self.pipeline.head
                    await self._host.network.send(receiver, onward, result[1])
                except NetworkError as error:
                    await self._nack(step, "unreachable", f"cannot reach the next stage: {error}")

    async def _send_to_head(self, frame: ToHead) -> None:
        try:
            await self._host.network.send(self.pipeline.head, frame)
        except NetworkError as error:
            log.warning("the head of %s is unreachable: %s", self._label(), error)

    async def frames_lost(self, peer: str) -> None:
        """Nack the latest step if results sent to `peer` may be lost: it would wait for them."""
        # Every stage reports failed steps and finished copies to the head.
        step, receivers = self._latest, (self._next, self.pipeline.head)
        if peer in receivers and step is not None and step.pipeline == self.pipeline.id:
            name = self._host.cluster.name_of(peer)
            await self._nack(step, "frames-lost", f"the connection to {name} broke")

    async def _report_offload(self, executor: WorkerExecutor) -> None:
        async for report in executor.offload:
            await self._send_to_head(msgspec.structs.replace(report, device=self.stage.device))

    async def _watch_memory(self, executor: WorkerExecutor) -> None:
        """Report the executor's KV memory whenever steps may have changed it."""
        asked = self._submitted
        while True:
            await trio.sleep(MEASURED_EVERY_S)
            # The daemons of a group's other ranks do not see the steps that release blocks.
            if asked == self._submitted and (self.leads or not self.report.kv_held):
                continue
            asked = self._submitted
            try:
                memory = await executor.memory()
            except ExecutorDied:
                return  # `_serve` notices it too.
            except ExecutorError as error:
                log.warning("stage %s does not report its memory: %s", self._label(), error)
            else:
                self.set(kv_held=memory.held, kv_kept=memory.kept)

    async def _nack(
        self, step: Step, code: NackCode, reason: str, requests: tuple[int, ...] = ()
    ) -> None:
        await self._host.nack(self.pipeline.head, step, code, reason, requests)

    def _take_lost_steps(self) -> list[Step]:
        """Forget the steps submitted to the executor, and return them."""
        lost = []
        with contextlib.suppress(trio.WouldBlock):
            while True:
                lost.append(self._results.receive_nowait()[0])
        lost += [step for step, _ in self._running]
        self._running.clear()
        for _ in lost:
            self._slots.release()
        return lost

    def _label(self) -> str:
        return f"{self.model.name} {layer_range(self.stage.start, self.stage.end)}"
