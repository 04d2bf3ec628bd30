"""The loads of a bare `pxd bench`: one stream, several streams, and a long prompt.

Their sizes follow the server's speed, so that they take about a minute together. There are only a
few sizes, so that machines of one class can be compared.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from pxd.bench.load import LoadPattern, LoadRun, run_load
from pxd.bench.metrics import LoadResult, summarize
from pxd.bench.prompts import random_requests
from pxd.bench.timed_request import RequestTiming
from pxd.bench.warm_up import WarmServer


@dataclass(frozen=True)
class LoadSize:
    prompt_tokens: int
    output_tokens: int
    streams: int


SIZES = (
    LoadSize(512, 128, 8),
    LoadSize(256, 64, 8),
    LoadSize(128, 32, 8),
    LoadSize(64, 16, 8),
    LoadSize(64, 16, 4),
    LoadSize(64, 8, 2),
)
LONG_PROMPTS = (30_000, 16_000, 8000, 4000, 2000, 1000, 500, 250)
LONG_OUTPUT_TOKENS = 16
DURATION_S = 15.0
"""How long each load sends requests. Sizes are chosen so that no request should take longer."""
PROMPT_TOO_LONG_STATUSES = (400, 413, 422)
"""The HTTP statuses with which servers refuse a prompt beyond their context."""


def estimate_prefill_s(sample: RequestTiming, tokens: int) -> float:
    """Estimate the time for a prompt of `tokens` from a request that ran alone."""
    ttft = sample.ttft_s or sample.ended_at - sample.sent_at
    # If the server counts no tokens, assume the smallest size, which is about the warm-up's.
    return ttft * tokens / (sample.prompt_tokens or SIZES[-1].prompt_tokens)


def choose_load_size(sample: RequestTiming) -> LoadSize:
    """Return the largest size at which one request for each stream fits into `DURATION_S`."""
    for size in SIZES:
        # On a CPU, a step for all streams takes a few times as long as a step for one.
        decode_s = size.output_tokens * (sample.tpot_s or 0.0) * size.streams**0.5
        if size.streams * estimate_prefill_s(sample, size.prompt_tokens) + decode_s <= DURATION_S:
            return size
    return SIZES[-1]


def choose_long_prompt_lengths(sample: RequestTiming) -> list[int]:
    """Return the prompt lengths whose prefill takes at most `DURATION_S`, longest first."""
    # Attention makes long prompts slower than `sample` suggests.
    return [
        length for length in LONG_PROMPTS if 1.5 * estimate_prefill_s(sample, length) <= DURATION_S
    ]


def run_standard_loads(
    warm: WarmServer, timeout_s: float, on_progress: Callable[[LoadRun], None]
) -> Iterator[LoadResult]:
    """Yield each load's result when it is complete, and none after an interrupted one."""

    def run(size: LoadSize, requests: int | None = None) -> LoadRun:
        pattern = LoadPattern(
            streams=size.streams, duration_s=DURATION_S, requests=requests, timeout_s=timeout_s
        )
        prompts = random_requests(warm.sizer, size.prompt_tokens, size.output_tokens)
        return run_load(warm.server, prompts, pattern, on_progress)

    size = choose_load_size(warm.sample)
    sample = warm.sample
    for streams in (1, size.streams):
        load_run = run(LoadSize(size.prompt_tokens, size.output_tokens, streams))
        result = summarize(load_run, prompt_tokens=size.prompt_tokens)
        yield result
        if load_run.interrupted or not result.completed:
            return
        if streams == 1:
            # Predict the long prompt's time from this load's last request instead of the warm-up.
            completed = [timing for timing in load_run.timings if timing.state == "completed"]
            sample = completed[-1]
    # Measure only the longest prompt that the server accepts.
    for tokens in choose_long_prompt_lengths(sample):
        if tokens <= size.prompt_tokens:
            return  # The loads above have covered this length.
        load_run = run(LoadSize(tokens, LONG_OUTPUT_TOKENS, 1), requests=1)
        if load_run.interrupted or load_run.timings[0].status not in PROMPT_TOO_LONG_STATUSES:
            yield summarize(load_run, prompt_tokens=tokens)
            return
