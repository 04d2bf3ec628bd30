"""Streams one completion to stdout as plain text, with a spinner on stderr during waits."""

__lazy_modules__ = ["pxd.api_types.status", "rich.cells"]

import shutil
import sys
from contextlib import ExitStack, closing

from rich.cells import cell_len

from pxd.api_types.status import Progress
from pxd.cli import progress
from pxd.cli.commands.chat.conversation import Conversation
from pxd.cli.commands.chat.user_message import (
    UserMessage,
)

REASONING_CHARS = 60
"""How much of the most recent reasoning the spinner shows."""
MAX_WORD_CELLS = 30
"""A longer word is not held back, since some languages have no spaces."""


class WordWrapper:
    """Breaks streamed text between words. It holds back the last word until that is complete."""

    def __init__(self, width: int) -> None:
        self._width = width
        self._column = 0
        self._pending = ""
        """An incomplete word, with the spaces before it."""

    def feed(self, piece: str) -> str:
        """Return the text that can be printed now."""
        output = ""
        for character in piece:
            word = self._pending.lstrip()
            if character == "\n":
                output += self.end_line() + character
                continue
            if (character.isspace() and word) or cell_len(word) >= MAX_WORD_CELLS:
                output += self._take_pending()
            self._pending += character
        return output

    def end_line(self) -> str:
        """Return what was held back. The caller begins a new line."""
        text = self._take_pending()
        self._column = 0
        return text

    def _take_pending(self) -> str:
        text = self._pending
        self._pending = ""
        end = self._column + cell_len(text.expandtabs())
        if end > self._width and self._column and text[:1].isspace():
            word = text.lstrip()
            self._column = cell_len(word)
            return f"\n{word}" if word else ""
        self._column = end
        return text


class _PlainPrinter:
    """Alternates between showing a spinner and printing text, so that the two never overlap."""

    def __init__(self) -> None:
        self._last_piece = ""
        self._recent_reasoning = ""
        self._spinner = ExitStack()
        self._wrapper = WordWrapper(shutil.get_terminal_size().columns)
        self._start_spinner()

    def on_reasoning(self, reasoning: str) -> None:
        self._recent_reasoning = (self._recent_reasoning + reasoning)[-REASONING_CHARS:]
        one_line = " ".join(self._recent_reasoning.split())
        self._show_progress(f"thinking: {one_line}")

    def on_wait(self, reason: str | Progress) -> None:
        if str(reason) and not self._is_spinning:
            # On a terminal the notice needs its own line. In a file the reply stays whole.
            if sys.stdout.isatty() and not self._last_piece.endswith("\n"):
                print(self._wrapper.end_line(), flush=True)
            self._start_spinner()
        if self._is_spinning:
            self._show_progress(reason)

    def on_text(self, piece: str) -> None:
        self._last_piece = piece
        self._stop_spinner()
        print(self._wrapper.feed(piece) if sys.stdout.isatty() else piece, end="", flush=True)

    def on_interrupt(self) -> None:
        if not self._last_piece:
            self._last_piece = "^C"  # The terminal has echoed this, so the line is not empty.

    def close(self) -> None:
        """Remove the spinner, and end an unfinished line."""
        self._stop_spinner()
        if self._last_piece and not self._last_piece.endswith("\n"):
            print(self._wrapper.end_line(), flush=True)

    def _start_spinner(self) -> None:
        self._is_spinning = True
        self._show_progress: progress.ProgressCallback = self._spinner.enter_context(
            progress.open_spinner()
        )

    def _stop_spinner(self) -> None:
        self._is_spinning = False
        self._spinner.close()


def stream_to_stdout(conversation: Conversation, question: UserMessage, timeout: float) -> None:
    """Print the completion for `question`. Wait up to `timeout` seconds for the cluster.

    Raises what `Client.chat` raises, and KeyboardInterrupt.
    """
    with closing(_PlainPrinter()) as printer:
        if sys.stderr.isatty():
            conversation.on_reasoning = printer.on_reasoning
        conversation.on_wait = printer.on_wait
        try:
            with closing(conversation.ask_when_ready(question, timeout)) as pieces:
                for piece in pieces:
                    printer.on_text(piece)
        except KeyboardInterrupt:
            printer.on_interrupt()
            raise
