"""Extracts the text of attached PDFs, each in a new process that runs `pdf_worker.py`.

The process is sandboxed, and its time and memory are limited, so a hostile file fails only its own
request. The file is never written to disk.
"""

import logging
import sys
from weakref import WeakValueDictionary

import msgspec
import trio

from pxd.framing import Limits, WireError, encode, read_frame
from pxd.machine.process.child_process import ChildProcess, worker_environment

log = logging.getLogger(__name__)

MAX_PDF_BYTES = 32 << 20
MAX_TEXT_BYTES = 512 << 10
"""The limit for the text of any attachment: about 130,000 tokens."""
MAX_MEMORY_BYTES = 512 << 20
CPU_LIMIT_S = 30
POLL_S = 0.05
MAX_WORKERS = 3
FRAME_LIMITS = Limits(header_bytes=MAX_PDF_BYTES + 1024, body_bytes=0)
TOO_COMPLEX = "The PDF takes too much time or memory to read.\nAttach only the pages that you need."


class PdfError(Exception):
    """A PDF cannot be read. The message is for the person who attached it."""


class PdfText(msgspec.Struct, frozen=True):
    text: str
    num_pages: int
    num_pages_without_text: int


class PdfExtractor:
    """Runs up to `MAX_WORKERS` workers at once. No caller can occupy all of them."""

    def __init__(self) -> None:
        self._workers = trio.Semaphore(MAX_WORKERS)
        self._shares: WeakValueDictionary[str, trio.Semaphore] = WeakValueDictionary()

    async def extract(self, pdf: bytes, caller: str) -> PdfText:
        """Return the text of `pdf`. Cancelling kills the worker. Raises `PdfError`, `OSError`."""
        if len(pdf) > MAX_PDF_BYTES:
            raise PdfError(f"The PDF is larger than {MAX_PDF_BYTES >> 20} MiB.")
        share = self._shares.setdefault(caller, trio.Semaphore(MAX_WORKERS - 1))
        async with share, self._workers:
            command = [sys.executable, "-P", "-m", "pxd.web.pdf_worker"]
            child = await ChildProcess.start(command, "PDF reader", worker_environment())
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(child.read_output)
                    nursery.start_soon(_enforce_memory_limit, child)
                    reply = await _ask_worker(child, pdf)
                    nursery.cancel_scope.cancel()
            finally:
                with trio.CancelScope(shield=True):
                    await child.reap()
        if isinstance(reply, str):
            raise PdfError(reply)
        return reply


async def _ask_worker(child: ChildProcess, pdf: bytes) -> PdfText | str:
    """Return the text, or the message of a `PdfError`."""
    decoder: msgspec.msgpack.Decoder[PdfText | str] = msgspec.msgpack.Decoder(PdfText | str)
    try:
        await child.stream.send_all(encode((pdf, CPU_LIMIT_S), 0, FRAME_LIMITS))
        reply, _ = await read_frame(child.read_exactly, decoder, FRAME_LIMITS)
    except (EOFError, OSError, trio.BrokenResourceError, WireError):
        await child.wait()
        log.info("a PDF reader gave no result: %s", child.exit_reason)
        return TOO_COMPLEX if child.exit_signal else "The PDF reader failed to run."
    return reply


async def _enforce_memory_limit(child: ChildProcess) -> None:
    # This polls because macOS does not enforce resource limits on memory.
    while child.resident_bytes <= MAX_MEMORY_BYTES:
        await trio.sleep(POLL_S)
    child.kill()
