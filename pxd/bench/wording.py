"""Puts a load's metrics into words and table cells."""

from collections.abc import Iterator

from pxd.bench.metrics import LatencyStats, LoadResult
from pxd.views.formats import format_duration, format_latency, format_rate, pluralize

HEADERS = ("", "mean", "median", "p90", "p99", "max", "samples")
MISSING = "-"
LEGEND = (
    "TTFT is the time to first token, ITL the inter-token latency, TPOT a request's time per "
    f"output token after the first. A {MISSING} means too few samples: p90 needs 10, p99 needs 100."
)


def format_pattern(streams: int | None, per_s: float | None) -> str:
    return f"{per_s:g} requests/s" if per_s else pluralize(streams or 1, "stream")


def format_title(result: LoadResult) -> str:
    """Say what was measured, with the mean lengths that really occurred."""
    parts = [format_pattern(result.streams, result.rate)]
    if result.mean_prompt_tokens is not None:
        parts.append(f"prompts of {result.mean_prompt_tokens:,.0f} tokens")
    if result.mean_output_tokens is not None:
        parts.append(f"responses of {result.mean_output_tokens:,.0f} tokens")
    return ", ".join(parts)


def format_summary(result: LoadResult) -> Iterator[str]:
    """Yield lines on the throughput of all requests together, and on the speed of each."""
    if not (result.completed or result.output_tokens):
        return
    parts = [f"{format_rate(result.output_tokens_per_s)} output tokens/s"]
    if result.prompt_tokens_per_s is not None:
        parts.append(f"{format_rate(result.prompt_tokens_per_s)} prompt tokens/s")
    yield f"total: {', '.join(parts)}, {format_rate(result.requests_per_s)} requests/s"
    if result.tpot_ms and result.tpot_ms.median:
        yield (
            f"per request: {format_rate(1e3 / result.tpot_ms.median)} "
            f"tokens/s after its first token"
        )
    yield (
        f"{pluralize(result.completed, 'request')} completed in "
        f"{format_duration(result.duration_s)}"
    )


def format_latency_rows(result: LoadResult) -> list[tuple[str, ...]]:
    """Return the table rows below `HEADERS`, for the latencies that have samples."""
    latencies = {
        "TTFT": result.ttft_ms,
        "ITL": result.itl_ms,
        "TPOT": result.tpot_ms,
        "end to end": result.e2e_ms,
    }
    return [(name, *_format_cells(stats)) for name, stats in latencies.items() if stats]


def _format_cells(stats: LatencyStats) -> Iterator[str]:
    for ms in (stats.mean, stats.median, stats.p90, stats.p99, stats.max):
        yield MISSING if ms is None else format_latency(ms / 1e3)
    yield f"{stats.samples:,}"


def format_failures(result: LoadResult) -> str:
    sent = result.completed + result.failed + result.unfinished
    return f"{result.failed} of {pluralize(sent, 'request')} failed"
