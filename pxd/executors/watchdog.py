"""Decides when a worker that is running a step counts as hung."""

FACTOR = 20.0
MIN_S, MAX_S = 30.0, 300.0
FADING = 0.99
"""Every later step of a size multiplies the longest time known for that size by this."""


class StepWatchdog:
    """Learns how long steps take. Sizes are classes of positions: 1, 2-3, 4-7 and so on.

    The limit is `factor` times the expected duration, between `least` and `most` seconds, because
    contexts grow and machines may be busy with other things.
    """

    def __init__(self, least: float = MIN_S, most: float = MAX_S, factor: float = FACTOR) -> None:
        self._least, self._most, self._factor = least, most, factor
        self._took: dict[int, float] = {}

    def took(self, positions: int, seconds: float) -> None:
        if positions > 0:
            size = positions.bit_length()
            self._took[size] = max(seconds, self._took.get(size, 0.0) * FADING)

    def limit(self, positions: int) -> float:
        """Return the seconds that a step may take; `most` for the first, which may compile."""
        expected = self._expected(max(1, positions).bit_length())
        if expected is None:
            return self._most
        return min(max(self._factor * expected, self._least), self._most)

    def _expected(self, size: int) -> float | None:
        """An upper estimate: time grows at most in proportion to the positions."""
        smaller = [known for known in self._took if known <= size]
        if smaller:
            nearest = max(smaller)
            return self._took[nearest] * float(1 << (size - nearest))
        return self._took[min(self._took)] if self._took else None
