"""Runs a pipeline from its first stage: `Head.run` schedules steps and delivers their tokens.

A *session* is one incarnation of a pipeline's scheduler. It begins when all stages are ready and
ends when one no longer is. Every request then goes back to its ingress, which submits it again. The
stages forget a session when they see the next one. Resizing their KV caches does not end it, but
rebuilding one does.
"""

import logging
import math
import secrets
from collections import deque
from collections.abc import Callable

import trio

from pxd.cluster.pipeline_status import (
    Members,
    PipelineStatus,
    has_leaving_node,
    pipeline_status,
)
from pxd.cluster.plans import PipelinePlan
from pxd.cluster.records import KvUsage
from pxd.engine.image_cache import ImageJob
from pxd.engine.requests import EngineRequest, Generated
from pxd.engine.scheduler import NeverFits, Scheduler
from pxd.engine.scheduler_config import SchedulerConfig
from pxd.engine.waiting_queue import QueueFull
from pxd.p2p.network import CallFailed
from pxd.serving.pipeline.image_runner import ImageFailed, ImageRunner
from pxd.serving.pipeline.offload_pacer import OffloadPacer
from pxd.serving.pipeline.outbox import Outbox
from pxd.serving.pipeline.quota import Quota
from pxd.serving.pipeline.stage_host import StageHost
from pxd.serving.pipeline.stage_report import HeadReport
from pxd.serving.pipeline.step_limits import ActiveTenants, step_limits
from pxd.serving.pipeline.submission import ONE_AT_A_TIME, Submission
from pxd.serving.pipeline.timings import PipelineTimings
from pxd.views.causes import explain_stages
from pxd.wire import (
    MAX_REASON,
    Buffer,
    CopyDone,
    Failure,
    Nack,
    OffloadedBlocks,
    Output,
    Sampled,
    Step,
    ToHead,
    scored_tokens,
)

log = logging.getLogger("pxd.serving.head")

STEP_DEADLINE_S = 300.0
"""The session ends if a step, or a copy of KV blocks, takes longer than this."""

RESTORE_S = 3.0
"""How long a session waits, after its first step, to learn which blocks the stages have offloaded.
The requests that resume in it would otherwise compute those again."""

CAUTION_S, MAX_CAUTION = 600.0, 3
"""An executor that dies in a step has often run out of memory, though systems seldom say so.
Sessions begin with smaller steps for this long after a death, and with still smaller ones after the
next."""

MAX_TOKENS = 1 << 23
"""The max tokens of all requests together, as submitted. A token takes about 36 bytes."""
MIN_TOKENS = 1 << 10
"""The min tokens that a request counts for."""


class _Client:
    """Where a request's tokens go, and how much of the head's quota it uses."""

    __slots__ = (
        "index",
        "ingress",
        "prefilled",
        "request",
        "source",
        "tenant",
        "tokens",
        "waits_since",
    )

    def __init__(self, ingress: str, submission: Submission, now: float) -> None:
        self.ingress, self.request = ingress, submission.request
        self.tenant, self.source = submission.tenant, submission.tenant or ingress
        self.waits_since: float | None = now
        """None once it has been in a step."""
        self.index = submission.generated
        self.prefilled = 0
        """As last reported."""
        held = len(submission.tokens) + len(scored_tokens(submission.task))
        self.tokens = max(held, MIN_TOKENS)


