"""Turns the steps of one session into frames, and keeps those whose outcome is missing."""

import math

from msgspec.structs import replace

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.placeholders import HeldStep
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.step_window import Downstream, HeadWindow, Outcome
from pxd.wire import Sampled

OFFLOAD_INDEX_WAIT_S = 3.0
"""How long a session waits, after its first step, to learn which blocks the stages have offloaded.
The requests that resume in it would otherwise compute those again."""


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

    def can_send(self, now: float) -> bool:
        """Whether `add` may be called."""
        # The first step goes out at once, as it announces the session to the stages.
        awaits_index = now < self.offload_index_deadline and self._offload.is_awaiting_slot_reports
        return self.window.has_room and self._held is None and not awaits_index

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
        return self.window.add(frame, body)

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
        return self.window.add(step, body)

    def resend_if_due(self, now: float) -> list[Downstream]:
        return self.window.poll(now, self._offload.oldest_event)
