"""Buffers the outputs of one submission of a request, until its client reads them.

The head, which schedules the pipeline, sends outputs at its own pace. `put` queues them and `get`
takes them out. Each queued output holds bytes of a quota until it is read or dropped. Failures hold
none, so they always get through. An output without tokens may be a heartbeat, whose progress goes
to the client through `AttemptProgress`.
"""

import contextlib
import logging
import math
from collections.abc import Callable, Mapping

import trio

from pxd.cluster.plans import PipelinePlan
from pxd.pipeline.quota import Quota
from pxd.serving.requests.attempt_progress import AttemptProgress
from pxd.wire import Failure, Output

log = logging.getLogger(__name__)

# The estimated memory of a buffered output: the object, each token, and each log probability.
OUTPUT_BYTES = 240
TOKEN_BYTES = 40
LOGPROB_BYTES = 120


class RequestAttempt:
    """One submission of a request to one head."""

    def __init__(
        self,
        attempt_id: str,
        model: str,
        pipeline: PipelinePlan,
        num_tokens: int,
        buffer_quota: Quota,
        tenant: str = "",
    ) -> None:
        """Start an attempt.

        Args:
            attempt_id: Identifies the attempt at its head.
            num_tokens: The context that the request needs now.
            buffer_quota: Limits the bytes that all attempts of this node buffer for their clients.
            tenant: Whose share of `buffer_quota` to use. If empty, the attempt has its own.
        """
        self.id = attempt_id
        self.model = model
        self.pipeline_id = pipeline.id
        self.offered_ids: set[str] = set()
        """The pipelines that were ready when this one was chosen."""
        self.head = pipeline.head
        self.nodes = pipeline.nodes
        self.num_tokens = num_tokens
        self.started_at = trio.current_time()
        self.last_message_at = self.started_at
        """When the head last sent anything."""
        self.submit_scope = trio.CancelScope()
        """Surrounds the call to the head. `fail` cancels it."""
        self.has_token = False
        self.num_prefilled = 0
        """How many tokens of the prompt the head has reported as done."""
        self.is_closed = False
        """Whether the attempt has failed or was closed. Further outputs are dropped."""
        self.can_fail_over = True
        """Whether the request may move to another pipeline if a node seems unresponsive."""
        self.progress = AttemptProgress(self.started_at)
        self.on_end: Callable[[], None] = lambda: None
        """Called once the head has nothing left to compute, before the client has read it all."""
        self.on_output: Callable[[Output], None] = lambda _: None
        """Sees each output as it arrives, even one that the client will never read."""
        self.prefill_ended = trio.Event()
        """Set once the head has sent a token, or the attempt has ended."""
        self.image_files: Mapping[bytes, bytes] = {}
        """The request's images by digest, for its head to fetch."""
        self._buffer_quota = buffer_quota
        self._tenant = tenant or attempt_id
        self.last_output_arrived_at = self.started_at
        """When the output that was taken last arrived."""
        self._send, self._outputs = trio.open_memory_channel[tuple[float, Output]](math.inf)

    def put(self, output: Output) -> None:
        """Queue an output for `get`. If the client reads slowly and others need the buffer, the
        attempt fails and its queue is dropped."""
        self.on_output(output)
        if output.tokens or output.finish or output.failure:
            self.prefill_ended.set()
        if self.is_closed:
            return
        if output.awaited_image_number:
            self.progress.show_image_encoding(output.awaited_image_number)
        else:
            self.progress.clear_image_encoding()
            if output.num_prefilled_tokens:
                self.num_prefilled = output.num_prefilled_tokens
                self.progress.show_prefill(output.num_prefilled_tokens / self.num_tokens)
        if self._reserve_buffer(output):
            self._send.send_nowait((trio.current_time(), output))
            if output.finish is not None or output.failure is not None:
                self.on_end()
        else:
            log.warning("request %s aborted: its client reads too slowly", self.id)
            self._drop_outputs()
            self.fail(Failure.from_detail("too-slow", "the client reads the response too slowly"))

    def _reserve_buffer(self, output: Output) -> bool:
        if output.failure is not None:
            return True  # Failures need no quota, so they always get through.
        return self._buffer_quota.acquire(self._tenant, estimate_output_bytes(output))

    def fail(self, failure: Failure) -> None:
        """End the attempt with an error, after the outputs that are already queued."""
        self.prefill_ended.set()
        if not self.is_closed:
            self.is_closed = True
            self.submit_scope.cancel()
            self.on_end()
            output = Output(attempt_id=self.id, index=0, failure=failure)
            self._send.send_nowait((trio.current_time(), output))

    def get_nowait(self) -> Output:
        """Return the next output. Raises `trio.WouldBlock` if there is none yet."""
        return self._mark_read(*self._outputs.receive_nowait())

    async def get(self) -> Output:
        return self._mark_read(*await self._outputs.receive())

    def _mark_read(self, arrived: float, output: Output) -> Output:
        """Release the quota of an output that has left the queue, and note when it arrived."""
        self.last_output_arrived_at = arrived
        if output.failure is None:
            self._buffer_quota.release(self._tenant, estimate_output_bytes(output))
        return output

    def close(self) -> None:
        """Drop all queued and future outputs, and release their quota."""
        self.is_closed = True
        self._drop_outputs()

    def _drop_outputs(self) -> None:
        with contextlib.suppress(trio.WouldBlock):
            while True:
                self.get_nowait()


def estimate_output_bytes(output: Output) -> int:
    """Estimate the memory of an output in bytes."""
    num_scores = sum(1 + len(logprobs.top) for logprobs in output.logprobs)
    token_bytes = TOKEN_BYTES * len(output.tokens)
    return OUTPUT_BYTES + token_bytes + LOGPROB_BYTES * num_scores + len(output.vector)
