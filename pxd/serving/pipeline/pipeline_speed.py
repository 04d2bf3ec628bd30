"""Measures at a pipeline's head the speeds that its clients get.

Nothing is extrapolated: each metric comes with the load under which it was measured. So it includes
links, speculation, and stages that share a machine's cores. It reads no clock.
"""

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median_low
from typing import NamedTuple

STEPS_PER_SAMPLE = 16
"""A sample of the time per token is the mean over this many steps."""
NUM_SAMPLES = 3
"""A metric is the median of this many latest samples, so that one pause does not count."""
MIN_PROMPT_TOKENS = 32
"""The min uncached tokens of a prompt that measures the time to first token (TTFT)."""
MAX_CACHED_FRACTION = 0.25
"""The max cached share of such a prompt."""


class TokenTime(NamedTuple):
    """Seconds per token of one request, measured at a context or prompt length of `tokens`."""

    seconds: float = 0.0
    tokens: int = 0


@dataclass(slots=True)
class _PartialSample:
    """Sums up the decode steps of one sample."""

    steps: int = 0
    seconds: float = 0.0
    tokens: int = 0


class PipelineSpeed:
    """Keeps decode speeds by number of concurrent requests, and prefill speeds by prompt length."""

    def __init__(self) -> None:
        # These two are keyed by the number of concurrent requests.
        self._partial_samples: defaultdict[int, _PartialSample] = defaultdict(_PartialSample)
        self._decode_samples: dict[int, deque[TokenTime]] = {}
        self._prefill_samples: dict[int, deque[TokenTime]] = {}
        """By the bit length of the number of uncached tokens: one bucket per power of two."""

    def record_decode_step(
        self, num_requests: int, num_tokens: int, seconds: float, context: int
    ) -> None:
        """Record a decode step that returned `num_tokens`, `seconds` after the previous step.

        `num_requests` is how many were running, none in prefill. `context` is their mean length.
        """
        totals = self._partial_samples[num_requests]
        totals.steps += 1
        totals.seconds += seconds
        totals.tokens += num_tokens
        if totals.steps >= STEPS_PER_SAMPLE and totals.tokens:
            # The tokens are those of all requests together, and a sample is about one of them.
            sample = TokenTime(num_requests * totals.seconds / totals.tokens, context)
            self._decode_samples.setdefault(num_requests, deque(maxlen=NUM_SAMPLES)).append(sample)
            del self._partial_samples[num_requests]

    def record_ttft(self, num_prompt_tokens: int, num_cached_tokens: int, seconds: float) -> None:
        """Note the TTFT of a request that was alone."""
        num_uncached = num_prompt_tokens - num_cached_tokens
        if (
            num_uncached >= MIN_PROMPT_TOKENS
            and num_cached_tokens <= MAX_CACHED_FRACTION * num_prompt_tokens
        ):
            samples = self._prefill_samples.setdefault(
                num_uncached.bit_length(), deque(maxlen=NUM_SAMPLES)
            )
            samples.append(TokenTime(seconds / num_uncached, num_uncached))

    def get_decode_time(self, num_requests: int) -> TokenTime:
        """Return the decode speed with this many concurrent requests; zeros if not measured."""
        return _median(self._decode_samples.get(num_requests, ()))

    @property
    def max_concurrency(self) -> int:
        """The most requests at once that `get_decode_time` knows."""
        return max(self._decode_samples, default=0)

    @property
    def prefill_time(self) -> TokenTime:
        """The prefill speed of the longest prompts so far; zeros if not measured."""
        return _median(
            self._prefill_samples[max(self._prefill_samples)] if self._prefill_samples else ()
        )


def _median(samples: Iterable[TokenTime]) -> TokenTime:
    return median_low(list(samples) or [TokenTime()])