class Head:
    """Runs one pipeline.

    Every request that `submit` accepts ends exactly once: with an `Output` that has a finish or a
    failure, or by `cancel`. Its outputs are in order and have no gaps. No request outlives its
    deadline or its session, and frames of an earlier session are ignored.
    """

    def __init__(
        self,
        pipeline: PipelinePlan,
        stages: StageHost,
        outbox: Outbox,
        waited: Callable[[float], None],
        images: ImageRunner,
    ) -> None:
        """`waited` is called with the seconds that each request waited for its first step."""
        self.pipeline = pipeline
        self._waited = waited
        self.cancel_scope = trio.CancelScope()
        self._stages = stages
        self._outbox = outbox
        self._state: PipelineStatus | None = None
        self._scheduler: Scheduler | None = None
        self._pacer = OffloadPacer(pipeline.id, stages)
        self._images, self._encoding = images, trio.CancelScope()
        self._session = 0
        self._is_full = False
        """Whether the latest step left requests waiting. New ones always wait for a step."""
        self._restores_until: float | None = None
        self._timings = PipelineTimings(len(self.pipeline.stages))
        self._frames: deque[tuple[str, ToHead]] = deque()
        self._wake = trio.Event()
        self._next_request = 0
        self._clients: dict[int, _Client] = {}
        self._numbers: dict[tuple[str, str], int] = {}
        self._quota = Quota(MAX_TOKENS)
        self._tenants = ActiveTenants()
        self._suspect: int | None = None
        self._oldest_copy: tuple[int | None, float] = None, 0.0
        self._deaths: deque[float] = deque(maxlen=MAX_CAUTION)

    async def run(self) -> None:
        """Schedule steps, have the stages run them, and deliver the tokens, until cancelled."""
        with self.cancel_scope:
            async with trio.open_nursery() as nursery:
                await self._run_steps(nursery)
        self.close_session(Failure("session-closed", "the plan no longer has this pipeline"))

    async def _run_steps(self, nursery: trio.Nursery) -> None:
        while True:
            self._wake, began = trio.Event(), trio.current_time()
            generated = self._take_frame()
            if self._clients:
                self._pacer.note_busy()
            self._check_deadlines()
            while (step := self._schedule()) is not None:
                await self._stages.begin(self.pipeline.stages[0].device, *step)
            # Submit the next step to the stages before delivering tokens.
            for result in generated:
                self._deliver(result)
            self._pacer.report(self._scheduler)
            if (scheduler := self._scheduler) is not None and (job := scheduler.next_image()):
                self._encoding, client = trio.CancelScope(), self._clients[job.request.number]
                nursery.start_soon(self._encode, scheduler, job, client, self._encoding)
            if not self._frames:
                with trio.move_on_at(self._next_deadline(began)):
                    await self._wake.wait()

    async def _encode(
        self, scheduler: Scheduler, job: ImageJob, client: _Client, session: trio.CancelScope
    ) -> None:
        """Encode an image beside the steps. `session` ends when `scheduler` is discarded."""
        with session:
            await trio.lowlevel.checkpoint_if_cancelled()
            timings = self._timings
            timings.encoding_until = math.inf
            try:
                size = await self._images.encode(job, client.ingress, client.request, client.tenant)
            except ImageFailed as error:
                scheduler.image_cache.failed()
                scheduler.cancel(job.request.number)
                self._fail(job.request.number, error.failure)
            else:
                scheduler.image_cache.done(size)
            timings.encoding_until = trio.current_time()
            self._wake.set()

    def take(self, peer: str, frame: ToHead) -> None:
        """Queue a frame about a step from the stage on `peer`, for `run` to handle."""
        self._frames.append((peer, frame))
        self._wake.set()

    def _take_frame(self) -> list[Generated]:
        """Take the next frame, if there is one, and return its tokens."""
        if not self._frames:
            return []
        peer, frame = self._frames.popleft()
        if self._scheduler is None or frame.session != self._session:
            return []
        if isinstance(frame, Sampled):
            results = self._scheduler.step_done(frame.step, frame.tokens)
            now, running = trio.current_time(), self._scheduler.running
            self._timings.returned(frame.step, results, now, running=running)
            return results
        if isinstance(frame, (CopyDone, OffloadedBlocks)):
            devices = [(stage.node, stage.device) for stage in self.pipeline.stages]
            if (peer, frame.device) not in devices:
                return []
            stage = devices.index((peer, frame.device))
            if isinstance(frame, CopyDone):
                self._scheduler.copy_done(frame.event, stage, frame.failed)
            else:
                self._scheduler.kv_cache.offload.found(stage, frame.blocks)
        elif frame.code in ("executor-died", "session-closed"):
            self.close_session(Failure.of(frame.code, frame.reason))
        elif frame.code == "frames-lost" or not self._scheduler.survives_loss_of(frame.step):
            if self._timings.in_flight or self._scheduler.kv_cache.offload.copying:
                self.close_session(Failure.of(frame.code, frame.reason))
                # The stages are as ready as before, so no update of their records will reopen it.
                if self._state is not None:
                    self._open_session(self._state)
        else:
            self._step_failed(self._scheduler, frame)
        return []

    def _step_failed(self, scheduler: Scheduler, frame: Nack) -> None:
        self._timings.failed(frame.step)
        out_of_memory = frame.code == "out-of-memory"
        failed = scheduler.step_failed(frame.step, frame.requests, out_of_memory=out_of_memory)
        failure = Failure.of(frame.code, frame.reason)
        if out_of_memory and not failed:
            log.warning(
                "pipeline %s continues with smaller steps: %s", self.pipeline.id, failure.message
            )
        for number in failed:
            self._fail(number, failure)

    def _schedule(self) -> tuple[Step, Buffer] | None:
        """The next step in the form that stages receive; None if there is none."""
        scheduler, now = self._scheduler, trio.current_time()
        if scheduler is None:
            return None
        if self._restores_until is None:
            self._restores_until = now + RESTORE_S
        elif now < self._restores_until and scheduler.kv_cache.offload.restoring:
            return None
        limits = step_limits(
            self._timings,
            scheduler,
            speculate=self._stages.settings.speculate,
            shared=self._tenants.count(now) > 1,
            stores=self._pacer.stores(scheduler),
        )
        step = scheduler.schedule(limits)
        if step is None:
            return None
        self._is_full, now = scheduler.waiting > 0, trio.current_time()
        self._timings.sent(step.number, step.rows, now, scores=step.num_scored > 0)
        for new_request in step.new_requests:
            client = self._clients.get(new_request.request)
            if client is not None and client.waits_since is not None:
                self._waited(now - client.waits_since)
                client.waits_since = None
        return step.frame(self.pipeline.id, self._session)

    def _deliver(self, result: Generated) -> None:
        client = self._clients.get(result.request)
        if client is None:
            return
        if result.failure:
            self._fail(result.request, result.failure)
            return
        self._outbox.put(
            client.ingress,
            Output(
                request=client.request,
                index=client.index,
                tokens=result.tokens,
                logprobs=result.logprobs,
                finish=result.finish,
                cached=result.cached,
                vector=result.vector,
            ),
        )
        client.index += len(result.tokens)
        if result.tokens and result.request == self._suspect:
            self._suspect = None
        if result.finish is not None:
            self._forget(result.request)

    def _fail(self, number: int, failure: Failure) -> None:
        client = self._forget(number)
        if client is not None:
            output = Output(request=client.request, index=client.index, failure=failure)
            self._outbox.put(client.ingress, output)

    def _forget(self, number: int) -> _Client | None:
        client = self._clients.pop(number, None)
        if client is not None:
            del self._numbers[client.ingress, client.request]
            self._quota.release(client.source, client.tokens)
            self._tenants.ended(client.tenant, trio.current_time())
            self._pacer.note_busy()
        return client

    def _next_deadline(self, began: float) -> float:
        """When to wake up. A wait that was over at `began` is already handled."""
        request = self._scheduler.next_deadline if self._scheduler else math.inf
        pause = 0.0 if self._clients else self._pacer.pause_at
        waits = self._restores_until or 0.0, pause
        again = trio.current_time() + STEP_DEADLINE_S / 4
        return min(request, again, *(end for end in waits if end > began))

    def _check_deadlines(self) -> None:
        """End requests that have passed their deadline, and a session that makes no progress."""
        scheduler, now = self._scheduler, trio.current_time()
        if scheduler is None:
            return
        if now >= scheduler.next_deadline:
            queued = set(scheduler.queued)
            for number in scheduler.expire(now):
                state = "queued" if number in queued else "running"
                self._fail(number, Failure.of("deadline", f"it timed out while {state}"))
        copy = scheduler.kv_cache.offload.oldest
        if copy is None or copy != self._oldest_copy[0]:
            self._oldest_copy = copy, now
        if max(self._timings.longest(now), now - self._oldest_copy[1]) > STEP_DEADLINE_S:
            message = f"a step or a copy took longer than {STEP_DEADLINE_S:g} s"
            self.close_session(Failure("session-closed", message))

    def submit(self, ingress: str, submission: Submission) -> None:
        """Queue a request.

        Raises `CallFailed` with code not-ready, duplicate, overloaded, never-fits or one-at-a-time.
        The last means that another suspect of an executor's death still awaits its first token.
        """
        scheduler = self._scheduler
        if scheduler is None:
            reason = (
                explain_stages(self._state.unready)
                if self._state
                else "the pipeline is being set up"
            )
            raise CallFailed("not-ready", reason)
        if submission.images and not (self._state and self._state.capabilities.takes_images):
            raise CallFailed("not-ready", "a stage of this pipeline cannot take images")
        if (ingress, submission.request) in self._numbers:
            raise CallFailed("duplicate", "the head already has a request with this ID")
        if submission.suspect and self._suspect in self._clients:
            raise CallFailed(
                ONE_AT_A_TIME, "another request that may have crashed an engine goes first"
            )
        prompt = len(submission.tokens)
        if prompt + submission.max_new <= len(scored_tokens(submission.task)):
            raise CallFailed("never-fits", "it asks for too many prompt logprobs")
        number, now = self._next_request, trio.current_time()
        client = _Client(ingress, submission, now)
        if not self._quota.acquire(client.source, client.tokens):
            raise CallFailed("overloaded", "this pipeline has too many requests")
        request = EngineRequest(
            number=number,
            tokens=submission.tokens,
            max_new=submission.max_new,
            sampling=submission.sampling,
            task=submission.task,
            generated=submission.generated,
            eos=frozenset(submission.eos),
            message_ends=frozenset(submission.message_ends),
            priority=submission.priority,
            source=client.source,
            client=submission.client,
            deadline=now + submission.timeout,
            cache_salt=submission.cache_salt,
            images=submission.images,
        )
        try:
            scheduler.add(request)
        except (NeverFits, QueueFull) as error:
            self._quota.release(client.source, client.tokens)
            code = "never-fits" if isinstance(error, NeverFits) else "overloaded"
            raise CallFailed(code, str(error)) from error
        self._next_request += 1
        alone = not (self._clients or submission.images or scored_tokens(submission.task))
        self._timings.submitted(number, prompt, now, alone=alone)
        self._clients[number] = client
        self._tenants.started(client.tenant)
        self._numbers[ingress, submission.request] = number
        if submission.suspect:
            self._suspect = number
        self._wake.set()

    def cancel(self, ingress: str, request: str) -> None:
        number = self._numbers.get((ingress, request))
        if number is not None:
            self._forget(number)
            if self._scheduler is not None:
                self._scheduler.cancel(number)
            self._wake.set()

    def cancel_all_of(self, ingress: str) -> None:
        for owner, request in [key for key in self._numbers if key[0] == ingress]:
            self.cancel(owner, request)

    def set_stopped(self, *, is_stopped: bool) -> None:
        """Say whether the plan unloads the model."""
        self._pacer.is_stopped = is_stopped
        self._wake.set()

    def on_change(self, members: Members) -> None:
        """Open or close the session as the stages' reports demand."""
        self._pacer.is_leaving = has_leaving_node(self.pipeline, members)
        if self._pacer.is_leaving:
            self._wake.set()
        self._state = state = pipeline_status(self.pipeline, members, tested=False)
        if state.ready and self._scheduler is None:
            self._open_session(state)
        elif not state.ready and self._scheduler is not None:
            if "restarting" in state.states:
                self.close_session(Failure.of("executor-died", explain_stages(state.unready)))
            else:
                self.close_session(
                    Failure("session-closed", explain_stages(state.unready)[:MAX_REASON])
                )
        elif self._scheduler is not None:
            self._resize(self._scheduler, state)

    def _resize(self, scheduler: Scheduler, state: PipelineStatus) -> None:
        """Follow the capacity of the stages, which changes with the plan."""
        capabilities = state.capabilities
        before = scheduler.config.capabilities
        if capabilities.cache_generation != before.cache_generation:
            self.close_session(
                Failure("session-closed", "a KV cache was rebuilt with another size")
            )
            self._open_session(state)
            return
        kv_tokens = capabilities.kv_tokens
        if (kv_tokens, capabilities.max_requests) == (before.kv_tokens, before.max_requests):
            return
        log.debug("pipeline %s now has a KV cache of %d tokens", self.pipeline.id, kv_tokens)
        for number in scheduler.resize(kv_tokens, capabilities.max_requests):
            reason = f"the KV cache has shrunk to {scheduler.kv_cache.capacity} tokens"
            self._fail(number, Failure.of("never-fits", reason))
        self._wake.set()

    def connection_lost(self, peer: str) -> None:
        """Close the session if frames may have been lost on the way to or from `peer`."""
        if self._scheduler is not None and any(s.node == peer for s in self.pipeline.stages):
            self.close_session(Failure.of("unreachable", "the connection to a machine was lost"))

    def _open_session(self, state: PipelineStatus) -> None:
        config = SchedulerConfig(
            capabilities=state.capabilities,
            max_in_flight=len(self.pipeline.stages),
            stages=len(self.pipeline.stages),
            image_cache_bytes=self._images.cache_bytes,
            root=self.pipeline.id.encode(),
        )
        self._scheduler, now = Scheduler(config), trio.current_time()
        pressure = self._scheduler.pressure
        # Twice per death: the next death would end the request.
        for _ in range(2 * sum(now - death < CAUTION_S for death in self._deaths)):
            pressure.shrink(pressure.max_tokens, 1)
        self._scheduler.announce_session()
        self._session, self._restores_until = secrets.randbits(47), None
        self._timings = PipelineTimings(len(self.pipeline.stages))
        self._wake.set()
        log.debug(
            "pipeline %s serves: KV cache of %d tokens, %d blocks for offloading",
            self.pipeline.id,
            state.capabilities.kv_tokens,
            state.capabilities.offload_slots,
        )

    def close_session(self, failure: Failure) -> None:
        """Give every request back to its ingress, which may submit it again elsewhere."""
        if failure.code == "executor-died" and self._timings.in_flight:
            self._deaths.append(trio.current_time())
        # Queued requests were in no step, so they did not cause the executor's death.
        queued = set(self._scheduler.queued) if self._scheduler else set()
        self._scheduler = None
        self._encoding.cancel()
        self._timings = PipelineTimings(len(self.pipeline.stages))
        self._oldest_copy = None, 0.0
        if self._clients:
            log.warning(
                "pipeline %s aborted %d requests: %s",
                self.pipeline.id,
                len(self._clients),
                failure.message,
            )
        not_started = Failure("not-started", f"not started: {failure.message}"[:MAX_REASON])
        for number in list(self._clients):
            self._fail(number, not_started if number in queued else failure)

    def heartbeat(self, *, only_advances: bool = False) -> None:
        """Report to every ingress that its requests are still running, and how far they are; or
        only of those whose prefill has advanced."""
        scheduler = self._scheduler
        for number, client in list(self._clients.items()):
            prefilled = scheduler.prefilled(number) if scheduler else 0
            if only_advances and prefilled <= client.prefilled:
                continue
            client.prefilled, image = prefilled, scheduler.awaited_image(number) if scheduler else 0
            output = Output(
                request=client.request, index=client.index, awaited_image=image, prefilled=prefilled
            )
            self._outbox.put(client.ingress, output)

    def report(self) -> HeadReport:
        """Return the pipeline's load and speed, for this node's record."""
        scheduler, timings = self._scheduler, self._timings
        if scheduler is None:
            return HeadReport()
        pool = scheduler.kv_cache.pool
        return HeadReport(
            running=scheduler.running,
            waiting=scheduler.waiting,
            queued=self._is_full and scheduler.waiting > 0,
            stalled=timings.is_stalled(trio.current_time()),
            kv=KvUsage(pool.capacity, pool.free, pool.idle),
            metrics=timings.metrics,
        )
