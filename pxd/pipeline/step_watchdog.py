"""Decides when a step counts as stalled or hung.

A fixed timeout cannot tell a hang from a long prefill on a slow CPU, so a step's limit follows from
the recent steps of its size.
"""

TIMEOUT_FACTOR = 20.0
MIN_TIMEOUT_S = 30.0
MAX_TIMEOUT_S = 300.0
DECAY = 0.99
"""Every later step of a size multiplies the longest time known for that size by this."""


class StepWatchdog:
    """Learns how long steps take. Sizes are buckets of token counts: 1, 2-3, 4-7 and so on.

    The limit is `factor` times the expected duration, between `min_s` and `max_s` seconds, because
    contexts grow and machines may be busy with other things.
    """

    def __init__(
        self,
        min_s: float = MIN_TIMEOUT_S,
        max_s: float = MAX_TIMEOUT_S,
        factor: float = TIMEOUT_FACTOR,
    ) -> None:
        self._min_s = min_s
        self.max_s = max_s
        self._factor = factor
        self._durations: dict[int, float] = {}  # the longest recent seconds, by bucket

    def record(self, num_tokens: int, seconds: float) -> None:
        """Note that a step of `num_tokens` tokens took `seconds`."""
        if num_tokens > 0:
            bucket = num_tokens.bit_length()
            self._durations[bucket] = max(seconds, self._durations.get(bucket, 0.0) * DECAY)

    def timeout_s(self, num_tokens: int) -> float:
        """Return the seconds that a step may take; `max_s` for the first, which may compile."""
        expected = self._estimate_duration(max(1, num_tokens).bit_length())
        if expected is None:
            return self.max_s
        return min(max(self._factor * expected, self._min_s), self.max_s)

    def _estimate_duration(self, bucket: int) -> float | None:
        """Estimate a step's max seconds, assuming time grows at most linearly; None if unknown."""
        smaller = [known for known in self._durations if known <= bucket]
        if smaller:
            nearest = max(smaller)
            # Each bucket has twice the tokens of the one before.
            return self._durations[nearest] * float(1 << (bucket - nearest))
        # Only larger steps are known, if any. The smallest of them is an upper bound.
        return self._durations[min(self._durations)] if self._durations else None
