"""Decides what one stage runs, whose fault a failed step is, and where each frame goes.

Hidden states go to the next stage. Sampled tokens and failures (`Nack`) go to the head. Which steps
run, and what is sent again after a loss, is up to `StageWindow`.

CUDA reports a fault as an exception, after which the process lives on but can compute nothing. So a
failed step's result, and all behind it, are held until a health check shows whether the engine has
survived. Either way, the failure gets one verdict (`blame.py`).

The state outlasts the stage's engines. Times are in seconds.
"""

import logging
import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from pxd.bounds import MAX_REASON
from pxd.pipeline.blame import Ruling, Witness, may_break_engine
from pxd.scheduler.step_window import MAX_WINDOW, StageWindow
from pxd.wire import (
    Buffer,
    Drafted,
    FramesLost,
    Nack,
    NackCode,
    Report,
    Resend,
    Sampled,
    Step,
    ToHead,
    Verdict,
)

log = logging.getLogger(__name__)

RETRY_REPORT_S = 0.5

Result = Sampled | Nack | tuple[Step, Buffer]
"""An engine's reply to a step. A stage before the last returns the step with hidden states."""


class Route(NamedTuple):
    """A stage's place in its pipeline. Nodes are given by their ids."""

    pipeline: str
    head: str
    next_node: str | None = None
    """None at the last stage."""
    next_device: int = 0
    is_spare: bool = False
    """Whether it has left that pipeline. The head must still learn if the session ends."""


class Addressed(NamedTuple):
    node: str
    frame: Step | Resend | ToHead
    body: Buffer = b""


def make_nack(step: Step, code: NackCode, reason: str) -> Nack:
    reason = reason[:MAX_REASON]
    return Nack(
        pipeline=step.pipeline, session=step.session, step=step.step, code=code, reason=reason
    )


def _is_followed_by_drafted(step: Step) -> bool:
    """Whether a last stage reports drafts after its result. One that gets token ids is a whole
    model, which reports none, and runs the request's next step right after them."""
    return bool(step.keeps_drafts and step.num_mtp_tokens) and step.tensor.dtype != "i32"


