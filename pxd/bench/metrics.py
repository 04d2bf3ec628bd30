"""Computes throughput and latencies from a load's timings, as `vllm bench serve` defines them."""

import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from pxd.bench.load import LoadRun
from pxd.bench.timed_request import RequestTiming
from pxd.views.formats import format_latency, pluralize

MAX_ERRORS = 5
TOLERANCE = 0.02
"""A deviation in prompt length, or a share of cached tokens, gets a note above this fraction."""


class LatencyStats(msgspec.Struct, frozen=True, kw_only=True):
    """The distribution of a latency, in milliseconds.

    p90 is None below 10 samples and p99 below 100: less than one sample would lie beyond them.
    Percentiles are interpolated linearly, as in NumPy.
    """

    samples: int
    mean: float
    median: float
    p90: float | None
    p99: float | None
    max: float


class LoadResult(msgspec.Struct, frozen=True, kw_only=True):
    """The metrics of one load; see the README for their definitions.

    Failed requests count for `duration_s`, and for nothing else. Those that Ctrl-C left
    `unfinished` count with what had arrived. Counts that the server did not give are None.
    `errors` counts the failures by their message.
    `notes` say what qualifies the metrics.
    """

    streams: int | None
    rate: float | None
    completed: int
    failed: int
    unfinished: int
    interrupted: bool
    duration_s: float
    mean_prompt_tokens: float | None
    mean_output_tokens: float | None
    prompt_tokens: int | None
    cached_tokens: int | None
    output_tokens: int
    requests_per_s: float
    prompt_tokens_per_s: float | None
    output_tokens_per_s: float
    ttft_ms: LatencyStats | None
    itl_ms: LatencyStats | None
    tpot_ms: LatencyStats | None
    e2e_ms: LatencyStats | None
    errors: dict[str, int]
    notes: list[str]


def latency_stats(seconds: Iterable[float | None]) -> LatencyStats | None:
    """Summarize samples in seconds, skipping None. Return None if there is no sample."""
    ms = sorted(1e3 * sample for sample in seconds if sample is not None)
    if not ms:
        return None
    # Index i has percentile i + 1.
    percentiles = statistics.quantiles(ms, n=100, method="inclusive") if len(ms) >= 10 else None
    return LatencyStats(
        samples=len(ms),
        mean=statistics.fmean(ms),
        median=statistics.median(ms),
        p90=percentiles[89] if percentiles else None,
        p99=percentiles[98] if percentiles and len(ms) >= 100 else None,
        max=ms[-1],
    )


def summarize(
    run: LoadRun, *, prompt_tokens: int | None = None, prefix_tokens: int = 0
) -> LoadResult:
    """Compute the metrics of a run.

    Args:
        prompt_tokens: The intended length of every prompt. A note says if the real ones differ.
        prefix_tokens: How many of those tokens were meant to hit the prefix cache.
    """
    # A request that was sent has an end time by now, even if it failed or was cancelled.
    sent = [timing for timing in run.timings if timing.ended_at]
    completed = [timing for timing in sent if timing.state == "completed"]
    counted = [timing for timing in sent if timing.state != "failed"]
    duration = 0.0
    if sent:
        duration = max(timing.ended_at for timing in sent) - min(timing.sent_at for timing in sent)
    per_s = 1 / duration if duration else 0.0
    total_prompt = _sum_if_known([timing.prompt_tokens for timing in completed])
    total_output = sum(timing.output_tokens for timing in counted)
    gaps = (gap for timing in counted for gap in timing.iter_token_gaps())
    errors = [timing.error for timing in sent if timing.error is not None]
    return LoadResult(
        streams=run.pattern.streams,
        rate=run.pattern.rate,
        completed=len(completed),
        failed=len(errors),
        unfinished=len(counted) - len(completed),
        interrupted=run.interrupted,
        duration_s=duration,
        mean_prompt_tokens=None if total_prompt is None else total_prompt / len(completed),
        mean_output_tokens=_mean([timing.output_tokens for timing in completed]),
        prompt_tokens=total_prompt,
        cached_tokens=_sum_if_known([timing.cached_tokens for timing in completed]),
        output_tokens=total_output,
        requests_per_s=len(completed) * per_s,
        prompt_tokens_per_s=None if total_prompt is None else total_prompt * per_s,
        output_tokens_per_s=total_output * per_s,
        ttft_ms=latency_stats(timing.ttft_s for timing in counted),
        itl_ms=latency_stats(gaps),
        tpot_ms=latency_stats(timing.tpot_s for timing in completed),
        e2e_ms=latency_stats(timing.ended_at - timing.sent_at for timing in completed),
        errors=dict(Counter(map(str, errors)).most_common(MAX_ERRORS)),
        notes=[
            *_describe_load_caveats(run, sent),
            *_describe_token_caveats(completed, prompt_tokens, prefix_tokens),
        ],
    )


