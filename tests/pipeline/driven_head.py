"""The real `HeadState`, for tests that play its stages, its ingress and its clock."""

import math
from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import asdict

from pxd.pipeline.blame import Evidence, judge
from pxd.pipeline.head_context import HeadContext
from pxd.pipeline.head_state import HeadState
from pxd.pipeline.submission import Submission
from pxd.scheduler.batch import PlannedStep
from pxd.wire import Buffer, CopyDone, Nack, OffloadedBlocks, Sampled, Step


class Sent(NamedTuple):
    planned: PlannedStep
    frame: Step
    body: Buffer


@dataclass
class Answer:
    tokens: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    top: list = field(default_factory=list)
    cached: int = 0
    vector: bytes = b""
    finish: str | None = None
    failure: object = None


class DrivenHead(HeadState):
    """Its steps gather in `sent`, and its outputs in `answers`, by request id.

    `choose_limits` may replace the limits that it has derived from its timings. With a
    `max_in_flight` of 0, it plans nothing.
    """

    def __init__(self, scheduler, choose_limits=lambda own: own, *, session=1, now=0.0, **context):
        super().__init__(HeadContext("p", **context), scheduler, session, now)
        self.choose_limits = choose_limits
        self.max_in_flight = math.inf
        self.now = now
        self.sent: deque[Sent] = deque()
        self.answers: defaultdict[int, Answer] = defaultdict(Answer)
        self._planned: deque[PlannedStep] = deque()

    def _choose_limits(self, now):
        return self.choose_limits(super()._choose_limits(now))

    def _plan_step(self, now):
        has_room = self.timings.num_in_flight < self.max_in_flight
        if step := has_room and super()._plan_step(now):
            self._planned.append(step)
        return step

    def add(self, request):
        """Submit an `EngineRequest`, which keeps its id."""
        fields = {n: v for n, v in asdict(request).items() if n in Submission.__struct_fields__}
        self._context.request_ids = iter([request.request_id])
        attempt_id = str(request.request_id)
        self.submit("client", Submission(pipeline="p", attempt_id=attempt_id, **fields), self.now)

    def drop(self, request_id):
        self.cancel("client", str(request_id))
        self.take_outputs()  # The client has left, and reads nothing more.

    def advance(self, frame=None, stage=0):
        """Handle a stage's frame, if there is one, and all that is due. Return the new outputs."""
        released = frame and self.on_frame(stage, frame, self.now)
        for step, body in (*filter(None, [released]), *self.tick(self.now)):
            # Nothing gets lost here, so what is sent again is of no use.
            if self._planned and isinstance(step, Step) and step.step == self._planned[0].number:
                self.sent.append(Sent(self._planned.popleft(), step, body))
        outputs = [delivery.output for delivery in self.take_outputs()]
        for output in outputs:
            answer = self.answers[int(output.attempt_id)]
            answer.tokens += output.tokens
            answer.logprobs += (each.token for each in output.logprobs)
            answer.top += (each.top for each in output.logprobs)
            answer.cached += output.num_cached_tokens
            answer.vector += output.vector
            answer.finish, answer.failure = output.finish, output.failure
        return outputs

    def complete(self, number, tokens=()):
        return self.advance(Sampled(**self._address, step=number, tokens=tuple(tokens)))

    def fail(self, frame, lost_ids=(), *, has_culprits=True):
        """Let a step fail in the engine, with the verdict that a stage would give."""
        fields = {"step": frame.step, "code": "executor-failed", "request_ids": tuple(lost_ids)}
        nack = Nack(**self._address, **fields, reason="")
        verdict = judge(Evidence(frame, nack), 0).verdict if has_culprits else nack.verdict
        return self.advance(Nack(**self._address, **fields, reason="", verdict=verdict))

    def finish_copy(self, event, stage=0, failed=()):
        return self.advance(CopyDone(**self._address, event=event, failed=tuple(failed)), stage)

    def begin(self, slots=None):
        """Answer the session's first step, which is empty. All stages have these `slots`."""
        self.advance()
        for stage in range(self.scheduler.config.stages):
            self.advance(OffloadedBlocks(**self._address, blocks=dict(slots or {})), stage)
        self.complete(self.sent.popleft().frame.step)
        return self

    @property
    def _address(self):
        return {"pipeline": "p", "session": self.session}
