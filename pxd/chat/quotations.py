"""Follows the Markdown of a model's text, to tell a marker that it quotes from one that it uses."""

import re

_MIN_FENCE = 3
_PIECE = re.compile(r"`+|~+|[^\W\d]+|.", re.DOTALL)
_LINE_PREFIX = " \t>-*+.0123456789"
"""What may precede a fence: indentation, and the marks of block quotes and lists."""


class QuotationTracker:
    """Knows whether the text so far ends in a code block, a code span or a string.

    Unlike CommonMark, it lets a fence with a language open a block within a block, and lets a fence
    open at the end of a sentence. Models write both.
    """

    def __init__(self) -> None:
        self._fences: list[tuple[str, int]] = []  # the character and length of each open one
        self._span = 0  # the number of backticks that have opened code on this line
        self._span_may_be_fence = False
        self._span_begins_line = False
        self._run = 0  # the number of backticks or tildes at the end, to which more may come
        self._last = ""
        self._is_line_start = True
        self._is_in_string = False

    @property
    def is_in_code(self) -> bool:
        """Whether a marker that comes next is in code."""
        self._end_run(has_language=False)
        return bool(self._fences or self._span)

    @property
    def is_in_sentence_or_code(self) -> bool:
        """Whether a marker that comes next is in code or a string, or stands there as a word."""
        return self.is_in_code or self._is_in_string or self._last in (" ", "'", "(")

    def add(self, text: str) -> None:
        for piece in _PIECE.findall(text):
            if piece[0] != self._last:
                self._end_run(has_language=piece[0].isalpha())
            if piece[0] in "`~":
                self._run += len(piece)
            elif piece == "\n":
                self._end_line()
            elif piece == " " and not self._span_begins_line:
                self._span_may_be_fence = False
            elif piece not in _LINE_PREFIX:
                self._is_line_start = False
                self._is_in_string ^= piece == '"' and self._last != "\\"
            self._last = piece[-1]

    def _end_line(self) -> None:
        if self._span >= _MIN_FENCE and self._span_may_be_fence:
            self._fences.append(("`", self._span))
        self._span = 0
        self._is_line_start = True
        self._is_in_string = False

    def _end_run(self, *, has_language: bool) -> None:
        if not self._run:
            return
        if self._fences:
            character, length = self._fences[-1]
            is_fence = self._is_line_start and self._last == character and self._run >= length
            if is_fence and has_language:
                self._fences.append((character, self._run))
            elif is_fence:
                self._fences.pop()
        elif self._last == "~":
            if self._is_line_start and self._run >= _MIN_FENCE:
                self._fences.append(("~", self._run))
        elif not self._span:
            self._span = self._run
            self._span_may_be_fence = True
            self._span_begins_line = self._is_line_start
        elif self._span == self._run:
            self._span = 0
        self._run = 0
        self._is_line_start = False
