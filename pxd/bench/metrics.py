"""Computes throughput and latencies from a load's timings, as `vllm bench serve` defines them."""

import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

import msgspec

from pxd.bench.load import LoadRun
from pxd.bench.timed_request import RequestTiming
from pxd.views.formats import plural, short_time

MAX_ERRORS = 5
SEVERAL_TOKENS = 1.1
"""From so many tokens in a chunk on, the time between chunks is not that between tokens."""
TOLERANCE = 0.02


class LatencyStats(msgspec.Struct, frozen=True, kw_only=True):
    """In milliseconds. p90 is None below 10 samples and p99 below 100: less than one sample would
    lie beyond them. Percentiles are interpolated linearly, as in NumPy."""

    samples: int
    mean: float
    median: float
    p90: float | None
    p99: float | None
    max: float


class LoadResult(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one load; see the README for their definitions.

    Failed requests count for `duration_s`, and for nothing else. Those that Ctrl-C left
    `unfinished` count with what had arrived. Counts that the server did not give are None.
    `errors` counts the failures by their message.
    `notes` say what qualifies the figures.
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
    """None if there is no sample."""
    ms = sorted(1e3 * sample for sample in seconds if sample is not None)
    if not ms:
        return None
    cuts = statistics.quantiles(ms, n=100, method="inclusive") if len(ms) >= 10 else None
    return LatencyStats(
        samples=len(ms),
        mean=statistics.fmean(ms),
        median=statistics.median(ms),
        p90=cuts[89] if cuts else None,
        p99=cuts[98] if cuts and len(ms) >= 100 else None,
        max=ms[-1],
    )


def summarize(
    run: LoadRun, *, prompt_tokens: int | None = None, prefix_tokens: int = 0
) -> LoadResult:
    """All prompts were meant to have `prompt_tokens`, of which `prefix_tokens` are cached."""
    sent = [each for each in run.timings if each.ended]
    completed = [each for each in sent if each.state == "completed"]
    counted = [each for each in sent if each.state != "failed"]
    duration = max(each.ended for each in sent) - min(each.sent for each in sent) if sent else 0.0
    per_s = 1 / duration if duration else 0.0
    prompt = _total([each.prompt_tokens for each in completed])
    output = sum(each.output_tokens for each in counted)
    gaps = (later - first for each in counted for first, later in pairwise(each.chunks))
    errors = [each.error for each in sent if each.error is not None]
    return LoadResult(
        streams=run.pattern.streams,
        rate=run.pattern.rate,
        completed=len(completed),
        failed=len(errors),
        unfinished=len(counted) - len(completed),
        interrupted=run.interrupted,
        duration_s=duration,
        mean_prompt_tokens=None if prompt is None else prompt / len(completed),
        mean_output_tokens=_mean([each.output_tokens for each in completed]),
        prompt_tokens=prompt,
        cached_tokens=_total([each.cached_tokens for each in completed]),
        output_tokens=output,
        requests_per_s=len(completed) * per_s,
        prompt_tokens_per_s=None if prompt is None else prompt * per_s,
        output_tokens_per_s=output * per_s,
        ttft_ms=latency_stats(each.ttft_s for each in counted),
        itl_ms=latency_stats(gaps),
        tpot_ms=latency_stats(each.tpot_s for each in completed),
        e2e_ms=latency_stats(each.ended - each.sent for each in completed),
        errors=dict(Counter(map(str, errors)).most_common(MAX_ERRORS)),
        notes=[*_load_notes(run, sent), *_token_notes(completed, prompt_tokens, prefix_tokens)],
    )


def _total(counts: Sequence[int | None]) -> int | None:
    return None if not counts or None in counts else sum(filter(None, counts))


def _mean(counts: Sequence[int]) -> float | None:
    return statistics.fmean(counts) if counts else None


def _load_notes(run: LoadRun, sent: Sequence[RequestTiming]) -> Iterator[str]:
    unfinished = sum(each.state == "running" for each in sent)
    if unfinished and any(each.chunks for each in sent):
        yield (
            f"Interrupted. {plural(unfinished, 'unfinished request')} counted one token for each "
            "chunk and no prompt, so throughput is a lower bound."
        )
    elif run.interrupted:
        yield "Interrupted."
    if run.pattern.streams and 0 < len(sent) < run.pattern.streams:
        yield f"There were fewer requests than streams: at most {len(sent)} ran at once."
    ttfts = [each.ttft_s for each in sent if each.ttft_s]
    if run.pattern.rate and (third := len(ttfts) // 3) >= 3:
        first, last = statistics.median(ttfts[:third]), statistics.median(ttfts[-third:])
        if last > 2 * first + 1 / run.pattern.rate:
            yield (
                f"TTFT grew from {short_time(first)} to {short_time(last)}: the server cannot "
                "keep up with this rate, and a longer run would be worse."
            )


def _token_notes(
    completed: Sequence[RequestTiming], wanted: int | None, prefix_tokens: int
) -> Iterator[str]:
    if any(each.completion_tokens is None for each in completed):
        yield (
            "The server reports no token counts. Each chunk counts as one token, and the length "
            "of prompts is not known."
        )
        return
    prompts = [each.prompt_tokens or 0 for each in completed]
    if wanted and any(abs(tokens - wanted) > TOLERANCE * wanted for tokens in prompts):
        low, high = min(prompts), max(prompts)
        lengths = f"{low:,}" if low == high else f"{low:,} to {high:,}"
        yield f"Prompts had {lengths} tokens instead of {wanted:,}."
    cached = sum(each.cached_tokens or 0 for each in completed)
    if cached > TOLERANCE * sum(prompts) > 0:
        yield f"{cached / sum(prompts):.0%} of the prompts' tokens came from the prefix cache."
    elif prefix_tokens and completed and not cached:
        yield "The server reported no prefix cache hits."
    if early := sum(each.ignore_eos and each.output_tokens < each.max_tokens for each in completed):
        yield (
            f"{early} of {plural(len(completed), 'response')} ended early: the server does not "
            "support ignore_eos, or the context was full."
        )
    chunks = sum(len(each.chunks) for each in completed)
    # The token that stops an answer has no text.
    tokens = sum(each.output_tokens - (each.finish_reason == "stop") for each in completed)
    if chunks and tokens > SEVERAL_TOKENS * chunks:
        yield (
            f"There were {tokens / chunks:.1f} tokens per chunk. ITL is the time between chunks; "
            "TPOT is the time per token."
        )
    if silent := sum(each.ttft_s is None for each in completed):
        yield f"{plural(silent, 'response')} had no text, and so no TTFT."
