"""Measures at a pipeline's head the speeds that its clients get.

Nothing is extrapolated: each metric comes with the load under which it was measured. So it includes
links, speculation, and stages that share a machine's cores. It reads no clock.
"""

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import fmean, median_low
from typing import NamedTuple

import msgspec

from pxd.bounds import Count, Measure

STEPS_PER_SAMPLE = 16
"""A sample of the time per token is the mean over this many steps."""
NUM_SAMPLES = 3
"""A metric is the median of this many latest samples, so that one pause does not count."""
THROUGHPUT_WINDOW_STEPS = 256
"""Throughput is measured over this many latest steps."""
MIN_PROMPT_TOKENS = 32
"""The min uncached tokens of a prompt that measures the time to first token (TTFT)."""
MAX_CACHED_FRACTION = 0.25
"""The max cached share of such a prompt."""


class PipelineSpeeds(msgspec.Struct, frozen=True):
    """The speeds of a whole pipeline, as its head measures them. 0 means not measured yet."""

    token_s: Measure = 0.0
    """Seconds per token for a single request, at a context of about `token_context` tokens."""
    token_context: Count = 0
    concurrent_token_s: Measure = 0.0
    """Seconds per token for each of `concurrent_requests` that decode at once."""
    concurrent_requests: Count = 0
    ttft_s: Measure = 0.0
    """Seconds to the first token of a single request with a prompt of `ttft_tokens`."""
    ttft_tokens: Count = 0
    tokens_per_s: Measure = 0.0
    """The throughput of all requests together, while the pipeline works."""
    tokens_per_step: Measure = 0.0
    """The tokens that a decode step of a single request yields."""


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
        self.recent_steps: deque[tuple[float, int]] = deque(maxlen=THROUGHPUT_WINDOW_STEPS)
        """The seconds and the output tokens of each of the latest steps."""
        self.output_counts: deque[int] = deque(maxlen=THROUGHPUT_WINDOW_STEPS)
        """The tokens that each request got from each of the latest decode steps."""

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

    def summarize(self) -> PipelineSpeeds:
        """Return the speeds alone, with the most requests so far, and for the longest prompts."""
        seconds = sum(seconds for seconds, _ in self.recent_steps)
        tokens = sum(tokens for _, tokens in self.recent_steps)
        alone = _median(self._decode_samples.get(1, ()))
        concurrency = max(self._decode_samples.keys() - {1}, default=0)
        prefill = _median(self._prefill_samples.get(max(self._prefill_samples, default=0), ()))
        return PipelineSpeeds(
            token_s=alone.seconds,
            token_context=alone.tokens,
            concurrent_requests=concurrency,
            concurrent_token_s=_median(self._decode_samples.get(concurrency, ())).seconds,
            ttft_s=prefill.seconds * prefill.tokens,
            ttft_tokens=prefill.tokens,
            tokens_per_s=tokens / seconds if seconds else 0.0,
            tokens_per_step=fmean(self.output_counts or [0]),
        )


def _median(samples: Iterable[TokenTime]) -> TokenTime:
    return median_low(list(samples) or [TokenTime()])
