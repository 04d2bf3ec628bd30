"""Smooths timings with a median over a sliding window."""

from collections import deque
from statistics import median_low


class RunningMedian:
    """The median of the latest `window` samples, so that an occasional pause does not count.

    It skips the first `num_warmup` samples and then needs at least `min_samples` more.
    Until then, `value` is 0.
    """

    __slots__ = ("_min_samples", "_samples", "_to_skip")

    def __init__(self, *, num_warmup: int, min_samples: int, window: int) -> None:
        self._to_skip = num_warmup
        self._min_samples = min_samples
        self._samples: deque[float] = deque(maxlen=window)

    def add(self, sample: float) -> None:
        if self._to_skip:
            self._to_skip -= 1
        else:
            self._samples.append(sample)

    @property
    def value(self) -> float:
        return median_low(self._samples) if len(self._samples) >= self._min_samples else 0.0


def make_decode_median() -> RunningMedian:
    # More tokens than a typical output has, since decoding slows down as the context grows.
    return RunningMedian(num_warmup=4, min_samples=16, window=128)


def make_prefill_median() -> RunningMedian:
    return RunningMedian(num_warmup=1, min_samples=2, window=16)
