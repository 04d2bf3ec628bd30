"""Turns the steps of one session into frames, and keeps those whose outcome is missing."""

import math

from msgspec.structs import replace

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.placeholders import HeldStep, fill_drafts, report_drafts
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.step_window import Downstream, HeadWindow, Outcome
from pxd.wire import Buffer, Drafted, Drafts, Sampled, Step

OFFLOAD_INDEX_WAIT_S = 3.0
"""How long a session waits, after its first step, to learn which blocks the stages have offloaded.
The requests that resume in it would otherwise compute those again."""
DRAFTS_WAIT_S = 1.0
"""How long a step waits for the last stage's drafts, which a broken link may have lost."""


class StepSender:
    """The frames that it returns are for the first stage. Times are in seconds."""

    def __init__(self, pipeline: str, session: int, scheduler: Scheduler, now: float) -> None:
        self._pipeline = pipeline
        self._offload = scheduler.kv_cache.offload
        self._is_split = scheduler.config.stages > 1
        self.window = HeadWindow(pipeline, session, now)
        self.offload_index_deadline = -math.inf
        self.is_mid_answer = False
        """Whether the last held step followed another, and no answer ended before it. Nothing is
        urgent then."""
        self._held: HeldStep | None = None
        self._last_held_id: int | None = None
        self._drafting_step: int | None = None  # whose `Drafted` has yet to arrive
        self._drafts: dict[int, Drafts] = {}  # that have arrived, and that no step has taken
        self._unfilled: tuple[Step, Buffer] | None = None  # waits for those drafts
        self._filled: dict[int, dict[int, Drafts]] = {}  # what steps in flight have taken
        self.drafts_deadline = math.inf

    def can_send(self, now: float) -> bool:
        """Whether `add` may be called."""
        # The first step goes out at once, as it announces the session to the stages.
        awaits_index = now < self.offload_index_deadline and self._offload.is_awaiting_slot_reports
        return self.window.has_room and not (self._held or self._unfilled or awaits_index)

    def add(self, step: PlannedStep, now: float, *, is_self_test: bool) -> Downstream | None:
        """Return the next step's frame, or hold it if only the head can fill in its tokens."""
        if step.number == 0:
            self.offload_index_deadline = now + OFFLOAD_INDEX_WAIT_S
        frame, body = step.to_frame(self._pipeline, self.window.session)
        if is_self_test:
            frame = replace(frame, is_self_test=True)
        if step.is_ahead and self._is_split:
            self._held = HeldStep(frame, body, step.placeholder_eos)
            return None
        if not (step.keeps_drafts and self._is_split):
            return self.window.add(frame, body)
        self._unfilled = frame, body
        self.drafts_deadline = now + DRAFTS_WAIT_S
        return self.release_if_due(now)

    def on_drafted(self, drafted: Drafted) -> Downstream | None:
        """Take the last stage's drafts, and return the step that has waited for them."""
        if (drafted.session, drafted.step) != (self.window.session, self._drafting_step):
            return None
        self._drafting_step = None
        self._drafts = drafted.drafts
        return self._fill_drafts()

    def release_if_due(self, now: float) -> Downstream | None:
        """Return the step that waits for drafts, unless some may still come."""
        is_due = self._drafting_step is None or now >= self.drafts_deadline
        return self._fill_drafts() if is_due else None

    def _fill_drafts(self) -> Downstream | None:
        if self._unfilled is None:
            return None
        step, body = fill_drafts(*self._unfilled, self._drafts)
        self._filled[step.step] = self._drafts
        self._drafts = {}
        self._unfilled = None
        self.drafts_deadline = math.inf
        return self._add_to_window(step, body)

    def _add_to_window(self, step: Step, body: Buffer) -> Downstream:
        self._drafting_step = step.step if step.keeps_drafts and step.num_mtp_tokens else None
        return self.window.add(step, body)

    def complete(self, outcome: Outcome) -> Outcome:
        """Tell the scheduler which drafts a step has verified. Call this for every outcome."""
        drafts = self._filled.pop(outcome.step, None)
        if isinstance(outcome, Sampled):
            return outcome if drafts is None else report_drafts(outcome, drafts)
        if outcome.step == self._drafting_step:
            self._drafting_step = None  # The last stage may never have seen the step.
        return outcome

    def release_held_step(self, outcome: Outcome) -> Downstream | None:
        """Complete and return the step that is held, if it waits for this outcome."""
        held = self._held
        if not held or (outcome.session, outcome.step) != (held.step.session, held.step.step - 1):
            return None
        self._held = None
        step, body = held.complete(outcome if isinstance(outcome, Sampled) else None)
        follows_held = outcome.step == self._last_held_id
        self.is_mid_answer = follows_held and len(step.rows) == len(held.step.rows)
        self._last_held_id = step.step
        return self._add_to_window(step, body)

    def resend_if_due(self, now: float) -> list[Downstream]:
        return self.window.poll(now, self._offload.oldest_event)
