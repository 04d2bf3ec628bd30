"""Smooths timings with a median over a sliding window."""

from collections import deque
from statistics import median_low


class RunningMedian:
    """The median of the latest `window` samples, so that an occasional pause does not count.

    It skips the first `warm_up` samples and then needs at least `needed` more.
    Until then, `value` is 0.
    """

    __slots__ = ("_needed", "_samples", "_to_skip")

    def __init__(self, *, warm_up: int, needed: int, window: int) -> None:
        self._to_skip = warm_up
        self._needed = needed
        self._samples: deque[float] = deque(maxlen=window)

    def add(self, sample: float) -> None:
        if self._to_skip:
            self._to_skip -= 1
        else:
            self._samples.append(sample)

    @property
    def value(self) -> float:
        return median_low(self._samples) if len(self._samples) >= self._needed else 0.0


def _decode_median() -> RunningMedian:
    # More tokens than a typical output has, since decoding slows down as the context grows.
    return RunningMedian(warm_up=4, needed=16, window=128)


def _prefill_median() -> RunningMedian:
    return RunningMedian(warm_up=1, needed=2, window=16)
