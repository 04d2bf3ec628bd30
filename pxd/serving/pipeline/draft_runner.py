"""Runs the draft model at a pipeline's head: submits steps and collects sampled tokens."""

import logging
import math
import secrets

import trio

from pxd.cluster.plans import DRAFT_PREFIX, PipelinePlan
from pxd.cluster.records import StageReport
from pxd.engine.draft_model import DraftModel
from pxd.engine.speculation_policy import SpeculationPolicy
from pxd.serving.pipeline.stage_host import StageHost
from pxd.wire import Nack, Sampled, ToHead

log = logging.getLogger("pxd.serving.draft")

LATE_S, LATE_FACTOR = 0.25, 10.0
"""Requests stop waiting for a step of the draft model that takes so long, and so many times longer
than expected."""


def can_draft(report: StageReport) -> bool:
    """Whether a stage can roll back any of its tokens. State returns only to the last step."""
    return report.capabilities.can_rollback and not report.capabilities.state_blocks


class DraftRunner:
    """`draft` is None while none is ready. It is replaced whenever its stage restarts, or its KV
    cache changes size."""

    def __init__(self, pipeline: PipelinePlan, stages: StageHost) -> None:
        self.draft: DraftModel | None = None
        self.pipeline = DRAFT_PREFIX + pipeline.id
        self._device = pipeline.stages[0].device
        self._stages = stages
        self._session = self._kv_tokens = 0
        self._sent, self._tokens = 0.0, 0
        self.late_at = math.inf
        """When requests stop waiting for the step in flight; infinity if there is none."""

    def on_change(self, report: StageReport | None) -> None:
        """Start or stop drafting, according to the report of the draft model's stage."""
        if report is None or report.state != "ready" or not can_draft(report):
            self.draft = None
        elif self.draft is None or report.capabilities.kv_tokens != self._kv_tokens:
            self.draft, self._kv_tokens = (
                DraftModel(report.capabilities.kv_tokens),
                report.capabilities.kv_tokens,
            )
            self._session, self.late_at = secrets.randbits(47), math.inf
            log.info(
                "%s is the draft model of %s",
                report.model,
                self.pipeline.removeprefix(DRAFT_PREFIX),
            )

    def current(self) -> DraftModel | None:
        """The draft model, which now knows whether it is late."""
        if self.draft is not None:
            self.draft.late = self.late_at <= trio.current_time()
        return self.draft

    async def feed(self, policy: SpeculationPolicy) -> None:
        """Give the draft model its next step, if there is one."""
        step = self.draft.schedule() if self.draft is not None else None
        if step is not None:
            self._sent, self._tokens = trio.current_time(), len(step.tokens)
            expected = policy.draft.estimate(self._tokens)
            self.late_at = self._sent + max(LATE_S, LATE_FACTOR * expected)
            await self._stages.begin(self._device, *step.frame(self.pipeline, self._session))

    def take(self, frame: ToHead, policy: SpeculationPolicy) -> None:
        if self.draft is None or frame.session != self._session:
            return
        if isinstance(frame, Sampled):
            policy.draft_step_done(
                self._tokens, min(trio.current_time(), self.late_at) - self._sent
            )
            self.draft.step_done(frame.tokens)
        elif isinstance(frame, Nack):
            log.warning("the draft model failed: %s: %s", frame.code, frame.reason)
            self.draft.step_failed()
        self.late_at = math.inf
