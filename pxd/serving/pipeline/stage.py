"""Runs steps in the executor of one stage, and forwards their results.

`submit_step` submits a step, `_on_result` queues its result, and `_forward_results` sends that on.
Steps stay in order. At most `MAX_IN_FLIGHT` are in `_running` and `_results` together.

A stage is a range of a model's layers, and its executor is the process that computes them. A step
is one forward pass of a batch. Hidden states go to the next stage. Sampled tokens and failures
(`Nack`) go to the head, which schedules the pipeline.

Each step in those two queues holds one unit of `_in_flight_limit`, which `_forward_results` or
`_take_lost_steps` releases. Nothing may await between adding a step to `_running` and submitting
it, because results are matched by order. `tests/serving/pipeline/test_stage.py` tests order and
lost steps.
"""

import contextlib
import logging
import math
from collections import deque
from typing import NamedTuple

import msgspec
import trio

from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.executors.client.worker_process import WorkerExecutor
from pxd.executors.protocol import (
    ExecutorDied,
    ExecutorError,
    StepResult,
)
from pxd.p2p.network import NetworkError
from pxd.serving.pipeline.stage_context import Assignment, StageContext
from pxd.serving.pipeline.stage_report import StageReporter
from pxd.serving.pipeline.supervisor import Supervisor
from pxd.wire import (
    Buffer,
    Nack,
    NackCode,
    Sampled,
    Step,
    ToHead,
)

log = logging.getLogger("pxd.serving.stage")

MAX_IN_FLIGHT = 64

_Result = tuple[Step, Sampled | Nack | tuple[Step, Buffer] | ExecutorError]
"""A step with its result: sampled tokens, the next stage's step and hidden states, or a failure."""


class _Neighbors(NamedTuple):
    upstream_node: str | None
    next_stage: StagePlan | None


def _find_neighbors(assignment: Assignment) -> _Neighbors:
    if not assignment.is_rank_zero:
        # In a tensor-parallel group, only rank 0 exchanges steps with other stages.
        return _Neighbors(upstream_node=None, next_stage=None)
    stages = assignment.pipeline.stages
    index = assignment.index
    upstream_node = stages[index - 1].node if index > 0 else assignment.pipeline.head
    next_stage = stages[index + 1] if index + 1 < len(stages) else None
    return _Neighbors(upstream_node, next_stage)


