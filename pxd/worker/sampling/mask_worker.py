"""Computes the token masks of grammars: the fork server `python -m
pxd.worker.sampling.mask_worker FD`.

llguidance's own limits bound neither its time nor its stack. So each constrained request has a
worker, which is killed when its masks take too long.

The server receives the vocabulary once, and then forks a worker for each request. A worker replies
to each `MaskRequest` with a `MaskReply`.

The request of a killed worker fails with an error that calls its grammar too complex.
"""

import socket
import sys
import time
from collections.abc import Sequence
from functools import partial

import msgspec
from llguidance import LLMatcher, LLTokenizer

from pxd.chat.grammars import PARSER_LIMITS, build_token_table, get_matcher_error
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.framing import Limits
from pxd.machine.process import memory
from pxd.machine.process.fork_server import serve_forks, set_cpu_time_alarm
from pxd.machine.process.worker_socket import FrameSocket

FRAME_LIMITS = Limits(header_bytes=128 << 20, body_bytes=0)

BUILD_BUDGET_S = 2.0
"""Processor time for building a matcher. The ingress has already built one in less."""
MASK_BUDGET_S = 0.5e-3
VOCAB_ENTRY_BUDGET_S = 0.2e-6
"""On average, a mask may take `MASK_BUDGET_S` of processor time, plus `VOCAB_ENTRY_BUDGET_S` per
vocabulary entry. That is several times the cost of a mask that has to try every token."""
BURST_S = 0.1
"""The extra time that a single mask may take."""


class MaskRequest(msgspec.Struct, frozen=True):
    """Asks for the mask after more `tokens`. Only a request's first message has the `grammar`."""

    tokens: Sequence[int]
    grammar: bytes = b""


class MaskReply(msgspec.Struct, frozen=True):
    """The reply to `MaskRequest`: a bit for each token of the vocabulary, or an error."""

    bits: bytes
    error: str


def _serve_request(table: LLTokenizer, connection: socket.socket) -> None:
    """Compute one request's masks, until its credit of processor time is used up."""
    frames = FrameSocket(connection, msgspec.msgpack.Decoder(MaskRequest), FRAME_LIMITS)
    # The credit is a token bucket, which holds at most `burst_s`. An alarm kills this process.
    average_s = MASK_BUDGET_S + VOCAB_ENTRY_BUDGET_S * table.vocab_size
    burst_s = BURST_S + 4 * average_s
    credit_s = burst_s
    # The first message has the grammar, and any output so far.
    command, _ = frames.receive()
    set_cpu_time_alarm(BUILD_BUDGET_S + MASK_BUDGET_S * len(command.tokens))
    matcher = LLMatcher(
        table, command.grammar.decode(errors="replace"), log_level=0, limits=PARSER_LIMITS
    )
    matcher.consume_tokens(list(command.tokens))
    tokens: Sequence[int] = ()
    while credit_s > 0:
        set_cpu_time_alarm(credit_s)
        began = time.thread_time()
        matcher.consume_tokens(list(tokens))
        masked = MaskReply(matcher.compute_bitmask(), get_matcher_error(matcher))
        # Each mask earns `average_s`, and pays for the time that it took.
        credit_s = min(credit_s + average_s - (time.thread_time() - began), burst_s)
        frames.send(masked)
        command, _ = frames.receive()
        tokens = command.tokens


def main(descriptor: int) -> None:
    connection = socket.socket(fileno=descriptor)
    frames = FrameSocket(connection, msgspec.msgpack.Decoder(Vocabulary), FRAME_LIMITS)
    table = build_token_table(frames.receive()[0])
    frames.send(None)  # Tells the parent that the server is ready.
    memory.release()
    serve_forks(connection, partial(_serve_request, table))


if __name__ == "__main__":
    main(int(sys.argv[1]))
