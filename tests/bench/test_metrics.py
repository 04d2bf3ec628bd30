import random
from typing import Any

import numpy as np
import pytest

from pxd.bench.chat_stream import RequestFailed
from pxd.bench.load import LoadPattern, LoadRun
from pxd.bench.metrics import latency_stats, summarize
from pxd.bench.timed_request import RequestTiming


def timing(sent: float, *chunks: float, **fields: Any) -> RequestTiming:
    usual = {
        "state": "completed",
        "max_tokens": len(chunks),
        "completion_tokens": len(chunks),
        "prompt_tokens": 100,
        "finished_at": chunks[-1],
        "ended_at": chunks[-1],
    }
    usual["chunk_sizes"] = [4] * len(chunks)
    return RequestTiming(sent_at=sent, chunk_times=list(chunks), **usual | fields)


def test_latency_percentiles_match_numpy_and_need_enough_samples() -> None:
    rng = random.Random(1)
    samples = [rng.expovariate(1) for _ in range(100)]
    stats = latency_stats(samples)
    expected = 1e3 * np.percentile(samples, [50, 90, 99, 100])
    assert [stats.median, stats.p90, stats.p99, stats.max] == pytest.approx(expected)
    assert latency_stats(samples[:99]).p99 is None
    assert latency_stats(samples[:10]).p90 is not None
    assert latency_stats(samples[:9]).p90 is None


def test_summarize_counts_only_the_elapsed_time_of_failed_requests() -> None:
    failed = timing(10, 10.1, 20, state="failed", error=RequestFailed("HTTP 502", "oom"))
    run = LoadRun(LoadPattern(streams=2), [timing(10, 11, 12, 15), timing(11, 14, 15), failed])
    result = summarize(run, prompt_tokens=100)
    assert (result.completed, result.failed, result.errors) == (2, 1, {"HTTP 502: oom": 1})
    assert (result.output_tokens_per_s, result.prompt_tokens_per_s) == (0.5, 20)
    assert (result.ttft_ms.mean, result.tpot_ms.mean, result.e2e_ms.mean) == (2000, 1500, 4500)
    assert (result.itl_ms.samples, result.itl_ms.max) == (3, 3000)
    assert result.notes == []


def test_time_per_token_counts_tokens_that_share_a_chunk_or_have_no_text() -> None:
    several = timing(1, 2, 3, 4, completion_tokens=9, finished_at=6, chunk_sizes=[4, 28, 4])
    result = summarize(LoadRun(LoadPattern(), [several]))
    assert (result.output_tokens, result.tpot_ms.mean, result.itl_ms.mean) == (9, 500, 250)
    assert (result.itl_ms.samples, result.itl_ms.max) == (8, 1000)


def test_an_answer_in_one_chunk_has_no_time_per_token() -> None:
    result = summarize(
        LoadRun(LoadPattern(), [timing(1, 2, completion_tokens=9, finished_at=2.001)])
    )
    assert result.tpot_ms is result.itl_ms is None


@pytest.mark.parametrize(
    ("fields", "note"),
    [
        ({"max_tokens": 3}, "1 of 1 response ended early"),
        ({"cached_tokens": 64}, "64% of the prompts' tokens came from the prefix cache"),
        ({"prompt_tokens": 50}, "Prompts had 50 tokens instead of 100"),
        ({"prompt_tokens": None, "completion_tokens": None}, "reports no token counts"),
        ({"state": "running"}, "1 unfinished request"),
    ],
)
def test_summarize_adds_a_note_for_each_caveat(fields: dict[str, Any], note: str) -> None:
    run = LoadRun(LoadPattern(), [timing(1, 2, 3, **fields)])
    [found] = summarize(run, prompt_tokens=100).notes
    assert note in found


@pytest.mark.parametrize(("service_s", "notes"), [(0.9, 0), (2.0, 1)])
def test_summarize_adds_a_note_if_the_queue_grows(service_s: float, notes: int) -> None:
    timings = [timing(at, max(at + service_s, at * service_s)) for at in range(1, 13)]
    assert len(summarize(LoadRun(LoadPattern(rate=1), timings)).notes) == notes
