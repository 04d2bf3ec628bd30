"""Estimates a pipeline's time to first token, time per token, peak tokens/s and bottleneck.

With M micro-batches in flight, one round of a pipeline takes as long as the slowest stage needs for
all of them, or as one of them needs for a round trip, whichever is longer.
"""

from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

import msgspec
import numpy as np

from pxd.planning.auto.problem import Problem
from pxd.planning.result import PipelineEstimate, StageEstimate
from pxd.planning.session import SessionTimer
from pxd.planning.speed import Floats


class ScoredPipeline(msgspec.Struct, frozen=True):
    """A candidate pipeline and its estimated performance."""

    order: tuple[int, ...]
    """The node of each stage, as an index into `Problem.node_ids`."""
    ends: tuple[int, ...]
    """The layer boundary at which each stage ends, as an index into `Problem.cuts`."""
    score: float
    """Peak tokens/s, reduced if `token_s` exceeds the workload's latency bound."""
    token_s: float
    """The time per token of a single request."""
    num_requests: int
    """The concurrent requests at the peak."""
    batch_size: int
    """The requests per micro-batch at the peak."""
    multi_device_machines: frozenset[str] = frozenset()
    """The machines that it could share with another pipeline."""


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


def score_pipeline(problem: Problem, order: Sequence[int], ends: Sequence[int]) -> ScoredPipeline:
    """Score a pipeline by its tokens/s under the best load that its KV cache holds."""
    hops_s = sum(problem.hop_seconds(order))
    token_s = float(problem.stage_seconds(problem.decode_times(1), order, ends).sum()) + hops_s
    best_speed = 0.0
    best_requests = 0
    best_batch = 1
    for requests, num_batches, batch in batching_options(
        len(order), _max_requests(problem, order, ends)
    ):
        seconds = problem.stage_seconds(problem.balancing_times(batch), order, ends)
        speed = requests / _round_seconds(seconds, num_batches, hops_s)
        if speed > best_speed:
            best_speed = speed
            best_requests = requests
            best_batch = batch
    # Tokens/s count for less by the square of how far the latency bound is broken.
    score = best_speed * min(1.0, problem.workload.token_limit_s / token_s) ** 2
    return ScoredPipeline(
        tuple(order),
        tuple(ends),
        score,
        token_s,
        best_requests,
        best_batch,
        problem.multi_device_machines(order),
    )


def _round_seconds(seconds: Floats, num_batches: int, hops: float) -> float:
    """How long a round of `num_batches` micro-batches takes, each with `seconds` on each stage."""
    return max(num_batches * float(seconds.max()), float(seconds.sum()) + hops)


def _max_requests(problem: Problem, order: Sequence[int], ends: Sequence[int]) -> int:
    """The number of requests of the workload's length that fit the KV cache at once; at least
    one."""
    stages = zip(order, (0, *ends), ends, strict=False)
    return min(
        int(problem.max_requests(problem.class_index[node])[start, end])
        for node, start, end in stages
    )


def estimate_pipeline(
    problem: Problem, timer: SessionTimer, pipeline: ScoredPipeline
) -> PipelineEstimate:
    """Estimate a pipeline's session time, latencies and peak throughput."""
    order = pipeline.order
    ends = pipeline.ends
    decode_s = problem.stage_seconds(timer.decode_times, order, ends)
    chunk_s = problem.stage_seconds(timer.chunk_times, order, ends)
    batched_decode_s = problem.stage_seconds(problem.decode_times(pipeline.batch_size), order, ends)
    hops = problem.hop_seconds(order)
    return PipelineEstimate(
        session_s=timer.session_seconds(order, ends),
        prompt_tokens=timer.session.prompt,
        ttft_s=timer.prompt_seconds(order, ends),
        token_s=float(decode_s.sum()) + sum(hops),
        tokens_per_s=pipeline.num_requests
        / _round_seconds(batched_decode_s, pipeline.num_requests // pipeline.batch_size, sum(hops)),
        requests=pipeline.num_requests,
        bottleneck=int(np.argmax(problem.stage_seconds(timer.serial_times, order, ends))),
        stages=tuple(
            StageEstimate(float(token), float(chunk) * timer.num_chunks, hop)
            for token, chunk, hop in zip(decode_s, chunk_s, hops, strict=True)
        ),
    )
