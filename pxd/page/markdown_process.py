"""Renders Markdown in other processes, which `markdown_worker.py` runs with limits."""

import html
import logging
import threading
import time
from typing import Literal

import msgspec

from pxd.process.fork_server import ForkServer
from pxd.process.worker_socket import FrameSocket
from pxd.wire import Limits

log = logging.getLogger("pxd.page")

FRAMES = Limits(header=4 << 20, body=0)
IDLE_S = 30.0

Style = Literal["colours", "no colours", "guide"]


class Rendered(msgspec.Struct, frozen=True):
    """`done` is the HTML of the first `length` characters, as browsers count them, which more text
    would not change; `rest` is that of the last block."""

    done: str
    rest: str
    length: int


class MarkdownRenderer:
    """Starts its processes when they are needed, and ends them after `IDLE_S`. Threads may share
    it."""

    def __init__(self) -> None:
        self._server: ForkServer | None = None
        self._starting = threading.Lock()
        self._idle: list[FrameSocket[Rendered]] = []
        self._used_at = 0.0

    def render(self, text: str) -> Rendered:
        """See `pxd.page.markdown.render`. A text that exceeds the limits is rendered without
        colours, or else shown as it is. Blocks."""
        styles: tuple[Style, ...] = ("colours", "no colours")
        for style in styles:
            try:
                return self._ask(text, style)
            except (EOFError, OSError) as error:
                log.debug("a text was not rendered: %s", type(error).__name__)
        return Rendered("", f'<p class="plain">{html.escape(text)}</p>', 0)

    def render_guide(self, text: str) -> str:
        """See `pxd.page.markdown.render_guide`. Blocks; raises `EOFError` and `OSError`."""
        return self._ask(text, "guide").done

    def _ask(self, text: str, style: Style) -> Rendered:
        worker = self._worker()
        try:
            worker.send((text, style))
            rendered, _ = worker.receive()
        except BaseException:
            worker.close()
            raise
        self._idle.append(worker)
        return rendered

    def _worker(self) -> FrameSocket[Rendered]:
        with self._starting:
            self._used_at = time.monotonic()
            if self._idle:
                return self._idle.pop()
            if self._server is None:
                threading.Thread(target=self._end_when_idle, daemon=True).start()
            if self._server is None or self._server.ended:
                self._server = ForkServer("pxd.page.markdown_worker")
            return FrameSocket(self._server.fork(), msgspec.msgpack.Decoder(Rendered), FRAMES)

    def _end_when_idle(self) -> None:
        while True:
            with self._starting:
                if (left := self._used_at + IDLE_S - time.monotonic()) <= 0:
                    self._server, idle, self._idle = None, self._idle, []
                    break
            time.sleep(left)
        for worker in idle:
            worker.close()
