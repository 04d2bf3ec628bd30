"""Gets every step through every stage once and in order, over links that lose frames.

This is go-back-N retransmission, along a chain. The head keeps the steps in flight (`HeadWindow`),
and each stage keeps its results of them (`StageWindow`). After a loss, the head sends its steps
again, followed by a `Resend`, at which each stage sends its results again. A stage drops the steps
that it has run. So every executor sees the steps of an undisturbed run, and nothing is rolled back.

A step's *outcome* is the `Sampled` of the last stage, or the `Nack` of the stage at which it has
failed. The head takes outcomes in order, and thereby *acknowledges* them.

Invariants (`tests/scheduler/test_step_window.py`):
- A stage runs a step only right after its `previous_step`. If it has lost the session, it
  refuses, and the head begins a new one.
- A session's first step is empty, and travels alone. It is the only one that a stage takes without
  having the session, and a stage that restarts may run it twice.
- Neither end keeps more than `MAX_WINDOW` steps.

Times are in seconds.
"""

import math
from collections import deque
from typing import Literal

from msgspec.structs import replace

from pxd.wire import Buffer, CopyDone, Nack, OffloadedBlocks, Resend, Sampled, Step, ToHead

MAX_WINDOW = 64
MAX_REPORTS = 1024
"""A stage keeps this many reports on KV offloading. Fewer copies than that are unfinished."""
MAX_ENDED_SESSIONS = 16

MIN_RESEND_DELAY_S = 0.05
MAX_RESEND_DELAY_S = 2.0
"""The delay between a reported loss and the resend doubles until an outcome arrives."""
MAX_VAIN_RESENDS = 10
"""After this many resends without an outcome, the pipeline counts as cut."""
CHECK_EVERY_S = 30.0
"""What is still awaited one check later is sent again, in case nobody has noticed its loss."""
STEP_DEADLINE_S = 300.0
"""A step or a copy that is awaited for this long is stuck. The time is counted in checks, which
leaves out the time in which the head itself has slept."""

Outcome = Sampled | Nack
Downstream = tuple[Step | Resend, Buffer]
"""A frame for the next stage, with its body."""
Outgoing = tuple[Step | Resend | ToHead, Buffer]


class _Wait:
    """Counts the checks through which the same step or copy has been awaited."""

    def __init__(self) -> None:
        self.num_checks = 0
        self._awaited: int | None = None

    def check(self, awaited: int | None) -> None:
        is_same = awaited is not None and awaited == self._awaited
        self.num_checks = self.num_checks + 1 if is_same else 0
        self._awaited = awaited


class HeadWindow:
    """The steps of one session that the head has sent and not yet acknowledged."""

    def __init__(self, pipeline: str, session: int, now: float) -> None:
        self.session = session
        self._pipeline = pipeline
        self._steps: deque[tuple[Step, Buffer]] = deque()
        self._num_acked = 0
        self._early_outcomes: dict[int, Outcome] = {}
        """By step, those that wait for the outcome of an earlier one."""
        self._resend_at = math.inf
        self._num_vain_resends = 0
        self._check_at = now + CHECK_EVERY_S
        self._step_wait = _Wait()
        self._copy_wait = _Wait()

    @property
    def has_room(self) -> bool:
        """Whether `add` may be called."""
        return len(self._steps) < (MAX_WINDOW if self._num_acked else 1)

    @property
    def is_cut(self) -> bool:
        """Whether frames keep getting lost, and no step comes through."""
        return self._num_vain_resends >= MAX_VAIN_RESENDS

    @property
    def is_stuck(self) -> bool:
        """Whether a step or a copy takes far too long, although no loss is reported."""
        num_checks = max(self._step_wait.num_checks, self._copy_wait.num_checks)
        return num_checks * CHECK_EVERY_S >= STEP_DEADLINE_S

    @property
    def next_wakeup(self) -> float:
        """When `poll` is next due."""
        return min(self._resend_at, self._check_at)

    def add(self, step: Step, body: Buffer) -> Downstream:
        """Keep the next step, and return it as it is to be sent. Steps are numbered from 0."""
        assert step.step == self._num_acked + len(self._steps)
        follows = step.step - 1 if step.step else None
        step = replace(step, previous_step=follows, num_acked_steps=self._num_acked)
        self._steps.append((step, body))
        return step, body

    def receive(self, outcome: Outcome) -> list[Outcome]:
        """Take an outcome of this session, and return those whose turn has come, each once."""
        if 0 <= outcome.step - self._num_acked < len(self._steps):
            self._early_outcomes.setdefault(outcome.step, outcome)
        acked = []
        while self._num_acked in self._early_outcomes:
            acked.append(self._early_outcomes.pop(self._num_acked))
            self._steps.popleft()
            self._num_acked += 1
            self._num_vain_resends = 0
        return acked

    def on_loss(self, now: float) -> None:
        """Note that frames may have been lost somewhere in the pipeline."""
        num_doublings = min(self._num_vain_resends, MAX_VAIN_RESENDS)
        delay = min(MIN_RESEND_DELAY_S * 2**num_doublings, MAX_RESEND_DELAY_S)
        self._resend_at = min(self._resend_at, now + delay)
        self._step_wait = _Wait()
        self._copy_wait = _Wait()

    def resume(self, now: float) -> None:
        """Resend at once, because a machine that was away is back."""
        self.on_loss(now)
        self._resend_at = now
        self._num_vain_resends = 0

    def poll(self, now: float, oldest_copy: int | None) -> list[Downstream]:
        """Return what to send to the first stage again, if that is due.

        `oldest_copy` is the event of the oldest unfinished `BlockCopy`, if there is one.
        """
        is_due = False
        if now >= self._resend_at:
            is_due = True
            self._resend_at = math.inf
            if self._steps:
                self._num_vain_resends += 1
        if now >= self._check_at:
            self._check_at = now + CHECK_EVERY_S
            self._step_wait.check(self._num_acked if self._steps else None)
            self._copy_wait.check(oldest_copy)
            is_due |= self._step_wait.num_checks > 0 or self._copy_wait.num_checks > 0
        if not is_due:
            return []
        request = Resend(
            pipeline=self._pipeline,
            session=self.session,
            num_acked_steps=self._num_acked,
            oldest_copy_event=oldest_copy,
        )
        return [*self._steps, (request, b"")]


