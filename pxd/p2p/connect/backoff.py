"""Exponential backoff for retries."""

import random


class Backoff:
    """Increases the delay between attempts, with jitter, so that nodes do not retry in lockstep."""

    def __init__(self, first: float, maximum: float, rng: random.Random) -> None:
        self._first = first
        self._maximum = maximum
        self._rng = rng
        self._num_failures = 0

    def next_delay(self) -> float:
        """Return the seconds to wait: 50 to 100% of ``min(maximum, first * 2 ** failures)``."""
        # The exponent is capped so that the power cannot overflow.
        delay = min(self._maximum, self._first * 2.0 ** min(self._num_failures, 32))
        self._num_failures += 1
        return delay * self._rng.uniform(0.5, 1.0)

    def reset(self) -> None:
        self._num_failures = 0
