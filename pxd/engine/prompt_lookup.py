"""Guesses the next tokens of a request from its earlier ones, for speculative decoding.

Prompt lookup (Saxena 2023): if the last few tokens occurred before, what followed them then is
likely to follow again. The model checks all guesses in one pass, so they change only the speed.
They pay off where a pass through the pipeline takes long, however few tokens it has.
"""

from collections.abc import Sequence

from pxd.wire import MAX_DRAFT_TOKENS

LONGEST, SHORTEST = 4, 2
"""The most and the fewest tokens that a match may have. The longest match is preferred."""

LOOKBACK = 8192
"""The most prompt tokens that are indexed: a long prompt must not hold up the head."""

PAUSE = 4
"""Steps without a guess after a single guessed token was wrong."""

MEMORY = 4
"""Over so many steps `PromptLookup.rate` is a mean."""


class PromptLookup:
    """Guesses for one request: more at once while guesses come true, fewer otherwise."""

    __slots__ = ("_known", "_pause", "_seen", "_skipped", "_width", "rate")

    def __init__(self) -> None:
        self._known: list[int] = []
        self._skipped = 0
        # The index after the last occurrence of each run of `SHORTEST` to `LONGEST` tokens.
        self._seen: dict[tuple[int, ...], int] = {}
        self.rate = 1.0
        """The share of its latest guesses that came true."""
        self._width = 4
        self._pause = 0

    def guess(self, tokens: Sequence[int], most: int) -> list[int]:
        """Guess up to `most` tokens after `tokens`, which must begin with those of earlier calls.

        Text that has begun to repeat itself is expected to go on repeating.
        """
        if self._pause:
            return []
        self._follow(tokens)
        known = self._known
        for length in range(min(LONGEST, len(known)), SHORTEST - 1, -1):
            place = self._seen.get(tuple(known[-length:]))
            if place is not None:
                period = len(known) - place
                return [known[place + i % period] for i in range(min(most, self._width))]
        return []

    def learn(self, num_draft_tokens: int, right: int) -> None:
        """Adapt to a finished step: the first `right` of its `num_draft_tokens` tokens were
        drawn."""
        if not num_draft_tokens:
            self._pause = max(0, self._pause - 1)
            return
        self.rate += (right / num_draft_tokens - self.rate) / MEMORY
        if right == num_draft_tokens:
            self._width = min(MAX_DRAFT_TOKENS, 2 * self._width)
        elif right == 0:
            if self._width == 1:
                # Guess again only after a while: even a wrong guess costs some computing.
                self._pause = PAUSE
            self._width = max(1, self._width // 2)

    def _follow(self, tokens: Sequence[int]) -> None:
        known = self._known
        if not known:
            self._skipped = max(0, len(tokens) - LOOKBACK)
        for token in tokens[self._skipped + len(known) :]:
            # Index runs only when another token follows, so that none matches itself.
            for length in range(SHORTEST, min(LONGEST, len(known)) + 1):
                self._seen[tuple(known[-length:])] = len(known)
            known.append(token)
