"""Sends the steps of one session to the first stage, and keeps those whose outcome is missing."""

import math
import secrets
from collections.abc import Callable

from msgspec.structs import replace

from pxd.cluster.plans import PipelinePlan
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.kv_offload import OffloadManager
from pxd.scheduler.placeholders import HeldStep
from pxd.scheduler.step_window import HeadWindow, Outcome
from pxd.wire import Buffer, Resend, Sampled, Step

OFFLOAD_INDEX_WAIT_S = 3.0
"""How long a session waits, after its first step, to learn which blocks the stages have offloaded.
The requests that resume in it would otherwise compute those again."""


class StepSender:
    """Begins a session. Callers pass the times, in seconds."""

    def __init__(
        self, pipeline: PipelinePlan, send: Callable[[Step | Resend, Buffer], None], now: float
    ) -> None:
        self._pipeline = pipeline
        self._send = send
        # Random, so that it also differs from the sessions before a restart of this node.
        self.window = HeadWindow(pipeline.id, secrets.randbits(47), now)
        self._held: HeldStep | None = None
        self._last_held_id: int | None = None
        self._offload_index_deadline = -math.inf

    def can_send(self, offload: OffloadManager, now: float) -> bool:
        """Whether `send` may be called."""
        # The first step goes out at once, as it announces the session to the stages.
        awaits_index = now < self._offload_index_deadline and offload.is_awaiting_slot_reports
        return self.window.has_room and self._held is None and not awaits_index

    def send(self, step: PlannedStep, now: float, *, is_self_test: bool) -> None:
        """Send the next step, or hold it if only the head can fill in its placeholders."""
        if step.number == 0:
            self._offload_index_deadline = now + OFFLOAD_INDEX_WAIT_S
        frame, body = step.to_frame(self._pipeline.id, self.window.session)
        if is_self_test:
            frame = replace(frame, is_self_test=True)
        if step.is_ahead and len(self._pipeline.stages) > 1:
            self._held = HeldStep(frame, body, step.placeholder_eos)
        else:
            self._send(*self.window.add(frame, body))

    def send_held_step(self, outcome: Outcome) -> bool:
        """Send the step that is held, if it waits for this outcome.

        Returns whether it has done so in the middle of all its answers, where nothing is urgent.
        """
        held = self._held
        if not held or (outcome.session, outcome.step) != (held.step.session, held.step.step - 1):
            return False
        self._held = None
        step, body = held.complete(outcome if isinstance(outcome, Sampled) else None)
        self._send(*self.window.add(step, body))
        was_held = outcome.step == self._last_held_id
        self._last_held_id = step.step
        return was_held and len(step.rows) == len(held.step.rows)

    def resend_if_due(self, offload: OffloadManager, now: float) -> None:
        for frame, body in self.window.poll(now, offload.oldest_event):
            self._send(frame, body)

    def next_wakeup(self, checked_at: float) -> float:
        """Return when a resend is due, or the answer of `can_send` changes after `checked_at`."""
        if self._offload_index_deadline > checked_at:
            return min(self._offload_index_deadline, self.window.next_wakeup)
        return self.window.next_wakeup
