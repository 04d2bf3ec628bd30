"""Sends tokens from the heads of this node to the ingresses of their requests.

A head runs a pipeline, and an ingress is the node that a request's client talks to. An output's
`index` is the position of its first token, from which the ingress detects duplicates and gaps.
"""

import itertools
import logging
from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from pxd.p2p.network import Network, NetworkError
from pxd.wire import Output

log = logging.getLogger(__name__)

TICK_S = 0.03
"""About two frames of a screen. Tokens at reading speed still leave one by one."""
TICK_S_PER_STREAM = 0.001
MAX_TICK_S = 0.1
"""An output costs the ingress about a quarter of a millisecond. A crowd gets longer ticks, or its
outputs would fill the event loop, and new requests would wait behind them."""
RETRY_S = 0.5
MAX_LOGPROBS_PER_FRAME = 1 << 12
"""The max logprobs in one frame, so that they fit into its header."""
MAX_WAITING = 1 << 14
"""How many requests may have tokens that one ingress has not taken yet."""


@dataclass
class _Queue:
    """The outputs for one ingress, by attempt id. Each request has at most one, in either dict."""

    due: dict[str, Output] = field(default_factory=dict)
    held: dict[str, Output] = field(default_factory=dict)  # until the next tick
    wake: trio.Event = field(default_factory=trio.Event)


class Outbox:
    """Sends to each ingress in a task of its own, so that a slow one delays no other.

    Outputs waiting for the same request are merged, so that they never pile up. Those in the middle
    of an answer leave at most every `TICK_S`, because each output costs the ingress a task switch
    and an HTTP chunk, however many tokens it has.
    """

    def __init__(self, network: Network, nursery: trio.Nursery) -> None:
        self._network = network
        self._nursery = nursery
        self._queues: dict[str, _Queue] = {}
        """By ingress. Each has its own `_flush_queue` task."""
        self._gone: set[str] = set()

    def put(self, ingress: str, output: Output, *, may_wait: bool = False) -> None:
        """Queue an output. A request's outputs have no gaps, and none may follow its end.

        With `may_wait`, it leaves at the next tick, or at once if the last is `TICK_S` ago.
        """
        queue = self._queues.get(ingress)
        if queue is None:
            queue = self._queues[ingress] = _Queue()
            self._nursery.start_soon(self._flush_queue, ingress, queue)
        attempt_id = output.attempt_id
        is_held = may_wait and attempt_id not in queue.due
        unsent = queue.due.get(attempt_id) or queue.held.pop(attempt_id, None)
        if unsent is not None:
            output = replace(
                output,
                index=unsent.index,
                tokens=unsent.tokens + output.tokens,
                logprobs=unsent.logprobs + output.logprobs,
                num_cached_tokens=unsent.num_cached_tokens or output.num_cached_tokens,
            )
        elif len(queue.due) + len(queue.held) >= MAX_WAITING:
            # The ingress notices the missing tokens and submits the request again.
            _pop_oldest(queue.due or queue.held)
        if is_held:
            queue.held[attempt_id] = output
        else:
            queue.due[attempt_id] = output
            queue.wake.set()

    def on_ingress_gone(self, ingress: str) -> None:
        """Give up what is queued once a send fails. The ingress may still be connected."""
        if ingress in self._queues:
            self._gone.add(ingress)

    async def _flush_queue(self, ingress: str, queue: _Queue) -> None:
        """Send outputs, the oldest request first, until a tick finds none."""
        while queue.due or queue.held:
            queue.due |= queue.held
            queue.held.clear()
            tick_s = min(max(TICK_S, TICK_S_PER_STREAM * len(queue.due)), MAX_TICK_S)
            next_tick = trio.current_time() + tick_s
            while True:
                await self._send_due(ingress, queue)
                if not queue.due:
                    queue.wake = trio.Event()
                    with trio.move_on_at(next_tick):
                        await queue.wake.wait()
                if trio.current_time() >= next_tick:
                    break
        del self._queues[ingress]
        self._gone.discard(ingress)

    async def _send_due(self, ingress: str, queue: _Queue) -> None:
        """Send the outputs that are due now. New ones cannot keep the next tick waiting."""
        for attempt_id in list(queue.due):
            if (output := queue.due.pop(attempt_id, None)) is None:
                continue
            # An ingress reads no tokens from a failure.
            if len(output.logprobs) > MAX_LOGPROBS_PER_FRAME or (output.failure and output.tokens):
                output, queue.due[attempt_id] = _split_output(output)
            await self._send(ingress, output)
        if not (queue.due or queue.held):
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
    """Divide an output into the tokens that fit into a frame, and the rest with its end."""
    count = min(len(output.tokens), MAX_LOGPROBS_PER_FRAME)
    first = slice(count)
    rest = slice(count, None)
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
            index=output.index + count,
            tokens=output.tokens[rest],
            logprobs=output.logprobs[rest],
            num_cached_tokens=0,
        ),
    )
