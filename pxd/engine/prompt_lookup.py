"""Proposes draft tokens by looking up the end of a request's tokens among all its earlier ones.

Prompt lookup (Saxena 2023): if the last few tokens occurred before, what followed them then is
likely to follow again. The longer the match, the likelier that is, so long matches get long drafts,
as in SuffixDecoding (https://arxiv.org/abs/2411.04975).
"""

import sys
from collections.abc import Sequence

from pxd.engine.speculation_policy import AcceptanceRate

MIN_MATCH, MAX_MATCH = 2, 32
"""In tokens. Longer matches count as `MAX_MATCH`."""

INITIAL_RATES = (0.3, 0.35, 0.55, 0.8, 0.9, 0.96)
"""The acceptance rates after matches of 1, 2, 4, 8, 16 and 32 tokens, until they are measured."""

MIN_COPY, MAX_SKIP = 8, 64
"""An edit interrupts a copy, which then goes on nearby. So when a match of `MIN_COPY` tokens ends,
the next `MAX_SKIP` tokens there are searched first, and a single token is a match."""

MAX_CATCH_UP = 256
"""Of more new tokens than this, only the last is looked up: each may cost a search."""


class PromptLookup:
    """The `Proposer` of one request.

    It compares each new token with what it would have proposed, so it learns its acceptance rates
    without a step of the model.
    """

    def __init__(self) -> None:
        # A character for each token. `str.rfind` scans 30,000 in microseconds, without an index.
        self._text = ""
        self._length = self._next = 0  # of the match, and the index after it
        self._copy_end = 0
        self._rates = [AcceptanceRate(rate) for rate in INITIAL_RATES]

    def propose(self, tokens: Sequence[int], max_tokens: int) -> list[int]:
        """Text that has begun to repeat itself is expected to go on repeating."""
        new = [chr(token % sys.maxunicode) for token in tokens[len(self._text) :]]
        if not self._text or len(new) > MAX_CATCH_UP:
            self._text, self._copy_end = self._text + "".join(new), 0
            self._search()
        else:
            for token in new:
                self._append(token)
        start, period = self._next, len(tokens) - self._next
        return [tokens[start + i % period] for i in range(max_tokens)] if self._length else []

    def acceptance_rates(self, count: int) -> list[float]:
        return [self._rate(self._length + index).value for index in range(count)]

    def _rate(self, length: int) -> AcceptanceRate:
        return self._rates[min(length, MAX_MATCH).bit_length() - 1]

    def _append(self, token: str) -> None:
        self._text += token
        is_right = self._length > 0 and self._text[self._next] == token
        if self._length:
            self._rate(self._length).add(is_right)
        if is_right and self._length >= MIN_COPY:
            self._length, self._next = self._length + 1, self._next + 1
            return
        if self._length >= MIN_COPY:
            self._copy_end = self._next
        self._search()

    def _search(self) -> None:
        """Find the longest match: the one after the last copy, or else the latest."""
        text, end = self._text, len(self._text) - 1
        self._length = 0
        for length in range(MIN_MATCH, min(MAX_MATCH, end) + 1):
            # A longer match cannot end after a shorter one, so this is one pass over the text.
            if (start := text.rfind(text[-length:], 0, end)) < 0:
                break
            self._length = length
            self._next = end = start + length
        if self._copy_end:
            length, end = max(self._length, 1), min(self._copy_end + MAX_SKIP, len(text) - 1)
            if (start := text.find(text[-length:], max(self._copy_end - length, 0), end)) >= 0:
                self._length, self._next = length, start + length
