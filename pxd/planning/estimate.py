"""Estimates a pipeline's time to first token, time per token, peak tokens/s and bottleneck.

With M micro-batches in flight, one round of a pipeline takes as long as the slowest stage needs for
all of them, or as one of them needs for a round trip, whichever is longer.
"""

import math
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

import numpy as np

from pxd.planning.problem import Problem
from pxd.planning.result import PipelineEstimate, StageEstimate
from pxd.planning.speed import Floats
from pxd.planning.workload import TimedPipeline, WorkloadTimer


class Batching(NamedTuple):
    """Concurrent requests, divided into micro-batches of equal size."""

    num_requests: int
    num_micro_batches: int
    batch_size: int


@cache
def batching_options(num_stages: int, max_requests: int) -> tuple[Batching, ...]:
    """Return the loads under which to evaluate a pipeline, the heaviest first."""
    options = []
    # One micro-batch per stage, in sizes that are powers of two.
    batch_size = 1
    while batch_size * num_stages <= max_requests:
        options.append(Batching(batch_size * num_stages, num_stages, batch_size))
        batch_size *= 2
    # Fewer requests than stages, each in a micro-batch of its own.
    num_requests = min(num_stages - 1, max_requests)
    while num_requests >= 1:
        options.append(Batching(num_requests, num_micro_batches=num_requests, batch_size=1))
        num_requests //= 2
    return tuple(sorted(options, reverse=True))


def _estimate_peak(
    problem: Problem, order: Sequence[int], ends: Sequence[int]
) -> tuple[float, int]:
    """Return a pipeline's highest tokens/s, and the concurrent requests that give them."""
    hops_s = sum(problem.hop_seconds(order))
    peaks = []
    for batching in batching_options(len(order), _max_requests(problem, order, ends)):
        seconds = problem.stage_seconds(problem.decode_times(batching.batch_size), order, ends)
        round_s = _round_seconds(seconds, batching.num_micro_batches, hops_s)
        peaks.append((batching.num_requests / round_s, batching.num_requests))
    return max(peaks)


def crowd_tokens_per_s(problem: Problem, pipelines: Sequence[TimedPipeline]) -> float:
    """Return what pipelines write together for many users, whose prompts they also have to read.

    The users send the requests of `RequestMix`, not the actual ones. Each pipeline decodes as many
    at once as gives the most tokens/s, and each prefill occupies its slowest stage or link.
    """
    prompt_times = problem.prefill_times(problem.prompt_tokens, problem.prompt_tokens / 2)
    rates = []
    for _, order, ends in pipelines:
        stages_s = problem.stage_seconds(prompt_times, order, ends)
        prompt_s = max(*stages_s, *problem.hop_seconds(order, problem.prompt_tokens))
        peak_tokens_per_s, _ = _estimate_peak(problem, order, ends)
        rates.append(1 / (1 / peak_tokens_per_s + prompt_s / problem.output_tokens))
    return math.fsum(rates)


def _round_seconds(seconds: Floats, num_batches: int, hops: float) -> float:
    """How long a round of `num_batches` micro-batches takes, each with `seconds` on each stage."""
    return max(num_batches * float(seconds.max()), float(seconds.sum()) + hops)


def _max_requests(problem: Problem, order: Sequence[int], ends: Sequence[int]) -> int:
    """The number of requests of the request mix's length that fit the KV cache at once; at least
    one."""
    if problem.sizes.layout.requests:
        return min(problem.sizes.layout.requests, problem.request_mix.max_requests)
    stages = zip(order, (0, *ends), ends, strict=False)
    return min(
        int(problem.max_requests(problem.class_index[node])[start, end])
        for node, start, end in stages
    )


def estimate_pipeline(
    problem: Problem, timer: WorkloadTimer, pipeline: TimedPipeline
) -> PipelineEstimate:
    """Estimate a pipeline's workload time, latencies and peak throughput."""
    order = pipeline.order
    ends = pipeline.ends
    decode_s = problem.stage_seconds(timer.decode_times, order, ends)
    chunk_s = problem.stage_seconds(timer.chunk_times, order, ends)
    tokens_per_s, num_requests = _estimate_peak(problem, order, ends)
    hops = problem.hop_seconds(order)
    return PipelineEstimate(
        workload_s=timer.workload_seconds(order, ends),
        prompt_tokens=timer.workload.prompt,
        ttft_s=timer.prompt_seconds(order, ends),
        token_s=float(decode_s.sum()) + sum(hops),
        tokens_per_s=tokens_per_s,
        requests=num_requests,
        bottleneck=int(np.argmax(problem.stage_seconds(timer.serial_times, order, ends))),
        stages=tuple(
            StageEstimate(float(token), float(chunk) * timer.num_chunks, hop)
            for token, chunk, hop in zip(decode_s, chunk_s, hops, strict=True)
        ),
    )
