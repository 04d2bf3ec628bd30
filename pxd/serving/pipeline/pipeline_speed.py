"""Measures at a pipeline's head the speeds that its clients get.

Nothing is extrapolated: each metric comes with the load under which it was measured. So it includes
links, speculation, and stages that share a machine's cores. It reads no clock.
"""

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median_low
from typing import NamedTuple

BLOCK_STEPS = 16
"""A sample of the time per token is the mean over this many steps."""
SAMPLES = 3
"""A metric is the median of this many latest samples, so that one pause does not count."""
MIN_PROMPT = 32
"""The min uncached tokens of a prompt that measures the time to first token (TTFT)."""
MAX_CACHED = 0.25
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
        self._decodes: dict[int, deque[TokenTime]] = {}
        self._prompts: dict[int, deque[TokenTime]] = {}
        """By the bit length of the number of uncached tokens: one bucket per power of two."""

    def decoded(self, requests: int, tokens: int, seconds: float, context: int) -> None:
        """Record a decode step that returned `tokens`, `seconds` after the previous step.

        `requests` is how many were running, none in prefill. `context` is their mean length.
        """
        totals = self._partial_samples[requests]
        totals.steps += 1
        totals.seconds += seconds
        totals.tokens += tokens
        if totals.steps >= BLOCK_STEPS and totals.tokens:
            # The tokens are those of all requests together, and a sample is about one of them.
            sample = TokenTime(requests * totals.seconds / totals.tokens, context)
            self._decodes.setdefault(requests, deque(maxlen=SAMPLES)).append(sample)
            del self._partial_samples[requests]

    def first_token(self, prompt: int, cached: int, seconds: float) -> None:
        """Note the TTFT of a request that was alone."""
        num_uncached = prompt - cached
        if num_uncached >= MIN_PROMPT and cached <= MAX_CACHED * prompt:
            samples = self._prompts.setdefault(num_uncached.bit_length(), deque(maxlen=SAMPLES))
            samples.append(TokenTime(seconds / num_uncached, num_uncached))

    def decode(self, requests: int) -> TokenTime:
        """Return the decode speed with this many concurrent requests; zeros if not measured."""
        return _median(self._decodes.get(requests, ()))

    @property
    def max_requests(self) -> int:
        """The most requests at once that `decode` knows."""
        return max(self._decodes, default=0)

    @property
    def prefill(self) -> TokenTime:
        """The prefill speed of the longest prompts so far; zeros if not measured."""
        return _median(self._prompts[max(self._prompts)] if self._prompts else ())


def _median(samples: Iterable[TokenTime]) -> TokenTime:
    return median_low(list(samples) or [TokenTime()])