class StageState:
    """A step passes `receive`, the engine, `on_result` and `next_frame`.

    The head is told whenever frames may have been lost here, and when the session is.
    """

    def __init__(
        self, machine: str, route: Route, on_step_failed: Callable[[Nack, Ruling], str]
    ) -> None:
        """`machine` is this node's name, for the reasons that people read. `on_step_failed` gets
        each failure that the engine has survived, and returns the reason to tell the head."""
        self._machine = machine
        self._on_step_failed = on_step_failed
        self.route = route
        """It may change. The session stays until another begins, as its pipeline may return."""
        self._window = StageWindow()
        self._witness = Witness()
        self._running: deque[tuple[Step, float]] = deque()
        """The steps that the engine has not answered yet, each with its time of arrival."""
        self._results: deque[tuple[Step, Result]] = deque()
        self._is_holding = False
        """Whether the results wait for a health check. The first is then that of a failed step."""
        self._drafting: tuple[Step, Sampled, float] | None = None
        """The last step, with its result and the time of that, if the engine drafts after it. A
        crash of the drafter is that step's, so it does not count as a success yet."""
        self._last_drafted: tuple[int, int] | None = None  # a session and a step
        self._unreported_loss: str | None = None
        self._report_at = -math.inf

    def receive(self, frame: Step | Resend, now: float) -> bool:
        """Take a frame from the previous stage or the head. Returns whether the engine is to run
        it, after the steps that it has got before."""
        if isinstance(frame, Resend):
            self._window.resend(frame)
        elif len(self._running) + len(self._results) >= MAX_WINDOW:
            self.on_loss("too many steps are waiting")
        elif (action := self._window.admit(frame)) == "gap":
            self.on_loss("a step has not arrived")
        elif action == "run":
            self._running.append((frame, now))
            return True
        return False

    @property
    def oldest_step(self) -> tuple[Step, float]:
        """The step that the engine answers next, and when it has arrived."""
        return self._running[0]

    def on_result(self, result: Result, now: float) -> bool:
        """Take the result of the `oldest_step`. Returns whether the engine needs a health check,
        after which either `on_engine_healthy` or `end_session` follows."""
        self._end_drafting()
        step, _ = self._running.popleft()
        self._results.append((step, result))
        needs_check = isinstance(result, Nack) and may_break_engine(result)
        self._is_holding |= needs_check
        self._forward_results(now)
        return needs_check

    def on_engine_healthy(self, now: float) -> None:
        self._is_holding = False
        self._forward_results(now)

    def _forward_results(self, now: float) -> None:
        """Judge the results, unless they are held, and queue them for `next_frame`."""
        while self._results and not self._is_holding:
            step, result = self._results.popleft()
            if isinstance(result, Nack):
                ruling = self._witness.rule(step, result, now)
                reason = self._on_step_failed(result, ruling)[:MAX_REASON]
                self._window.add_result(replace(result, reason=reason, verdict=ruling.verdict))
            elif isinstance(result, Sampled):
                if _is_followed_by_drafted(step) and not self._results:
                    self._drafting = step, result, now
                else:
                    self._witness.note_success(step, now, result.tokens)
                self._window.add_result(result)
            else:
                self._witness.note_success(step, now)
                self._window.add_result(*result)

    def _end_drafting(self) -> None:
        if self._drafting is not None:
            step, sampled, answered_at = self._drafting
            self._witness.note_success(step, answered_at, sampled.tokens)
            self._drafting = None

    def next_frame(self) -> Addressed | None:
        """Remove and return the frame to send next."""
        while outgoing := self._window.next_frame():
            if addressed := self._address(*outgoing):
                return addressed
        return None

    def on_report(self, report: Report) -> Addressed | None:
        """Keep a report of the engine, and return the frame to send."""
        if isinstance(report, Drafted):
            self._last_drafted = report.session, report.step
        else:
            self._window.add_report(report)
        return self._address(report)

    def judge_loss(self, now: float, *, was_in_step: bool, image_id: int | None) -> Ruling:
        """Rule on the loss of the engine, which may have been in a step or in an image."""
        if was_in_step and self._drafting is not None:
            step, _, _ = self._drafting
            if (step.session, step.step) != self._last_drafted:
                self._drafting = None
                return self._witness.rule(step, None, now, image_id, is_engine_lost=True)
        self._end_drafting()
        for step, result in self._results:
            if isinstance(result, Nack):  # What has failed after it is only its consequence.
                return self._witness.rule(step, result, now, image_id, is_engine_lost=True)
        running = self._running[0][0] if was_in_step and self._running else None
        return self._witness.rule(running, None, now, image_id, is_engine_lost=True)

    def end_session(self, code: NackCode, reason: str, verdict: Verdict) -> Addressed | None:
        """Forget the steps of an engine that has ended, and return the frame that tells the head.

        The stage's report says so too, but a head on another node may miss a brief change of it.
        """
        self._end_drafting()
        self._running.clear()
        self._results.clear()
        self._is_holding = False
        if (first_step := self._window.end_session()) is None:
            return None
        if code != "executor-died":  # The text of an engine's failure names the machine.
            reason = f"{self._machine}: {reason}"
        return self._address(replace(make_nack(first_step, code, reason), verdict=verdict))

    def on_loss(self, reason: str) -> None:
        """Note that frames to or from this stage may have been lost."""
        self._unreported_loss = reason

    def on_send_failed(self, failed: Addressed, reason: str, now: float) -> None:
        self.on_loss(reason)
        if isinstance(failed.frame, FramesLost):
            self._report_at = now + RETRY_REPORT_S

    @property
    def next_deadline(self) -> float:
        """When `take_loss_report` is due."""
        return math.inf if self._unreported_loss is None else self._report_at

    def take_loss_report(self, now: float) -> Addressed | None:
        """Return the frame that tells the head of a loss, if that is due."""
        if now < self.next_deadline:
            return None
        reason = f"{self._machine}: {self._unreported_loss}"[:MAX_REASON]
        self._unreported_loss = None
        if self.route.is_spare:
            return None  # It reports a loss when it joins a pipeline.
        log.debug("pipeline %s may have lost frames on %s", self.route.pipeline, reason)
        return self._address(FramesLost(pipeline=self.route.pipeline, reason=reason))

    def _address(self, frame: Step | Resend | ToHead, body: Buffer = b"") -> Addressed | None:
        """Return a frame as it leaves, with its receiver; None if it is to be dropped."""
        route = self.route
        if frame.pipeline != route.pipeline:
            return None  # If that pipeline returns, the stage reports the loss as it joins.
        if isinstance(frame, Nack):
            frame = replace(frame, machine=self._machine)
        if not isinstance(frame, Step | Resend):
            return Addressed(route.head, frame)
        if route.next_node is None:
            return None
        return Addressed(route.next_node, replace(frame, device=route.next_device), body)
