"""Submits each request to the head of a pipeline, and collects the tokens that come back.

The *head* is the node that schedules a pipeline. An *attempt* is one submission of a request;
retries are up to `recovery.py`. An *orphan* is a request that a head still runs, although its
attempt here is closed.

Open an attempt before submitting it, since output may overtake the head's reply. Never reuse its
name, which is all that tells its output from an earlier attempt's.
`tests/serving/requests/test_dispatch.py` tests late tokens, and `test_recovery.py` beside it
orphans.
"""

import logging

import trio

from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan
from pxd.p2p.network import CallFailed, Network, NetworkError
from pxd.pipeline.quota import Quota
from pxd.pipeline.submission import Submission
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.metrics import Metrics
from pxd.serving.pipeline.head_host import SUBMIT
from pxd.serving.pipeline.image_files import PIECE_BYTES, READ_IMAGE, ImagePiece, ImageRead
from pxd.serving.requests.attempt import RequestAttempt
from pxd.serving.requests.lost_answers import LostAnswerLog
from pxd.serving.requests.routing.candidates import pick_pipeline
from pxd.serving.requests.routing.choose_pipeline import Router, RoutingHints
from pxd.serving.requests.throttle import Throttle
from pxd.wire import Cancel, Failure, Output

log = logging.getLogger(__name__)

SUBMIT_TIMEOUT_S = 10.0
LAST_REPORT_TIMEOUT_S = 2.0
"""How long a cancelled request waits to hear what was computed. Otherwise its last heartbeat
counts."""
MAX_ORPHAN_CANCELLATIONS = 64
"""The max concurrent cancellations of requests that no attempt waits for."""
MAX_BUFFERED_BYTES = 64 << 20
"""The max bytes of output that clients have not read yet."""


class Dispatch:
    """Sends requests to pipelines and keeps track of them.

    An attempt gets outputs only from its own head. If no attempt is waiting for a request, its head
    is asked to cancel it.
    """

    def __init__(
        self, network: Network, cluster: Cluster, nursery: trio.Nursery, metrics: Metrics
    ) -> None:
        """Cancellations are sent in `nursery`."""
        self.cluster = cluster
        self.metrics = metrics
        self._network = network
        self._nursery = nursery
        self._routers: dict[str, Router] = {}
        """By model name."""
        self.attempts: dict[str, RequestAttempt] = {}
        """The open attempts, by the name that their head knows them by."""
        self.buffer_quota = Quota(MAX_BUFFERED_BYTES)
        self.throttle = Throttle()
        self.lost_answers = LostAnswerLog(cluster)
        self._num_orphan_cancellations = 0
        network.serve(READ_IMAGE, self._read_image)

    def apply(self, plan: Plan) -> None:
        """Forget all state about models that the plan no longer has."""
        names = {model.name for model in plan.models}
        self._routers = {name: router for name, router in self._routers.items() if name in names}

    def router(self, model: str) -> Router:
        return self._routers.setdefault(model, Router())

    def route_and_open_attempt(
        self, attempt_id: str, model: ModelPlan, hints: RoutingHints, num_tokens: int, tenant: str
    ) -> tuple[RequestAttempt, PipelinePlan]:
        """Open an attempt at the best pipeline for a request that needs `num_tokens` positions.
        Raises `NotReady`.

        Its output is buffered within `tenant`'s share of `buffer_quota`.
        """
        members = self.cluster.members
        now = trio.current_time()
        router = self.router(model.name)
        pipeline = pick_pipeline(router, model, members, hints, tokens=num_tokens, now=now)
        return self.open_attempt(attempt_id, model.name, pipeline, num_tokens, tenant), pipeline

    def open_attempt(
        self, attempt_id: str, model: str, pipeline: PipelinePlan, num_tokens: int, tenant: str = ""
    ) -> RequestAttempt:
        """Receive the output of a request from `pipeline`, until `close_attempt`."""
        attempt = RequestAttempt(attempt_id, model, pipeline, num_tokens, self.buffer_quota, tenant)
        self.attempts[attempt_id] = attempt
        return attempt

    def close_attempt(self, attempt: RequestAttempt, *, cancel: bool) -> None:
        """Stop receiving an attempt's output. With `cancel`, also ask its head to stop."""
        attempt.close()
        self.attempts.pop(attempt.id, None)
        if cancel:
            self._nursery.start_soon(self._cancel, attempt.head, attempt.id)

    async def stop_prefill(self, attempt: RequestAttempt) -> None:
        """Cancel an attempt that has no token yet, and wait for its head's last report. This works
        in a cancelled task too. The attempt still has to be closed."""
        attempt.close()
        with trio.move_on_after(LAST_REPORT_TIMEOUT_S, shield=True):
            await self._cancel(attempt.head, attempt.id)
            await attempt.prefill_ended.wait()

    async def submit(self, attempt: RequestAttempt, submission: Submission) -> bool:
        """Submit a request; return whether the head accepted it before the attempt was lost.

        Raises `NetworkError`, including `CallFailed` if the head refuses.
        """
        with attempt.submit_scope:
            await self._network.call(attempt.head, SUBMIT, submission, timeout=SUBMIT_TIMEOUT_S)
        return not attempt.submit_scope.cancelled_caught

    def receive_output(self, peer: str, frame: Output) -> None:
        """Receive tokens from a head."""
        attempt = self.attempts.get(frame.attempt_id)
        if attempt is not None and attempt.head == peer:
            attempt.last_message_at = trio.current_time()
            attempt.put(frame)
        elif attempt is None and not (frame.tokens or frame.finish or frame.failure):
            # A heartbeat for an orphan: its cancellation was lost, or overtook the submission. If
            # too many cancellations are being sent, wait for the next heartbeat.
            if self._num_orphan_cancellations >= MAX_ORPHAN_CANCELLATIONS:
                return
            self._num_orphan_cancellations += 1
            self._nursery.start_soon(self._cancel_orphan, peer, frame.attempt_id)

    async def _read_image(self, peer: str, read: ImageRead) -> ImagePiece:
        """Serve a piece of a request's image, but only to the head that runs the request."""
        attempt = self.attempts.get(read.attempt_id)
        if attempt is None or attempt.head != peer or read.digest not in attempt.image_files:
            raise CallFailed("unknown-image", "no request that it runs has this image")
        return ImagePiece(attempt.image_files[read.digest][read.offset : read.offset + PIECE_BYTES])

    async def _cancel_orphan(self, head: str, attempt_id: str) -> None:
        try:
            await self._cancel(head, attempt_id)
        finally:
            self._num_orphan_cancellations -= 1

    async def _cancel(self, head: str, attempt_id: str) -> None:
        try:
            with trio.move_on_after(SUBMIT_TIMEOUT_S):
                await self._network.send(head, Cancel(attempt_id=attempt_id))
        except NetworkError as error:
            log.info("could not cancel request %s at its head: %s", attempt_id, error)

    def on_head_lost(self, peer: str, reason: str) -> None:
        """Give up all attempts whose head is at `peer`, as its last messages may be lost."""
        for attempt in self.attempts.values():
            if attempt.head == peer:
                attempt.fail(Failure("unreachable", reason))