class Stage:
    """Runs the steps of one stage, as the `Workload` of its `supervisor`.

    The head gets a `Nack` for every step that is lost.
    """

    def __init__(self, host: StageContext, assignment: Assignment) -> None:
        self._host = host
        self.reporter = StageReporter(assignment, host.publish_stage_reports)
        self.supervisor = Supervisor(host, assignment, self.reporter)
        self.cancel_scope = trio.CancelScope()
        self.finished = trio.Event()
        self._in_flight_limit = trio.Semaphore(MAX_IN_FLIGHT)
        self._running: deque[tuple[Step, float]] = deque()
        """The steps that the executor has not answered yet, each with its time of arrival."""
        # Unbounded, but `_in_flight_limit` limits how many results there can be.
        self._send_result, self._results = trio.open_memory_channel[_Result](math.inf)
        self._latest_step: Step | None = None
        self.bind(assignment.model, assignment.pipeline)

    @property
    def assignment(self) -> Assignment:
        return self.supervisor.assignment

    @property
    def upstream_node(self) -> str | None:
        """The only node whose steps this stage accepts. For the first stage, that is this node."""
        return self._neighbors.upstream_node

    def bind(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        """Serve this pipeline from now on, with the layers already loaded."""
        self.supervisor.bind(model, pipeline)
        assignment = self.assignment
        self._neighbors = _find_neighbors(assignment)
        # A model that resumes after an outage takes requests at once, and is tested meanwhile.
        untested = self._host.requires_self_test and assignment.is_first_stage and not model.resumes
        self.reporter.bind(pipeline.id, untested=untested)

    async def run(self) -> None:
        """Serve until `cancel_scope` is cancelled."""
        try:
            with self.cancel_scope:
                await self.supervisor.run(self)
        finally:
            self._take_lost_steps()
            self.finished.set()

    def start(self, nursery: trio.Nursery, executor: WorkerExecutor) -> None:
        """Report that the layers are loaded, and start forwarding results; see `Workload`."""
        self._report_loaded()
        nursery.start_soon(self._forward_results)
        nursery.start_soon(self._report_offload, executor)

    def _report_loaded(self) -> None:
        self.reporter.update(state="ready", reason="")

    async def abort_steps(self, code: NackCode, reason: str, *, corrupt: bool = False) -> None:
        """Nack all steps in flight, because the executor has ended; see `Workload`."""
        lost = self._take_lost_steps()
        if corrupt and not lost and self._latest_step is not None:
            # Later stages have cached KV computed from wrong results, so the session must end.
            lost = [self._latest_step]
        for step in lost:
            await self._nack(step, code, reason)

    async def submit_step(self, step: Step, body: Buffer) -> None:
        """Have the executor run a step; waits while `MAX_IN_FLIGHT` steps are already in flight."""
        try:
            # `acquire` would let all other tasks run before each step.
            self._in_flight_limit.acquire_nowait()
        except trio.WouldBlock:
            await self._in_flight_limit.acquire()
        report = self.reporter.report
        executor = self.supervisor.executor
        if report.state != "ready" or executor is None:
            self._in_flight_limit.release()
            await self._nack(step, "not-ready", report.reason or report.state)
            return
        self.supervisor.on_step_starting(has_tokens=bool(step.rows))
        self._latest_step = step
        self._running.append((step, trio.current_time()))
        # If the executor has died, all of its steps are nacked together.
        with contextlib.suppress(ExecutorDied):
            executor.submit(step, body, self._on_result)

    def _on_result(self, result: StepResult) -> None:
        """Handle the result of the executor's oldest step."""
        if isinstance(result, ExecutorDied):
            return  # The step stays in `_running`, for `abort_steps` to nack.
        step, arrived_at = self._running.popleft()
        now = trio.current_time()
        if isinstance(result, Nack):
            self.supervisor.on_step_failed(result.code)
        elif not isinstance(result, ExecutorError) and not self._host.has_encoded_image_since(
            arrived_at
        ):
            # Time the step, as no vision encoder has slowed it down. Its wait for the previous step
            # does not count.
            started = max(arrived_at, self.supervisor.replied_at)
            self.reporter.timings.record_step(step.rows, now - started)
        self.supervisor.replied_at = now
        self._send_result.send_nowait((step, result))

    async def _forward_results(self) -> None:
        """Send each step's result to the next stage or to the head."""
        async for step, result in self._results:
            self._in_flight_limit.release()
            if step.pipeline != self.assignment.pipeline.id:
                await self._nack(step, "unknown-pipeline", "this stage serves another pipeline now")
            elif isinstance(result, Nack):
                await self._nack(step, result.code, result.reason, result.requests)
            elif isinstance(result, ExecutorError):
                await self._nack(step, "executor-failed", str(result))
            elif isinstance(result, Sampled):
                await self._send_to_head(result)
            else:
                await self._send_to_next_stage(step, *result)

    async def _send_to_next_stage(self, step: Step, next_step: Step, hidden_states: Buffer) -> None:
        receiver = self._neighbors.next_stage or self.assignment.pipeline.stages[0]
        next_step = msgspec.structs.replace(next_step, device=receiver.device)
        try:
            await self._host.network.send(receiver.node, next_step, hidden_states)
        except NetworkError as error:
            await self._nack(step, "unreachable", f"cannot reach the next stage: {error}")

    async def _send_to_head(self, frame: ToHead) -> None:
        try:
            await self._host.network.send(self.assignment.pipeline.head, frame)
        except NetworkError as error:
            log.warning("the head of %s is unreachable: %s", self.assignment, error)

    async def on_frames_lost(self, peer: str) -> None:
        """Nack the latest step if frames to `peer` may be lost, so that the head does not wait."""
        # Every stage reports failed steps and finished copies to the head.
        step = self._latest_step
        pipeline = self.assignment.pipeline
        next_stage = self._neighbors.next_stage
        next_node = next_stage.node if next_stage else None
        receivers = pipeline.head, next_node
        if peer in receivers and step is not None and step.pipeline == pipeline.id:
            name = self._host.cluster.name_of(peer)
            await self._nack(step, "frames-lost", f"the connection to {name} was lost")

    async def _report_offload(self, executor: WorkerExecutor) -> None:
        async for report in executor.offload:
            await self._send_to_head(
                msgspec.structs.replace(report, device=self.assignment.stage.device)
            )

    async def _nack(
        self, step: Step, code: NackCode, reason: str, requests: tuple[int, ...] = ()
    ) -> None:
        await self._host.nack(self.assignment.pipeline.head, step, code, reason, requests)

    def _take_lost_steps(self) -> list[Step]:
        """Forget the steps submitted to the executor, and return them."""
        lost = []
        with contextlib.suppress(trio.WouldBlock):
            while True:
                finished_step, _ = self._results.receive_nowait()
                lost.append(finished_step)
        lost += [step for step, _ in self._running]
        self._running.clear()
        for _ in lost:
            self._in_flight_limit.release()
        return lost
