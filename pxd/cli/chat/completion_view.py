"""Shows a streamed completion on a terminal: Markdown rendered, reasoning dimmed and folded."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar, Self

from markdown_it import MarkdownIt
from pygments.token import Token
from rich.console import Console, Group, JustifyMethod, RenderableType
from rich.live import Live
from rich.markdown import Heading, Markdown, MarkdownElement
from rich.segment import Segment, SegmentLines
from rich.spinner import Spinner
from rich.style import Style
from rich.syntax import ANSISyntaxTheme
from rich.text import Text
from rich.theme import Theme

from pxd.cli.progress import spinner_text
from pxd.views.formats import seconds
from pxd.views.progress import Progress
from pxd.views.tables import AMBER, BLUE, GREEN, GREY

EVERY_S = 0.1
REASONING_CHARS = 400
RENDER_S = 2.0
"""Processor time for one block. Some of Pygments' lexers take exponential time."""

# Inline code has a black background otherwise, which a light terminal turns into bars.
THEME = Theme(
    {"markdown.code": f"bold {BLUE}"}
    | dict.fromkeys(
        [
            f"markdown.{part}"
            for part in ("list", "item.number", "link", "link_url", "table.header", "table.border")
        ],
        BLUE,
    )
)
CODE_THEME = ANSISyntaxTheme(
    {
        Token.Comment: Style.parse(GREY),
        Token.Keyword: Style.parse("bold"),
        Token.Name.Function: Style.parse(BLUE),
        Token.Name.Class: Style.parse(BLUE),
        Token.Literal.String: Style.parse(GREEN),
        Token.Literal.Number: Style.parse(AMBER),
    }
)

_PARSER = MarkdownIt("commonmark", {"html": False}).enable(["strikethrough", "table"])


class _Heading(Heading):
    LEVEL_ALIGN: ClassVar[dict[str, JustifyMethod]] = {}
    """Nothing is centred."""


class _Markdown(Markdown):
    """Unlike in Markdown, a line break stays one, and tags are text: a person should see all that
    the model wrote. Links are spelled out, as nobody should have to trust a model on where one
    leads."""

    elements: ClassVar[dict[str, type[MarkdownElement]]] = {
        **Markdown.elements,
        "heading_open": _Heading,
    }

    def __init__(self, text: str) -> None:
        # Only the annotation in Rich wants a name.
        super().__init__(text, code_theme=CODE_THEME, hyperlinks=False)  # type: ignore[arg-type]
        self.parsed = _PARSER.parse(text)
        for part in (child for token in self.parsed for child in token.children or ()):
            if part.type == "softbreak":
                part.type = "hardbreak"


def blocks(text: str) -> list[str]:
    """Split a Markdown text into paragraphs, lists and so on. Further lines can only change the
    last one."""
    found = [token.map[0] for token in _PARSER.parse(text) if token.map and not token.level]
    lines = text.split("\n")
    ends = [*found[1:], len(lines)]
    # What comes before the first block, such as blank lines, belongs to it.
    starts = [0, *found[1:]]
    return ["\n".join(lines[start:end]) for start, end in zip(starts, ends, strict=True)]


def _trimmed(line: list[Segment]) -> list[Segment]:
    """Without the spaces that fill the line, which people would copy."""
    while line and not line[-1].text.strip():
        line = line[:-1]
    return [*line[:-1], Segment(line[-1].text.rstrip(), line[-1].style)] if line else []


class _TooSlow(BaseException):
    """No `Exception`, which libraries might catch."""


@contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    """Raise `_TooSlow` after so much processor time, even within `re`. For the main thread."""

    def interrupt(*_: object) -> None:
        raise _TooSlow

    signal.signal(signal.SIGVTALRM, interrupt)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