def _sum_if_known(counts: Sequence[int | None]) -> int | None:
    """Return the sum, or None if there is no count or one is unknown."""
    if not counts or None in counts:
        return None
    return sum(filter(None, counts))


def _mean(counts: Sequence[int]) -> float | None:
    return statistics.fmean(counts) if counts else None


def _describe_load_caveats(run: LoadRun, sent: Sequence[RequestTiming]) -> Iterator[str]:
    num_running = sum(timing.state == "running" for timing in sent)
    if num_running and any(timing.chunk_times for timing in sent):
        yield (
            f"Interrupted. {pluralize(num_running, 'unfinished request')} "
            f"counted one token for each "
            "chunk and no prompt, so throughput is a lower bound."
        )
    elif run.interrupted:
        yield "Interrupted."
    if run.pattern.streams and 0 < len(sent) < run.pattern.streams:
        yield f"There were fewer requests than streams: at most {len(sent)} ran at once."
    ttfts = [timing.ttft_s for timing in sent if timing.ttft_s]
    # Detect a growing queue: from the first third of the requests to the last, the median TTFT has
    # more than doubled, with a margin of one mean interval between arrivals.
    third = len(ttfts) // 3
    if run.pattern.rate and third >= 3:
        first = statistics.median(ttfts[:third])
        last = statistics.median(ttfts[-third:])
        if last > 2 * first + 1 / run.pattern.rate:
            yield (
                f"TTFT grew from {format_latency(first)} to {format_latency(last)}: "
                f"the server cannot "
                "keep up with this rate, and a longer run would be worse."
            )


def _describe_token_caveats(
    completed: Sequence[RequestTiming], expected_tokens: int | None, prefix_tokens: int
) -> Iterator[str]:
    if any(timing.completion_tokens is None for timing in completed):
        yield (
            "The server reports no token counts. Each chunk counts as one token, and the length "
            "of prompts is not known."
        )
        return
    prompts = [timing.prompt_tokens or 0 for timing in completed]
    if expected_tokens and any(
        abs(tokens - expected_tokens) > TOLERANCE * expected_tokens for tokens in prompts
    ):
        low = min(prompts)
        high = max(prompts)
        lengths = f"{low:,}" if low == high else f"{low:,} to {high:,}"
        yield f"Prompts had {lengths} tokens instead of {expected_tokens:,}."
    cached = sum(timing.cached_tokens or 0 for timing in completed)
    if cached > TOLERANCE * sum(prompts) > 0:
        yield f"{cached / sum(prompts):.0%} of the prompts' tokens came from the prefix cache."
    elif prefix_tokens and completed and not cached:
        yield "The server reported no prefix cache hits."
    num_early = sum(
        timing.ignore_eos and timing.output_tokens < timing.max_tokens for timing in completed
    )
    if num_early:
        yield (
            f"{num_early} of {pluralize(len(completed), 'response')} "
            f"ended early: the server does not "
            "support ignore_eos, or the context was full."
        )
    if num_silent := sum(timing.ttft_s is None for timing in completed):
        yield f"{pluralize(num_silent, 'response')} had no text, and so no TTFT."
