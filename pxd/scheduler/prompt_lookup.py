"""Proposes draft tokens by looking up the end of a request's tokens among all its earlier ones.

Prompt lookup (Saxena 2023): if the last few tokens occurred before, what followed them then is
likely to follow again. The longer the match, the likelier that is, so long matches get long drafts,
as in SuffixDecoding (https://arxiv.org/abs/2411.04975).
"""

import sys
from collections.abc import Sequence

from pxd.scheduler.speculation_policy import AcceptanceRate

MIN_MATCH = 2
MAX_MATCH = 32
"""A match of more tokens than this is treated as one of this length."""

INITIAL_RATES = (0.3, 0.35, 0.55, 0.8, 0.9, 0.96)
"""The acceptance rates after matches of 1, 2, 4, 8, 16 and 32 tokens, until they are measured."""

MIN_QUOTE_LENGTH = 8
"""A match this long suggests that the model is quoting, as it does when it rewrites a file."""
QUOTE_RESUME_WINDOW = 64
"""After an edit, a quote usually resumes close to where it broke off. This many tokens there are
searched first, and a single matching token is enough."""

MAX_CATCH_UP = 256
"""If more tokens than this are new, only the last is looked up: each may cost a search."""


class PromptLookup:
    """The `Proposer` of one request.

    It compares each new token with what it would have proposed, so it learns its acceptance rates
    without a step of the model.
    """

    def __init__(self) -> None:
        # A character for each token. `str.rfind` scans 30,000 in microseconds, without an index.
        self._text = ""
        self._match_length = 0  # 0 if there is no match
        self._match_end = 0  # the index after the match, where the draft tokens begin
        self._quote_end: int | None = None  # where the last quote broke off
        self._rates = [AcceptanceRate(rate) for rate in INITIAL_RATES]

    def propose(self, tokens: Sequence[int], max_tokens: int) -> list[int]:
        """Return the `max_tokens` tokens that followed the best match; none without a match."""
        new_chars = [chr(token % sys.maxunicode) for token in tokens[len(self._text) :]]
        if not self._text or len(new_chars) > MAX_CATCH_UP:
            self._text = self._text + "".join(new_chars)
            self._quote_end = None
            self._find_longest_match()
        else:
            for char in new_chars:
                self._append(char)
        if not self._match_length:
            return []
        # A draft that reaches the end wraps around: repeating text is expected to go on repeating.
        start = self._match_end
        period = len(tokens) - start
        return [tokens[start + i % period] for i in range(max_tokens)]

    def acceptance_rates(self, count: int) -> list[float]:
        return [self._rate_for_match(self._match_length + index).value for index in range(count)]

    def _rate_for_match(self, length: int) -> AcceptanceRate:
        """Return the rate for a match of `length` tokens. There is one for each power of two."""
        floor_log2 = min(length, MAX_MATCH).bit_length() - 1
        return self._rates[floor_log2]

    def _append(self, char: str) -> None:
        """Add one token's character, learn whether it was predicted, and update the match."""
        self._text += char
        was_predicted = self._match_length > 0 and self._text[self._match_end] == char
        if self._match_length:
            self._rate_for_match(self._match_length).add(was_predicted)
        if was_predicted and self._match_length >= MIN_QUOTE_LENGTH:
            # The quote goes on, so no search is needed.
            self._match_length += 1
            self._match_end += 1
            return
        if self._match_length >= MIN_QUOTE_LENGTH:
            self._quote_end = self._match_end
        self._find_longest_match()

    def _find_longest_match(self) -> None:
        """Find the longest match: the one after the last quote, or else the latest."""
        text = self._text
        end = len(self._text) - 1  # so that the last tokens do not match themselves
        self._match_length = 0
        for length in range(MIN_MATCH, min(MAX_MATCH, end) + 1):
            # A longer match cannot end after a shorter one, so this is one pass over the text.
            start = text.rfind(text[-length:], 0, end)
            if start < 0:
                break
            self._match_length = length
            end = start + length
            self._match_end = end
        if self._quote_end is not None:
            # Prefer an equally long match just after the interrupted quote.
            length = max(self._match_length, 1)
            end = min(self._quote_end + QUOTE_RESUME_WINDOW, len(text) - 1)
            start = text.find(text[-length:], max(self._quote_end - length, 0), end)
            if start >= 0:
                self._match_length = length
                self._match_end = start + length