class CompletionView:
    """While it is entered, the end of the completion is redrawn. What leaves the screen stays as it
    is, so that a person can scroll back to it."""

    def __init__(self) -> None:
        self._console = Console(highlight=False, theme=THEME)
        self._spinner = Spinner("dots", style=BLUE)
        self._waits: str | Progress = ""
        self._reasoning = self._text = ""
        self._reasoning_since = self._drawn = 0.0
        self._printed = 0
        """Lines of `_text` that are printed permanently."""
        self._first = True
        self._is_plain = False
        """Whether Markdown has taken too long, so that the rest is shown as it is."""
        self._end: list[list[Segment]] = []
        """The lines that are redrawn. The thread that draws them could not be interrupted."""
        self._live = Live(
            console=self._console,
            get_renderable=self._changing,
            refresh_per_second=1 / EVERY_S,
            transient=True,
        )

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._fold_reasoning()
        self._keep_finished(self._text)
        rest, self._text = self._lines()[self._printed :], ""
        self._live.stop()
        self._print(rest)

    def wait(self, reason: str | Progress) -> None:
        """Show why the completion waits, until more of it arrives or `reason` is empty."""
        self._waits = reason
        if reason and self._text:
            self._redraw()

    def add_reasoning(self, reasoning: str) -> None:
        self._waits = ""
        self._reasoning_since = self._reasoning_since or time.monotonic()
        self._reasoning = (self._reasoning + reasoning)[-REASONING_CHARS:]

    def add(self, piece: str) -> None:
        self._fold_reasoning()
        self._waits = ""
        self._text += piece
        if time.monotonic() - self._drawn >= EVERY_S:
            self._redraw()

    def _redraw(self) -> None:
        self._keep_finished(self._text.rpartition("\n")[0])
        lines = self._lines()
        # The last lines may change, for example while a table grows.
        if (over := len(lines) - self._max_lines) > self._printed:
            self._end = lines[over:]
            self._print(lines[self._printed : over])
            self._printed = over
        self._end = lines[self._printed :]
        self._drawn = time.monotonic()

    def _keep_finished(self, text: str) -> None:
        """Print all blocks of `text`, with which the completion begins, permanently, except the
        last."""
        for block in blocks(text)[:-1]:
            lines, self._text = self._lines(block), self._text[len(block) + 1 :]
            self._end = []
            self._print(lines[self._printed :])
            self._printed, self._first = 0, False

    @property
    def _max_lines(self) -> int:
        return max(1, self._console.height - 2)

    def _lines(self, text: str | None = None) -> list[list[Segment]]:
        lines = [_trimmed(line) for line in self._render(self._text if text is None else text)]
        full = [at for at, line in enumerate(lines) if line]
        lines = lines[full[0] : full[-1] + 1] if full else []
        return lines if self._first or not lines else [[], *lines]

    def _render(self, text: str) -> list[list[Segment]]:
        if not self._is_plain:
            try:
                with _time_limit(RENDER_S):
                    return self._console.render_lines(_Markdown(text))
            except _TooSlow:
                # Plain text has other lines, so this block begins again.
                self._is_plain, self._printed = True, 0
        return self._console.render_lines(Text(text))

    def _print(self, lines: list[list[Segment]]) -> None:
        if lines:
            self._console.print(SegmentLines(lines, new_lines=True), end="")

    def _fold_reasoning(self) -> None:
        if self._reasoning_since:
            text = f"reasoned for {seconds(time.monotonic() - self._reasoning_since)}"
            self._reasoning_since, self._reasoning = 0.0, ""
            self._console.print(text, style=f"{GREY} italic")

    def _changing(self) -> RenderableType:
        text = spinner_text(self._waits or "thinking" * bool(self._reasoning), self._console.width)
        if self._text:
            # One line, for which `_max_lines` leaves room.
            text.truncate(self._console.width - 2, overflow="ellipsis")
        self._spinner.text = text
        if self._text:
            end = SegmentLines(self._end, new_lines=True)
            return Group(end, self._spinner) if self._waits else end
        recent_reasoning = Text(" ".join(self._reasoning.split()), f"{GREY} italic")
        return Group(self._spinner, recent_reasoning) if self._reasoning else self._spinner
