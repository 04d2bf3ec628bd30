"""Runs one session of a pipeline at its head: requests in, steps to the stages, outputs out.

A *session* is the lifetime of one scheduler, and lasts as long as all stages keep their KV. While a
machine is away, it is *paused*: it keeps its cache, and every request goes back to its ingress,
which submits it again. Requests also go back when it closes. Resizing the caches does not close it.

An ingress submits a request under an `attempt_id`, which is new for each retry. The head gives it a
small integer `request_id`, which the scheduler and the stages use.

Only `tick` plans steps. The other events change the state, and bring `next_deadline` forward.
Times are in seconds. `tests/serving/pipeline/test_head.py` checks that every request ends once, in
any order of events.
"""

import logging
import math
from collections import deque
from collections.abc import Iterator

from msgspec.structs import replace

from pxd.pipeline.head_context import HeadContext
from pxd.pipeline.request_table import (
    ActiveRequest,
    Delivery,
    Refused,
    RequestTable,
    to_engine_request,
)
from pxd.pipeline.step_limits import compute_step_limits
from pxd.pipeline.step_sender import StepSender
from pxd.pipeline.submission import Submission
from pxd.pipeline.timings import PipelineTimings
from pxd.request_options import scored_tokens
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.image_cache import ImageJob
from pxd.scheduler.requests import Generated
from pxd.scheduler.scheduler import NeverFits, Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.scheduler.step_window import STEP_DEADLINE_S, Downstream, Outcome
from pxd.scheduler.waiting_queue import QueueFull
from pxd.wire import (
    CopyDone,
    Drafted,
    Failure,
    FramesLost,
    Nack,
    OffloadedBlocks,
    Sampled,
    ToHead,
    Verdict,
)

log = logging.getLogger(__name__)

LAUNCH_S = 0.001
"""How long the head leaves the processor to a first stage that has just got a held step. The
outcome's bookkeeping has a whole round trip's time, and a device computes for most of that."""
AT_ONCE = -math.inf