class StageWindow:
    """Decides which steps a stage runs, and what it sends. It outlives the stage's executors."""

    def __init__(self) -> None:
        self._first_step: Step | None = None
        """The step that began the session; None if the executor holds no session."""
        self._ended_sessions: deque[int] = deque(maxlen=MAX_ENDED_SESSIONS)
        self._last_admitted = 0
        self._last_passed_on: int | None = None
        self._results: deque[tuple[Step | Outcome, Buffer]] = deque(maxlen=MAX_WINDOW)
        self._offloaded: OffloadedBlocks | None = None
        self._copies_done: deque[CopyDone] = deque(maxlen=MAX_REPORTS)
        self._unsent_results: deque[Outgoing] = deque(maxlen=MAX_WINDOW + 1)
        self._unsent_reports: deque[CopyDone | OffloadedBlocks] = deque()
        self._refusal: Nack | None = None

    def _holds(self, session: int) -> bool:
        return self._first_step is not None and self._first_step.session == session

    def admit(self, step: Step) -> Literal["run", "drop", "gap"]:
        """Say what to do with a step. At a "gap", drop it, and report a loss to the head."""
        if not self._holds(step.session):
            if step.previous_step is not None or step.session in self._ended_sessions:
                self._refuse(step)
                return "drop"
            self.end_session()
            self._first_step = step
        elif step.step <= self._last_admitted:
            return "drop"
        elif step.previous_step != self._last_admitted:
            if step.previous_step is not None and step.previous_step >= step.num_acked_steps:
                return "gap"
            self._refuse(step)  # Nobody keeps the missing step.
            return "drop"
        self._last_admitted = step.step
        self._forget_acked(step.num_acked_steps)
        return "run"

    def add_result(self, result: Step | Outcome, body: Buffer = b"") -> None:
        """Keep and queue the executor's result of its oldest step."""
        if not self._holds(result.session):
            return
        if isinstance(result, Step):
            # The next stage gets no step that has failed here.
            result = replace(result, previous_step=self._last_passed_on)
            self._last_passed_on = result.step
        self._results.append((result, body))
        self._unsent_results.append((result, body))

    def add_report(self, report: CopyDone | OffloadedBlocks) -> None:
        """Keep a report on KV offloading, which the caller sends to the head."""
        if not self._holds(report.session):
            return
        if isinstance(report, OffloadedBlocks):
            self._offloaded = report
        else:
            self._offloaded = None  # The head copies nothing before it has that.
            self._copies_done.append(report)

    def resend(self, request: Resend) -> None:
        """Queue again all that the head may lack, followed by `request` for the next stage."""
        if not self._holds(request.session):
            # Unless the head has acknowledged the first step, that may still come.
            if request.num_acked_steps or request.session in self._ended_sessions:
                self._refuse(request)
            return
        self._forget_acked(request.num_acked_steps)
        self._unsent_reports = deque([self._offloaded] if self._offloaded else [])
        if (oldest := request.oldest_copy_event) is not None:
            self._unsent_reports.extend(done for done in self._copies_done if done.event >= oldest)
        self._unsent_results.clear()
        self._unsent_results.extend([*self._results, (request, b"")])

    def next_frame(self) -> Outgoing | None:
        """Remove and return what to send next: a `Step` or a `Resend` to the next stage, if there
        is one, and all else to the head."""
        if (refusal := self._refusal) is not None:
            self._refusal = None
            return refusal, b""
        if self._unsent_reports:
            return self._unsent_reports.popleft(), b""
        return self._unsent_results.popleft() if self._unsent_results else None

    def end_session(self) -> Step | None:
        """Refuse the session from now on, because the executor no longer has its KV.

        Returns the session's first step, if there was a session.
        """
        first_step = self._first_step
        if first_step is not None:
            self._ended_sessions.append(first_step.session)
        self._first_step = None
        self._last_passed_on = None
        self._offloaded = None
        self._results.clear()
        self._copies_done.clear()
        self._unsent_results.clear()
        self._unsent_reports.clear()
        return first_step

    def _forget_acked(self, num_acked: int) -> None:
        while self._results and self._results[0][0].step < num_acked:
            self._results.popleft()

    def _refuse(self, frame: Step | Resend) -> None:
        self._refusal = Nack(
            pipeline=frame.pipeline,
            session=frame.session,
            step=0,
            code="session-closed",
            reason="it no longer has the KV of earlier steps",
        )
