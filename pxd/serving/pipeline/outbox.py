"""Sends tokens from the heads of this node to the ingresses of their requests.

A head runs a pipeline, and an ingress is the node that a request's client talks to. An output's
`index` is the position of its first token, from which the ingress detects duplicates and gaps.
"""

import logging

import trio
from msgspec.structs import replace

from pxd.p2p.network import Network, NetworkError
from pxd.wire import Output

log = logging.getLogger("pxd.serving.head")

SEND_AGAIN_S = 0.5
MAX_SCORES = 1 << 12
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
        self._waiting: dict[str, dict[str, Output]] = {}
        """By ingress and request. Each inner dict has its own `_send` task."""

    def put(self, ingress: str, output: Output) -> None:
        """Queue an output. A request's outputs have no gaps, and none may follow its end."""
        waiting = self._waiting.get(ingress)
        if waiting is None:
            waiting = self._waiting[ingress] = {}
            self._nursery.start_soon(self._send, ingress, waiting)
        unsent = waiting.get(output.request)
        if unsent is not None:
            output = replace(
                output,
                index=unsent.index,
                tokens=unsent.tokens + output.tokens,
                logprobs=unsent.logprobs + output.logprobs,
                cached=unsent.cached or output.cached,
            )
        elif len(waiting) >= MAX_WAITING:
            # The ingress notices the missing tokens and submits the request again.
            _pop_oldest(waiting)
        waiting[output.request] = output

    def forget(self, ingress: str) -> None:
        """Drop all outputs for an ingress that is gone or has restarted."""
        # The `_send` task holds the same dict, and ends when that is empty.
        self._waiting.pop(ingress, {}).clear()

    async def _send(self, ingress: str, waiting: dict[str, Output]) -> None:
        """Send all waiting outputs, the oldest request first."""
        has_warned = False
        while waiting:
            output = _pop_oldest(waiting)
            if len(output.logprobs) > MAX_SCORES:
                output, rest = _split_output(output)
                waiting[output.request] = rest
            # Retry until it is sent, or `forget` has dropped this queue.
            while self._waiting.get(ingress) is waiting:
                try:
                    await self._network.send(ingress, output)
                    break
                except NetworkError as error:
                    # Sending twice is harmless, since tokens carry their index.
                    if not has_warned:
                        log.warning("cannot send tokens to ingress %s: %s", ingress, error)
                    has_warned = True
                    await trio.sleep(SEND_AGAIN_S)
        if self._waiting.get(ingress) is waiting:
            del self._waiting[ingress]


def _pop_oldest(outputs: dict[str, Output]) -> Output:
    return outputs.pop(next(iter(outputs)))


def _split_output(output: Output) -> tuple[Output, Output]:
    """Divide an output with more log probabilities than fit into a frame."""
    first = slice(MAX_SCORES)
    rest = slice(MAX_SCORES, None)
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
            index=output.index + MAX_SCORES,
            tokens=output.tokens[rest],
            logprobs=output.logprobs[rest],
            cached=0,
        ),
    )
