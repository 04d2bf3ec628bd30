"""Finds stop strings in streamed text."""

from bisect import bisect_right
from collections.abc import Sequence

from pxd.chat.output_parser import OutputParser


class StopMatcher:
    """Passes text on up to the first occurrence of a stop string.

    Text that may begin a stop string is held back until that is certain. If several stop strings
    occur, the earliest one counts. Empty stop strings are ignored.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        self._stops = sorted(stop for stop in stops if stop)
        self._max_length = max(map(len, self._stops), default=1)
        self._pending_text = ""
        self._num_passed_chars = 0
        self.num_protected_chars = 0
        """A stop string that ends within this many first characters of the text is ignored."""
        self._match: tuple[int, str] | None = None
        """The earliest (index, stop string) in the pending text, if there is one."""
        self.matched_stop = ""
        """The stop string that ended the text; empty until one does."""

    def add(self, text: str) -> tuple[str, bool]:
        """Return the text that is safe to emit, and whether a stop string has ended the text."""
        if self.matched_stop:
            return "", True
        self._pending_text += text
        self._update_match(len(text))
        partial_start = self._find_partial_match()
        if self._match:
            start, stop = self._match
            if start <= partial_start:
                return self.finish(), True
            # It has to wait, because a partial match that begins earlier may still complete.
            self._match = (start - partial_start, stop)
        safe_text = self._pending_text[:partial_start]
        self._pending_text = self._pending_text[partial_start:]
        self._num_passed_chars += partial_start
        return safe_text, False

    def finish(self) -> str:
        """Return the text that was held back, up to a stop string in it; the text has ended."""
        pending_text = self._pending_text
        self._pending_text = ""
        if not self._match:
            return pending_text
        end, self.matched_stop = self._match
        return pending_text[:end]

    def _update_match(self, num_new_chars: int) -> None:
        """Look for stop strings that end in the new text. Searching all again is quadratic."""
        num_old_chars = max(
            len(self._pending_text) - num_new_chars,
            self.num_protected_chars - self._num_passed_chars,
        )
        for stop in self._stops:
            start = self._pending_text.find(stop, max(0, num_old_chars - len(stop) + 1))
            if start >= 0 and (self._match is None or (start, stop) < self._match):
                self._match = (start, stop)

    def _find_partial_match(self) -> int:
        """Return where the first partial match in the held text begins, or the text's length."""
        length = len(self._pending_text)
        for index in range(max(0, length - self._max_length + 1), length):
            rest = self._pending_text[index:]
            # The longer strings that begin with `rest` come right after it in sorted order.
            following = bisect_right(self._stops, rest)
            if following < len(self._stops) and self._stops[following].startswith(rest):
                return index
        return len(self._pending_text)


class AnswerStopMatcher(StopMatcher):
    """A `StopMatcher` that lets the reasoning, and the white space after it, pass unsearched."""

    def __init__(self, stops: Sequence[str], parser: OutputParser) -> None:
        """`parser` only finds the answer. It reads ahead of the one that gets the text."""
        super().__init__(stops)
        self._parser = parser
        self._is_in_answer = parser.has_reached_content or not any(stops)
        self._undecided: list[str] = []

    def add(self, text: str) -> tuple[str, bool]:
        if self._is_in_answer:
            return super().add(text)
        self._undecided.append(text)
        self._parser.add(text)
        return self._pass_decided()

    def finish(self) -> str:
        text = ""
        if not self._is_in_answer:
            self._parser.finish(cut=True)
            text, _ = self._pass_decided()
        return text + "".join(self._undecided) + super().finish()

    def _pass_decided(self) -> tuple[str, bool]:
        """Pass on what precedes the answer, and begin to search once that is reached."""
        length = self._parser.num_chars_before_content - self._num_passed_chars
        self._is_in_answer = self._parser.has_reached_content
        if not (length or self._is_in_answer):
            return "", False
        text = "".join(self._undecided)
        self._num_passed_chars += length
        if not self._is_in_answer:
            self._undecided = [text[length:]]
            return text[:length], False
        self._undecided = []
        safe_text, stopped = super().add(text[length:])
        return text[:length] + safe_text, stopped
