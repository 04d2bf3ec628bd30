"""Moves requests away from nodes and executors that do not respond.

Two things count as *silent*: a node that membership suspects of being dead, and a pipeline whose
head (its scheduler) reports a stalled step. An *attempt* is one submission of a request to a
pipeline. Failing it makes `recovery.py` submit the request again.
"""

import math

import trio

from pxd.cluster.pipeline_status import is_stalled, pipeline_status
from pxd.serving.requests.attempt import RequestAttempt
from pxd.serving.requests.dispatch import Dispatch
from pxd.serving.requests.routing.candidates import candidates_of
from pxd.wire import Failure

SILENCE_S = 1.0
"""Requests leave a suspected node after this time without a message from the head."""

GRACE_S = 0.5
"""How long a suspected node has to refute the suspicion. Most nodes that are only slow do so at
once."""


class Failover:
    """Fails the attempts that wait for a silent node or executor, so that they are resubmitted."""

    def __init__(self, dispatch: Dispatch) -> None:
        self._dispatch = dispatch
        self._cluster = dispatch.cluster
        # Since when each node or pipeline has been silent, by peer id or pipeline id.
        self._silent_since: dict[str, float] = {}

    async def run(self) -> None:
        """Move requests away from nodes and executors that may be gone, until cancelled.

        Confirming a death takes seconds, and a mere suspicion is often wrong. So a request moves
        only if another pipeline is healthy, and then costs just a replay. A node that is cut off
        itself suspects all others, and so finds no such pipeline.
        """
        while True:
            changed = self._cluster.changed.event
            with trio.move_on_after(self._move_or_notify(trio.current_time())):
                await changed.wait()

    def _move_or_notify(self, now: float) -> float:
        """Move or notify the attempts on silent nodes. Return the seconds until the next check."""
        members = self._cluster.members
        suspects = {peer for peer, member in members.items() if member.state == "suspect"}
        stalled = self._stalled_pipeline_ids()
        previously_silent = self._silent_since
        self._silent_since = {key: previously_silent.get(key, now) for key in suspects | stalled}
        # After a silence ends, one more pass is needed to clear the clients' notices.
        if not self._silent_since and not previously_silent:
            return math.inf
        next_check_s = SILENCE_S
        for attempt in self._dispatch.attempts.values():
            silent = (attempt.nodes | {attempt.pipeline}) & self._silent_since.keys()
            if not silent:
                attempt.report_silence("")
            if not silent or attempt.lost:
                continue
            longest_silent = min(silent, key=self._silent_since.__getitem__)
            move_at = self._silent_since[longest_silent] + GRACE_S
            # Recent output speaks against a suspicion. But a stalled pipeline still sends
            # heartbeats.
            if attempt.pipeline not in stalled:
                move_at = max(move_at, attempt.heard + SILENCE_S)
            if now < move_at:
                next_check_s = min(next_check_s, move_at - now)
                continue
            who = members[longest_silent].record.name if longest_silent in members else "an engine"
            if not attempt.stays and self._has_healthy_pipeline(attempt, now):
                attempt.fail(Failure.of("silence", f"{who} is not responding"))
            else:
                attempt.report_silence(f"{who} is not responding")
        return next_check_s

    def _stalled_pipeline_ids(self) -> set[str]:
        """The ids of pipelines whose heads report a stalled executor."""
        plan = self._cluster.plan
        members = self._cluster.members
        if not plan:
            return set()
        pipelines = (pipeline for model in plan.models for pipeline in model.all_pipelines)
        return {pipeline.id for pipeline in pipelines if is_stalled(pipeline, members)}

    def _has_healthy_pipeline(self, attempt: RequestAttempt, now: float) -> bool:
        """Whether the request would get a pipeline whose nodes all respond."""
        model = self._cluster.planned(attempt.model)
        members = self._cluster.members
        if model is None:
            return False
        states = [pipeline_status(pipeline, members) for pipeline in model.all_pipelines]
        router = self._dispatch.router(model.name)
        has_images = bool(attempt.files)
        candidates = candidates_of(model, states, members, attempt.tokens, has_images=has_images)
        return any(
            candidate.healthy
            and candidate.fits
            and not candidate.degraded
            and not router.is_open(candidate.id, now)
            for candidate in candidates
        )
