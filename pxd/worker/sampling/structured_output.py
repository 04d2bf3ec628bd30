"""Masks tokens for structured output. `pxd.worker.sampling.mask_worker` computes the masks.

One server process holds the vocabulary, and forks a worker for each request with a grammar.
That begins when the request is opened, in another thread, so that its prefill hides it.
`GrammarMask.prefetch` sends the worker new tokens without waiting, and `allowed` collects the mask.

Each message to a worker gets one reply, and only the latest mask is valid. A worker's failure must
become a `ConstraintError`, which fails one request; any other exception fails the whole step
(`tests/worker/sampling/test_structured_output.py`).
"""

import weakref
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray

from pxd.chat.grammars import TOO_COMPLEX
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.machine.process import memory
from pxd.machine.process.fork_server import ForkServer
from pxd.machine.process.worker_socket import FrameSocket
from pxd.scheduler.sampling import ConstraintError, GrammarFailed
from pxd.wire import NewRequest
from pxd.worker.sampling.mask_worker import FRAME_LIMITS, MaskReply, MaskRequest

_decoder = msgspec.msgpack.Decoder(MaskReply)
_starter = ThreadPoolExecutor(1, "grammar-starter")


class GrammarMasks:
    """Makes the token masks of requests for the model in `path`.

    The tokenizer is loaded at the first request with a grammar, in another thread, so that steps
    without such requests go on.
    """

    def __init__(self, path: Path, vocab_size: int) -> None:
        self._path = path
        self._vocab_size = vocab_size
        self._server: Future[ForkServer] | None = None

    def open(self, new_request: NewRequest) -> "GrammarMask":
        if self._server is None or _has_died(self._server):
            self._server = _starter.submit(_start_server, self._path)
        return GrammarMask(new_request, self._server, self._vocab_size)


def _start_server(path: Path) -> ForkServer:
    vocabulary = ChatTokenizer.load(path).base_vocabulary
    memory.release()
    return start_mask_server(vocabulary)


def _has_died(server: "Future[ForkServer]") -> bool:
    return server.done() and (server.exception() is not None or server.result().has_exited)


def start_mask_server(vocabulary: Vocabulary) -> ForkServer:
    """Start the server and wait until it is ready. Raises `OSError` and `EOFError`."""
    server = ForkServer("pxd.worker.sampling.mask_worker")
    frames = FrameSocket(server.connection, msgspec.msgpack.Decoder(type(None)), FRAME_LIMITS)
    frames.send(vocabulary)
    frames.receive()
    return server


class GrammarMask:
    """Implements `pxd.scheduler.sampling.Mask` for the request of `new_request`. Its worker
    computes the next mask while the model computes the next logits."""

    def __init__(
        self, new_request: NewRequest, server: "Future[ForkServer]", vocabulary: int
    ) -> None:
        output = new_request.history.output if new_request.history else ()
        opening = MaskRequest(output, new_request.sampling.grammar)
        self._worker = _starter.submit(_start_worker, server, opening)
        weakref.finalize(self, self._worker.add_done_callback, _close_worker)
        self._num_logits = vocabulary
        self._unsent_tokens: list[int] = []
        self._last_reply = MaskReply(b"", "")
        self._num_pending_replies = 1  # replies that have yet to be received
        self._allowed: NDArray[np.bool_] | None = None  # `_last_reply`, if it is up to date

    def allowed(self) -> NDArray[np.bool_]:
        """Return the tokens allowed next, as bool ``(vocab,)``. Raises `ConstraintError`."""
        if self._allowed is None:
            self._allowed = self._receive_mask()
        return self._allowed

    def _receive_mask(self) -> NDArray[np.bool_]:
        # The server loads a third-party tokenizer, which may raise anything.
        if (failure := self._worker.exception()) is not None:
            raise ConstraintError(f"the model's tokenizer cannot be used: {failure}") from failure
        worker = self._worker.result()
        self.prefetch()
        try:
            while self._num_pending_replies:
                self._last_reply, _ = worker.receive()
                self._num_pending_replies -= 1
        except (EOFError, OSError) as error:
            # A worker ends when its masks take too long. Keep the error for later calls.
            self._last_reply = MaskReply(b"", TOO_COMPLEX)
            self._num_pending_replies = 0
            raise GrammarFailed(TOO_COMPLEX) from error
        if self._last_reply.error:
            raise GrammarFailed(self._last_reply.error)
        bits = np.frombuffer(self._last_reply.bits, np.uint8)
        # The model may have logits for more tokens than its tokenizer, or for fewer.
        allowed = np.unpackbits(bits, count=self._num_logits, bitorder="little").view(np.bool_)
        if not allowed.any():
            raise ConstraintError("the model has none of the tokens that may follow")
        return allowed

    def add(self, token: int) -> None:
        self._unsent_tokens.append(token)
        self._allowed = None

    def prefetch(self) -> None:
        # If the worker has not started, or has ended, `allowed` will report it.
        if self._unsent_tokens and self._worker.done() and not self._worker.exception():
            self._num_pending_replies += 1
            with suppress(OSError):
                self._worker.result().send(MaskRequest(self._unsent_tokens))
            self._unsent_tokens = []


def _start_worker(server: "Future[ForkServer]", opening: MaskRequest) -> FrameSocket[MaskReply]:
    worker = FrameSocket(server.result().fork(), _decoder, FRAME_LIMITS)
    with suppress(OSError):  # If it has ended, `allowed` will report it.
        worker.send(opening)
    return worker


def _close_worker(worker: "Future[FrameSocket[MaskReply]]") -> None:
    if not worker.exception():
        worker.result().close()
