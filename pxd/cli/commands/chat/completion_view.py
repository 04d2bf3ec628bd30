"""Shows a streamed completion on a terminal: Markdown rendered, reasoning dimmed and folded."""

import signal
import sys
import termios
import time
import tty
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.segment import Segment, SegmentLines
from rich.spinner import Spinner
from rich.text import Text

from pxd.api_types.status import Progress
from pxd.cli.commands.chat.terminal_markdown import THEME, ChatMarkdown, split_blocks
from pxd.cli.progress import spinner_text
from pxd.views.formats import format_duration, sanitize_multiline
from pxd.views.tables import BLUE, GREY

REDRAW_INTERVAL_S = 0.1
REASONING_CHARS = 400
RENDER_TIMEOUT_S = 2.0
"""CPU time limit for rendering one block. Some of Pygments' lexers take exponential time."""


def _sanitize_line(line: list[Segment]) -> list[Segment]:
    """Replace the control characters that Markdown has decoded, such as a link's %1B."""
    return [Segment(sanitize_multiline(segment.text), segment.style) for segment in line]


def _strip_padding(line: list[Segment]) -> list[Segment]:
    """Remove a line's trailing spaces, which users would otherwise copy."""
    while line and not line[-1].text.strip():
        line = line[:-1]
    return [*line[:-1], Segment(line[-1].text.rstrip(), line[-1].style)] if line else []


class _RenderTimeout(BaseException):
    """Rendering timed out. This is not an `Exception`, so that libraries do not catch it."""


@contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    """Raise `_RenderTimeout` after `seconds` of CPU time, even within `re`. Main thread only."""

    def interrupt(*_: object) -> None:
        raise _RenderTimeout

    signal.signal(signal.SIGVTALRM, interrupt)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


@contextmanager
def without_echo() -> Iterator[None]:
    """Keep typed keys from garbling the live area. The next prompt still gets them."""
    saved = termios.tcgetattr(sys.stdin)
    silent = list(saved)
    silent[tty.LFLAG] &= ~termios.ECHO
    try:
        termios.tcsetattr(sys.stdin, termios.TCSANOW, silent)
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSANOW, saved)


class CompletionView:
    """A context manager that draws a completion while it streams in.

    Only the live area at the end is redrawn. Finished blocks, and lines that scroll off the screen,
    are printed once and for all, so that they stay in the terminal's scrollback.
    """

    def __init__(self) -> None:
        self._console = Console(highlight=False, theme=THEME)
        self._spinner = Spinner("dots", style=BLUE)
        self._wait_reason: str | Progress = ""
        self._reasoning = ""
        self._text = ""
        """The completion, without the finished blocks that are already printed."""
        self._reasoning_started_at: float | None = None
        self._drawn_at = 0.0
        self._num_printed_lines = 0
        """How many of the rendered lines of `_text` are printed permanently."""
        self._is_first_block = True
        self._is_plain = False
        """Whether Markdown has taken too long, so that the rest is shown as it is."""
        self._live_lines: list[list[Segment]] = []
        """Rendered in advance, since `_time_limit` cannot interrupt Rich's refresh thread."""
        self._live = Live(
            console=self._console,
            get_renderable=self._render_live_area,
            refresh_per_second=1 / REDRAW_INTERVAL_S,
            transient=True,
        )

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._fold_reasoning()
        self._print_finished_blocks(self._text)
        rest = self._render_lines(self._text)[self._num_printed_lines :]
        self._text = ""
        self._live.stop()
        self._print(rest)

    def wait(self, reason: str | Progress) -> None:
        """Show why the completion waits, until more of it arrives or `reason` is empty."""
        self._wait_reason = reason
        if reason and self._text:
            self._redraw()

    def add_reasoning(self, reasoning: str) -> None:
        self._wait_reason = ""
        if self._reasoning_started_at is None:
            self._reasoning_started_at = time.monotonic()
        self._reasoning = (self._reasoning + reasoning)[-REASONING_CHARS:]

    def add(self, piece: str) -> None:
        self._fold_reasoning()
        self._wait_reason = ""
        self._text += piece
        if time.monotonic() - self._drawn_at >= REDRAW_INTERVAL_S:
            self._redraw()

    def _redraw(self) -> None:
        # A partial line cannot end a block yet: "#" looks like a heading, but may become "#1".
        complete_lines, _, _ = self._text.rpartition("\n")
        self._print_finished_blocks(complete_lines)
        lines = self._render_lines(self._text)
        # Keep as many lines live as fit on the screen: they may still change, as in a table.
        num_overflowing = len(lines) - self._max_live_lines
        if num_overflowing > self._num_printed_lines:
            # Shrink the live area first: printing redraws it, and would show these lines twice.
            self._live_lines = lines[num_overflowing:]
            self._print(lines[self._num_printed_lines : num_overflowing])
            self._num_printed_lines = num_overflowing
        self._live_lines = lines[self._num_printed_lines :]
        self._drawn_at = time.monotonic()

    def _print_finished_blocks(self, text: str) -> None:
        """Print all but the last block of `text`, a prefix of `_text`, and drop them from it."""
        for block in split_blocks(text)[:-1]:
            lines = self._render_lines(block)
            self._text = self._text[len(block) + 1 :]
            self._live_lines = []
            self._print(lines[self._num_printed_lines :])
            self._num_printed_lines = 0
            self._is_first_block = False

    @property
    def _max_live_lines(self) -> int:
        return max(1, self._console.height - 2)

    def _render_lines(self, text: str) -> list[list[Segment]]:
        """Render a block, with exactly one blank line between it and the previous block."""
        lines = [_strip_padding(_sanitize_line(line)) for line in self._render(text)]
        nonblank_rows = [row for row, line in enumerate(lines) if line]
        if not nonblank_rows:
            return []
        lines = lines[nonblank_rows[0] : nonblank_rows[-1] + 1]
        if not self._is_first_block:
            lines.insert(0, [])
        return lines

    def _render(self, text: str) -> list[list[Segment]]:
        if not self._is_plain:
            try:
                with _time_limit(RENDER_TIMEOUT_S):
                    return self._console.render_lines(ChatMarkdown(text))
            except _RenderTimeout:
                # Plain text wraps differently, so print this block again from its start.
                self._is_plain = True
                self._num_printed_lines = 0
        return self._console.render_lines(Text(text))

    def _print(self, lines: list[list[Segment]]) -> None:
        if lines:
            self._console.print(SegmentLines(lines, new_lines=True), end="")

    def _fold_reasoning(self) -> None:
        """Replace the reasoning on the screen with a line that says how long it took."""
        if self._reasoning_started_at is not None:
            text = f"reasoned for {format_duration(time.monotonic() - self._reasoning_started_at)}"
            self._reasoning_started_at = None
            self._reasoning = ""
            self._console.print(text, style=f"{GREY} italic")

    def _render_live_area(self) -> RenderableType:
        activity = "thinking" if self._reasoning else ""
        text = spinner_text(self._wait_reason or activity, self._console.width)
        if self._text:
            # One line, for which `_max_live_lines` leaves room.
            text.truncate(self._console.width - 2, overflow="ellipsis")
        self._spinner.text = text
        if self._text:
            end = SegmentLines(self._live_lines, new_lines=True)
            return Group(end, self._spinner) if self._wait_reason else end
        recent_reasoning = Text(" ".join(self._reasoning.split()), f"{GREY} italic")
        return Group(self._spinner, recent_reasoning) if self._reasoning else self._spinner
