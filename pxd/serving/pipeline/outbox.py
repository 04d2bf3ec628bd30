"""Sends tokens from the heads of this node to the ingresses of their requests.

A head runs a pipeline, and an ingress is the node that a request's client talks to. An output's
`index` is the position of its first token, from which the ingress detects duplicates and gaps.
"""

import itertools
import logging

import trio
from msgspec.structs import replace

from pxd.p2p.network import Network, NetworkError
from pxd.wire import Output

log = logging.getLogger(__name__)

RETRY_S = 0.5
MAX_LOGPROBS_PER_FRAME = 1 << 12
"""The max logprobs in one frame, so that they fit into its header."""
MAX_WAITING = 1 << 14
"""How many requests may have tokens that one ingress has not taken yet."""


class Outbox:
    """Sends to each ingress in a task of its own, so that a slow one delays no other.

    Outputs waiting for the same request are merged, so that they never pile up.
    """

    def __init__(self, network: Network, nursery: trio.Nursery) -> None:
        self._network = network
        self._nursery = nursery
        self._queues: dict[str, dict[str, Output]] = {}
        """By ingress and request. Each inner dict has its own `_flush_queue` task."""
        self._gone: set[str] = set()

    def put(self, ingress: str, output: Output) -> None:
        """Queue an output. A request's outputs have no gaps, and none may follow its end."""
        queue = self._queues.get(ingress)
        if queue is None:
            queue = self._queues[ingress] = {}
            self._nursery.start_soon(self._flush_queue, ingress, queue)
        unsent = queue.get(output.attempt_id)
        if unsent is not None:
            output = replace(
                output,
                index=unsent.index,
                tokens=unsent.tokens + output.tokens,
                logprobs=unsent.logprobs + output.logprobs,
                num_cached_tokens=unsent.num_cached_tokens or output.num_cached_tokens,
            )
        elif len(queue) >= MAX_WAITING:
            # The ingress notices the missing tokens and submits the request again.
            _pop_oldest(queue)
        queue[output.attempt_id] = output

    def on_ingress_gone(self, ingress: str) -> None:
        """Give up what is queued once a send fails. The ingress may still be connected."""
        if ingress in self._queues:
            self._gone.add(ingress)

    async def _flush_queue(self, ingress: str, queue: dict[str, Output]) -> None:
        """Send all waiting outputs, the oldest request first."""
        while queue:
            output = _pop_oldest(queue)
            if len(output.logprobs) > MAX_LOGPROBS_PER_FRAME:
                output, rest = _split_output(output)
                queue[output.attempt_id] = rest
            await self._send(ingress, output)
        del self._queues[ingress]
        self._gone.discard(ingress)

    async def _send(self, ingress: str, output: Output) -> None:
        """Try until it is sent. Sending twice is harmless, since tokens carry their index."""
        for num_failures in itertools.count():
            try:
                await self._network.send(ingress, output)
                return
            except NetworkError as error:
                if ingress in self._gone:
                    return  # It has lost the connection too, and submits again.
                if not num_failures:
                    log.warning("cannot send tokens to ingress %s: %s", ingress, error)
                await trio.sleep(RETRY_S)


def _pop_oldest(outputs: dict[str, Output]) -> Output:
    return outputs.pop(next(iter(outputs)))


def _split_output(output: Output) -> tuple[Output, Output]:
    """Divide an output with more log probabilities than fit into a frame."""
    first = slice(MAX_LOGPROBS_PER_FRAME)
    rest = slice(MAX_LOGPROBS_PER_FRAME, None)
    return (
        replace(
            output,
            tokens=output.tokens[first],
            logprobs=output.logprobs[first],
            finish=None,
            failure=None,
        ),
        replace(
            output,
            index=output.index + MAX_LOGPROBS_PER_FRAME,
            tokens=output.tokens[rest],
            logprobs=output.logprobs[rest],
            num_cached_tokens=0,
        ),
    )