class HeadState:
    """Call `tick` whenever `next_deadline` has come, and `take_outputs` after every call.

    Every request that `submit` accepts ends exactly once: with an `Output` that has a finish or a
    failure, or by `cancel`. Its outputs are in order and have no gaps. No request outlives its
    deadline or the session, and frames of another session are ignored.
    """

    def __init__(
        self, context: HeadContext, scheduler: Scheduler, session: int, now: float
    ) -> None:
        """`scheduler` must be new, and `session` must differ from all that the stages have seen."""
        self._context = context
        self.scheduler = scheduler
        self.session = session
        self.timings = PipelineTimings(scheduler.config.pass_cost, context.draft_prices)
        self.is_paused = False
        self.is_closed = False
        self.backlog_since = math.inf
        """Since when requests have been waiting for capacity; infinity if none are."""
        self._sender = StepSender(context.pipeline, session, scheduler, now)
        self._table = RequestTable(context)
        self.requests = self._table.requests
        self._frames: deque[
            tuple[int, Sampled | CopyDone | OffloadedBlocks | Nack | FramesLost]
        ] = deque()
        """The frames that `tick` has yet to handle, each with the index of its stage."""
        self._loss_reason = ""
        self._has_had_requests = False  # since the last tick
        self._ticked_at = now
        self._due_at = AT_ONCE
        context.crash_limits.shrink_steps(scheduler.pressure, now)
        scheduler.isolation.begin_head_start(now)
        scheduler.announce_session()

    @property
    def is_serving(self) -> bool:
        return not (self.is_paused or self.is_closed)

    @property
    def next_deadline(self) -> float:
        """When `tick` is due."""
        if not self.is_serving:
            return self._due_at
        pacer = self._context.offload_pacer
        idle_at = math.inf if self.requests else pacer.idle_at
        # These three stay in the past once they have come.
        marks = idle_at, pacer.stuck_at, self._sender.offload_index_deadline
        return min(
            self._due_at,
            self.scheduler.next_deadline,
            self._sender.window.next_wakeup,
            self._sender.drafts_deadline,
            *(mark for mark in marks if mark > self._ticked_at),
        )

    def take_outputs(self) -> list[Delivery]:
        """Remove and return what is to be sent to the requests' ingresses."""
        return self._table.take_outputs()

    def submit(self, ingress: str, submission: Submission, now: float) -> int:
        """Queue a request while the session `is_serving`, and return its id. Raises `Refused`."""
        scheduler = self.scheduler
        num_scored = len(scored_tokens(submission.task))
        if self._sender.window.is_cut:
            raise Refused("not-ready", self._loss_reason)
        if submission.images and not scheduler.config.capabilities.takes_images:
            raise Refused("not-ready", "a stage of this pipeline cannot take images")
        if (ingress, submission.attempt_id) in self._table.ids:
            raise Refused("duplicate", "the head already has a request with this ID")
        if len(submission.tokens) + submission.max_new <= num_scored:
            raise Refused("never-fits", "it asks for too many prompt logprobs")

        # Only a plain prompt on an idle pipeline measures the time to first token.
        alone = not (self.requests or submission.images or num_scored)
        request_id, request = self._table.add(ingress, submission)
        try:
            scheduler.add(to_engine_request(submission, request_id, request, now))
        except (NeverFits, QueueFull) as error:
            self._table.remove(request_id)
            code = "never-fits" if isinstance(error, NeverFits) else "overloaded"
            raise Refused(code, str(error)) from error
        scheduler.isolation.max_rows = self._context.crash_limits.get_max_rows(now)
        self.timings.on_request_submitted(request_id, len(submission.tokens), now, alone=alone)
        if not request.is_self_test:
            self._context.observer.on_queued(request_id, now)
        self._has_had_requests = True
        self._due_at = AT_ONCE
        return request_id

    def cancel(self, ingress: str, attempt_id: str) -> None:
        """End a request without any further tokens. An unknown request is ignored."""
        if (request_id := self._table.ids.get((ingress, attempt_id))) is not None:
            self._table.cancel(request_id)
            self.scheduler.cancel(request_id)
            self._due_at = AT_ONCE

    def cancel_requests_from(self, ingress: str) -> None:
        """End the requests of an ingress that seems gone. It is told, in case it is not."""
        failure = Failure("unreachable", "this machine seemed to be offline")
        for request_id in [n for n, request in self.requests.items() if request.ingress == ingress]:
            self._fail(request_id, failure)

    def on_frame(self, stage: int, frame: ToHead, now: float) -> Downstream | None:
        """Queue a frame from the stage with this index. Returns the step that has only waited for
        its tokens or drafts, if there is one, which is to be sent before all other work."""
        if isinstance(frame, Drafted):
            self._due_at = min(self._due_at, now + LAUNCH_S)
            return self._sender.on_drafted(frame)
        self._frames.append((stage, frame))
        released = self._sender.release_held_step(frame) if isinstance(frame, Sampled) else None
        may_wait = released is not None and self._sender.is_mid_answer
        self._due_at = min(self._due_at, now + LAUNCH_S if may_wait else AT_ONCE)
        return released

    def tick(self, now: float) -> Iterator[Downstream]:
        """Handle the oldest queued frame and all timers, and yield the frames for the first stage.

        Send each as it comes, so that the stages already work while the head keeps its books.
        Always iterate to the end: a tick that is abandoned loses the tokens that it has taken.
        """
        self._ticked_at = now
        self._due_at = AT_ONCE if len(self._frames) > 1 else math.inf
        results: list[Generated] = []
        for outcome in self._take_outcomes(now):
            if self.is_closed:
                break
            if released := self._sender.release_held_step(outcome):
                yield released
            results += self._on_outcome(self._sender.complete(outcome), now)
        self._mark_busy(now)
        self._expire_requests(now)
        if self.is_serving:
            if released := self._sender.release_if_due(now):
                yield released
            yield from self._sender.resend_if_due(now)
            self._give_up_if_stuck(now)
        while step := self._plan_step(now):
            is_self_test = all(self._table.is_self_test(row.request_id) for row in step.rows)
            if frame := self._sender.add(step, now, is_self_test=is_self_test and bool(step.rows)):
                yield frame
            self._on_step_sent(step, now)
        for result in results:
            self._table.deliver(result)
        self._has_had_requests = bool(self.requests)
        self._context.offload_pacer.update_pending(self.scheduler if self.is_serving else None, now)

    def _take_outcomes(self, now: float) -> list[Outcome]:
        """Handle the oldest queued frame, and return the outcomes whose turn has come with it."""
        if not self._frames:
            return []
        stage, frame = self._frames.popleft()
        if isinstance(frame, FramesLost):
            self._loss_reason = frame.reason
            self._sender.window.on_loss(now)
            self.timings.on_interrupted(now)
        elif frame.session != self.session:
            pass
        elif isinstance(frame, CopyDone):
            self.scheduler.copy_done(frame.event, stage, frame.failed)
        elif isinstance(frame, OffloadedBlocks):
            self.scheduler.kv_cache.offload.restore_slots(stage, frame.blocks)
        elif isinstance(frame, Nack) and frame.code in ("executor-died", "session-closed"):
            failure = Failure.from_detail(frame.code, frame.reason, frame.machine)
            self.close(failure, now, frame.verdict)
        else:
            return self._sender.window.receive(frame)
        return []

    def _on_outcome(self, outcome: Outcome, now: float) -> list[Generated]:
        if isinstance(outcome, Nack):
            self._on_step_failed(outcome, now)
            return []
        if self.is_paused:
            self.timings.on_interrupted(now)
        seconds = self.timings.get_step_seconds(outcome.step, now)
        results = self.scheduler.step_done(outcome.step, outcome.tokens, seconds)
        running = self.scheduler.num_running
        self.timings.on_step_returned(outcome.step, results, now, running=running)
        self._context.observer.on_step_returned(results, now)
        return results

    def _on_step_failed(self, nack: Nack, now: float) -> None:
        """Report a failed step to the scheduler, and fail the requests that it gives up on."""
        failure = Failure.from_detail(nack.code, nack.reason, nack.machine)
        is_first_step = nack.step == 0
        if is_first_step or not self.scheduler.survives_loss_of(nack.step):
            self.close(failure, now)
            return
        self.timings.on_step_failed(nack.step)
        out_of_memory = nack.code == "out-of-memory"
        failed = self.scheduler.step_failed(
            nack.step, nack.request_ids, culprits=nack.verdict.culprits, out_of_memory=out_of_memory
        )
        if out_of_memory and not failed:
            pipeline = self._context.pipeline
            log.warning("pipeline %s continues with smaller steps: %s", pipeline, failure.message)
        for request_id in failed:
            self._table.fail_culprit(request_id, failure, nack.verdict)

    def _mark_busy(self, now: float) -> None:
        if self._has_had_requests:
            self._context.offload_pacer.mark_busy(self.scheduler, now)

    def _expire_requests(self, now: float) -> None:
        if now < self.scheduler.next_deadline:
            return
        queued = set(self.scheduler.waiting_ids)
        for request_id in self.scheduler.expire(now):
            state = "queued" if request_id in queued else "running"
            self._table.fail(request_id, Failure("deadline", f"it timed out while {state}"))

    def _give_up_if_stuck(self, now: float) -> None:
        if self._sender.window.is_stuck:
            message = f"a step or a copy took longer than {STEP_DEADLINE_S:g} s"
            self.close(Failure("session-closed", message), now)
        elif self._sender.window.is_cut:
            self._return_requests(Failure("unreachable", self._loss_reason))

    def _plan_step(self, now: float) -> PlannedStep | None:
        if not (self.is_serving and self._sender.can_send(now)):
            return None
        return self.scheduler.schedule(self._choose_limits(now))

    def _choose_limits(self, now: float) -> StepLimits:
        stores = self._context.offload_pacer.choose_blocks_to_store(self.scheduler, now)
        return compute_step_limits(
            self.timings, self.scheduler, speculate=self._context.speculate, stores=stores
        )

    def _on_step_sent(self, step: PlannedStep, now: float) -> None:
        if self.scheduler.lacks_capacity:
            self.backlog_since = min(self.backlog_since, now)
        elif not self.scheduler.num_foreground_waiting:
            self.backlog_since = math.inf
        is_scoring = step.num_scored > 0
        self.timings.on_step_sent(
            step.number, step.rows, now, has_prompt_logprobs=is_scoring, is_ahead=step.is_ahead
        )
        self._context.observer.on_step_sent(step, now)

    def next_image(self) -> tuple[ImageJob, ActiveRequest] | None:
        """Return the image to encode while steps go on, if any. Ask after each `tick`."""
        job = self.scheduler.next_image()
        if job is None:
            return None
        self.timings.encoding_until = math.inf
        return job, self.requests[job.request.request_id]

    def on_image_done(self, job: ImageJob, result: int | Failure, now: float) -> None:
        """Take the size of an image's encoding in bytes, or the failure that ends its request."""
        if isinstance(result, int):
            self.scheduler.image_cache.finish_job(result)
        elif result.code == "executor-died":
            return  # The session closes, with a verdict that says if the image is to blame.
        else:
            self.scheduler.image_cache.abort_job()
            self._fail(job.request.request_id, result)
        self.timings.encoding_until = now
        self._due_at = AT_ONCE

    def send_heartbeats(self, *, only_if_prefill_advanced: bool = False) -> None:
        """Tell each request's ingress that the request is alive, and how far its prefill is."""
        self._table.send_heartbeats(self.scheduler, only_if_prefill_advanced)

    def pause(self, failure: Failure) -> None:
        """Give all requests back, and send nothing until `resume`."""
        if not self.is_paused:
            self.is_paused = True
            self._return_requests(failure)
            self._due_at = AT_ONCE

    def resume(self, now: float) -> None:
        """End a pause, if any. A stage that has lost its KV meanwhile refuses the `Resend`."""
        if self.is_paused:
            self.is_paused = False
            self._sender.window.resume(now)
            self.timings.on_interrupted(now)

    def resize(self, capabilities: Capabilities, now: float) -> None:
        """Adapt to what the stages can hold. The session closes if more than sizes have changed."""
        before = self.scheduler.config.capabilities
        resized = replace(
            before,
            kv_tokens=capabilities.kv_tokens,
            max_requests=capabilities.max_requests,
            step_tokens=capabilities.step_tokens,
        )
        if capabilities != resized:
            self.close(Failure("session-closed", "a stage has another KV cache now"), now)
        elif capabilities != before:
            pipeline = self._context.pipeline
            log.debug("pipeline %s now has a KV cache of %d tokens", pipeline, resized.kv_tokens)
            for request_id in self.scheduler.resize(capabilities):
                reason = f"the KV cache has shrunk to {self.scheduler.kv_cache.capacity} tokens"
                self._table.fail(request_id, Failure("never-fits", reason))
            self._due_at = AT_ONCE

    def set_offload_room(self, num_slots: int) -> None:
        """Take how many blocks the fullest of the stages' disks can hold."""
        self.scheduler.kv_cache.offload.set_room(num_slots)

    def expect_cache_end(self, *, is_ending: bool) -> None:
        """Note whether the KV cache is about to be lost, in which case it is offloaded at once."""
        pacer = self._context.offload_pacer
        if is_ending or pacer.is_cache_ending:
            self._due_at = AT_ONCE
        pacer.is_cache_ending = is_ending

    def list_queued_attempts(self) -> list[str]:
        """Return the ids of the attempts that wait for the scheduler to admit them."""
        return [self.requests[request_id].attempt_id for request_id in self.scheduler.waiting_ids]

    def close(self, failure: Failure, now: float, verdict: Verdict | None = None) -> None:
        """End the session, and with it all that the stages have cached. Only `take_outputs` may
        follow. `verdict` is that on the loss of an engine."""
        if failure.code == "executor-died":
            self._apply_verdict(failure, verdict or Verdict(), now)
            failure = replace(failure, code="interrupted")
        self._return_requests(failure)
        self._mark_busy(now)
        self._context.offload_pacer.update_pending(None, now)
        self.is_closed = True

    def _apply_verdict(self, failure: Failure, verdict: Verdict, now: float) -> None:
        """Fail the culprits of an engine's loss, and avoid such steps for a while."""
        culprits = {n: self.requests[n] for n in verdict.culprits if n in self.requests}
        # A death in the self-test counts as a failed load, which changes the next load instead.
        if clients := [culprit for culprit in culprits.values() if not culprit.is_self_test]:
            is_last_attempt = clients[0].is_last_attempt
            self._context.crash_limits.obey(verdict, now, is_last_attempt=is_last_attempt)
        job = self.scheduler.image_cache.job if verdict.includes_image else None
        for request_id in (*culprits, *([job.request.request_id] if job else [])):
            self.scheduler.cancel(request_id)
            self._table.fail_culprit(request_id, failure, verdict)

    def _return_requests(self, failure: Failure) -> None:
        """Give every request back to its ingress, which may submit it again elsewhere."""
        if not self.requests:
            return
        pipeline = self._context.pipeline
        count = len(self.requests)
        log.warning("pipeline %s aborted %d requests: %s", pipeline, count, failure.message)
        # Queued requests were in no step, so they did not cause an engine's failure.
        queued = set() if failure.code == "interrupted" else set(self.scheduler.waiting_ids)
        not_started = Failure.from_detail("not-started", f"not started: {failure.message}")
        for request_id in list(self.requests):
            self._fail(request_id, not_started if request_id in queued else failure)

    def _fail(self, request_id: int, failure: Failure) -> None:
        self.scheduler.cancel(request_id)
        self._table.fail(request_id, failure)
        self._due_at = AT_ONCE
