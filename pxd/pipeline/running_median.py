"""Smooths timings with a median over a sliding window."""

from bisect import bisect_left, insort
from collections import deque


class RunningMedian:
    """The median of the latest `window` samples, so that an occasional pause does not count.

    It skips the first `num_warmup` samples and then needs at least `min_samples` more.
    Until then, `value` is 0.
    """

    __slots__ = ("_min_samples", "_samples", "_sorted", "_to_skip")

    def __init__(self, *, num_warmup: int, min_samples: int, window: int) -> None:
        self._to_skip = num_warmup
        self._min_samples = min_samples
        self._samples: deque[float] = deque(maxlen=window)
        self._sorted: list[float] = []  # A head reads `value` between two passes.

    def add(self, sample: float) -> None:
        if self._to_skip:
            self._to_skip -= 1
            return
        if len(self._samples) == self._samples.maxlen:
            del self._sorted[bisect_left(self._sorted, self._samples[0])]
        self._samples.append(sample)
        insort(self._sorted, sample)

    @property
    def value(self) -> float:
        count = len(self._sorted)
        return self._sorted[(count - 1) // 2] if count >= self._min_samples else 0.0


def make_decode_median() -> RunningMedian:
    # More tokens than a typical output has, since decoding slows down as the context grows.
    return RunningMedian(num_warmup=4, min_samples=16, window=128)


def make_prefill_median() -> RunningMedian:
    return RunningMedian(num_warmup=1, min_samples=2, window=16)
