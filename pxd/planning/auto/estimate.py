"""Estimates a placement: time to first token, time per token, peak tokens/s, bottleneck.

Placements are compared by `Problem.balancing_times`, in which `lm_head` counts for less than in the
peak.

With M micro-batches in flight, one round of a pipeline takes as long as the slowest stage needs for
all of them, or as one of them needs for a round trip, whichever is longer.

A placement is given as `order`, its nodes' indices in `Problem.node_ids`, and `ends`, the indices
in `Problem.cuts` of the layer boundaries at which their stages end.
"""

from collections.abc import Sequence
from functools import cache

import msgspec
import numpy as np

from pxd.planning.auto.problem import Problem
from pxd.planning.result import PipelineEstimate, StageEstimate
from pxd.planning.session import SessionTimer
from pxd.planning.speed import Floats


class ScoredPipeline(msgspec.Struct, frozen=True):
    """A pipeline: stages on the nodes of `order` that end at the cuts `ends`, and its score.

    `score` is its share of a plan's objective, in tokens/s with `num_requests` at once, of which
    every step holds `batch_size`; `token_s` the time per token of one request alone.
    `multi_device_machines` are those of its nodes that have several devices.
    """

    order: tuple[int, ...]
    ends: tuple[int, ...]
    score: float
    token_s: float
    num_requests: int
    batch_size: int
    multi_device_machines: frozenset[str] = frozenset()


@cache
def batching_options(stages: int, max_requests: int) -> tuple[tuple[int, int, int], ...]:
    """(requests, micro-batches, requests in each) that a pipeline is tried with, most first.

    Batches are powers of two; `max_requests` bounds the requests.
    """
    candidates = []
    batch = 1
    while batch * stages <= max_requests:
        candidates.append((batch * stages, stages, batch))
        batch *= 2
    # Also try fewer requests than stages, each in a micro-batch of its own.
    fewer = min(stages - 1, max_requests)
    while fewer >= 1:
        candidates.append((fewer, fewer, 1))
        fewer //= 2
    return tuple(sorted(candidates, reverse=True))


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
    value = best_speed * min(1.0, problem.workload.token_limit_s / token_s) ** 2
    return ScoredPipeline(
        tuple(order),
        tuple(ends),
        value,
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
    return min(int(problem.max_requests(problem.class_index[node])[a, b]) for node, a, b in stages)


def estimate_pipeline(
    problem: Problem, timer: SessionTimer, pipeline: ScoredPipeline
) -> PipelineEstimate:
    """Estimate a pipeline's session time, latencies and peak throughput."""
    order = pipeline.order
    ends = pipeline.ends
    tokens = problem.stage_seconds(timer.decode_times, order, ends)
    chunks = problem.stage_seconds(timer.chunk_times, order, ends)
    batches = problem.stage_seconds(problem.decode_times(pipeline.batch_size), order, ends)
    hops = problem.hop_seconds(order)
    return PipelineEstimate(
        session_s=timer.session_seconds(order, ends),
        prompt_tokens=timer.session.prompt,
        ttft_s=timer.prompt_seconds(order, ends),
        token_s=float(tokens.sum()) + sum(hops),
        tokens_per_s=pipeline.num_requests
        / _round_seconds(batches, pipeline.num_requests // pipeline.batch_size, sum(hops)),
        requests=pipeline.num_requests,
        bottleneck=int(np.argmax(problem.stage_seconds(timer.serial_times, order, ends))),
        stages=tuple(
            StageEstimate(float(token), float(chunk) * timer.num_chunks, hop)
            for token, chunk, hop in zip(tokens, chunks, hops, strict=True)
        ),
    )
