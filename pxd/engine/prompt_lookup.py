"""Proposes draft tokens by n-gram lookup in a request's earlier tokens.

Prompt lookup (Saxena 2023): if the last few tokens occurred before, what followed them then is
likely to follow again. The model verifies all draft tokens in one step, so they change only the
speed. They pay off where a step takes long however few tokens it has.
"""

from collections.abc import Sequence

from pxd.wire import MAX_DRAFT_TOKENS

MAX_NGRAM, MIN_NGRAM = 4, 2
"""The longest match is preferred."""

LOOKBACK = 8192
"""The max prompt tokens that are indexed: a long prompt must not hold up the head."""

PAUSE = 4
"""Steps without draft tokens after a single one was rejected."""

RATE_WINDOW = 4
"""The acceptance rate is a moving average over so many steps."""


class PromptLookup:
    """The `Proposer` of one request. It proposes more tokens while they are accepted."""

    __slots__ = ("_known", "_pause", "_seen", "_skipped", "_width", "acceptance_rate")

    def __init__(self) -> None:
        self._known: list[int] = []
        self._skipped = 0
        # The index after the last occurrence of each n-gram.
        self._seen: dict[tuple[int, ...], int] = {}
        self.acceptance_rate = 1.0
        self._width = 4
        self._pause = 0

    def propose(self, tokens: Sequence[int], max_tokens: int) -> list[int]:
        """Text that has begun to repeat itself is expected to go on repeating."""
        if self._pause:
            return []
        self._index(tokens)
        known = self._known
        for length in range(min(MAX_NGRAM, len(known)), MIN_NGRAM - 1, -1):
            start = self._seen.get(tuple(known[-length:]))
            if start is not None:
                period = len(known) - start
                return [known[start + i % period] for i in range(min(max_tokens, self._width))]
        return []

    def update(self, num_proposed: int, num_accepted: int) -> None:
        if not num_proposed:
            self._pause = max(0, self._pause - 1)
            return
        self.acceptance_rate += (num_accepted / num_proposed - self.acceptance_rate) / RATE_WINDOW
        if num_accepted == num_proposed:
            self._width = min(MAX_DRAFT_TOKENS, 2 * self._width)
        elif num_accepted == 0:
            if self._width == 1:
                # Even a rejected token costs some compute.
                self._pause = PAUSE
            self._width = max(1, self._width // 2)

    def _index(self, tokens: Sequence[int]) -> None:
        known = self._known
        if not known:
            self._skipped = max(0, len(tokens) - LOOKBACK)
        for token in tokens[self._skipped + len(known) :]:
            # Index an n-gram only when another token follows, so that none matches itself.
            for length in range(MIN_NGRAM, min(MAX_NGRAM, len(known)) + 1):
                self._seen[tuple(known[-length:])] = len(known)
            known.append(token)
