"""Renders Markdown in other processes, which `markdown_worker.py` runs with limits.

A model's text can make the renderer run very long, so it must not run in the daemon. A fork server
imports the renderer once and forks workers on demand. A worker that exceeds its limits dies, which
shows here as a closed socket.
"""

import html
import logging
import threading
import time
from typing import Literal

import msgspec

from pxd.framing import Limits
from pxd.machine.process.fork_server import ForkServer
from pxd.machine.process.worker_socket import FrameSocket

log = logging.getLogger(__name__)

FRAME_LIMITS = Limits(header_bytes=4 << 20, body_bytes=0)
IDLE_TIMEOUT_S = 30.0

Style = Literal["colors", "no colors", "guide"]


class Rendered(msgspec.Struct, frozen=True):
    """The HTML of a text that may still grow.

    Attributes:
        done: The HTML of the blocks that more text would not change.
        rest: The HTML of the others.
        length: How much of the text `done` covers, in UTF-16 code units, as browsers count.
    """

    done: str
    rest: str
    length: int


def render_verbatim(text: str) -> str:
    return f'<p class="plain">{html.escape(text)}</p>'


class MarkdownRenderer:
    """A thread-safe pool of Markdown workers, which start on demand and end when idle."""

    def __init__(self) -> None:
        self._server: ForkServer | None = None
        self._pool_lock = threading.Lock()
        """Held to take or start a worker, and to shut the pool down; never while rendering."""
        self._idle_workers: list[FrameSocket[Rendered]] = []
        self._last_used_at = 0.0

    def render(self, text: str) -> Rendered:
        """Render a completion in a worker, and block until it is done.

        A text that exceeds the worker's limits is rendered without colors, or else as plain text.
        """
        styles: tuple[Style, ...] = ("colors", "no colors")
        for style in styles:
            try:
                return self._render_in_worker(text, style)
            except (EOFError, OSError) as error:
                log.debug("a text was not rendered: %s", type(error).__name__)
        return Rendered("", render_verbatim(text), 0)

    def render_guide(self, text: str) -> str:
        """Render a guide in a worker, and block until then. Raises `EOFError` and `OSError`."""
        return self._render_in_worker(text, "guide").done

    def _render_in_worker(self, text: str, style: Style) -> Rendered:
        worker = self._take_worker()
        try:
            worker.send((text, style))
            rendered, _ = worker.receive()
        except BaseException:
            worker.close()
            raise
        # An append is atomic, and needs no lock.
        self._idle_workers.append(worker)
        return rendered

    def _take_worker(self) -> FrameSocket[Rendered]:
        with self._pool_lock:
            self._last_used_at = time.monotonic()
            if self._idle_workers:
                return self._idle_workers.pop()
            if self._server is None:
                threading.Thread(target=self._shut_down_when_idle, daemon=True).start()
            if self._server is None or self._server.has_exited:
                self._server = ForkServer("pxd.web.markdown_worker")
            return FrameSocket(self._server.fork(), msgspec.msgpack.Decoder(Rendered), FRAME_LIMITS)

    def _shut_down_when_idle(self) -> None:
        """Wait until the pool has been unused for `IDLE_TIMEOUT_S`, then drop the server and its
        workers."""
        while True:
            with self._pool_lock:
                remaining_s = self._last_used_at + IDLE_TIMEOUT_S - time.monotonic()
                if remaining_s <= 0:
                    self._server = None
                    idle = self._idle_workers
                    self._idle_workers = []
                    break
            time.sleep(remaining_s)
        for worker in idle:
            worker.close()
