"""Estimates a placement: time to first token, time per token, peak tokens/s, bottleneck.

Placements are compared by `Problem.balanced`, in which `lm_head` counts for less than in the peak.

With M micro-batches in flight, one round of a pipeline takes as long as the slowest stage needs for
all of them, or as one of them needs for a round trip, whichever is longer.

A placement is given as the nodes in `order`, whose stages end at the cuts `ends`.
"""

from collections.abc import Sequence
from functools import cache

import msgspec
import numpy as np

from pxd.planning.auto.problem import Floats, Problem, Tables
from pxd.planning.result import PipelineEstimate, StageEstimate


class Cut(msgspec.Struct, frozen=True):
    """A pipeline: stages on the nodes of `order` that end at the cuts `ends`, and its score.

    `value` is its share of a plan's objective, in tokens/s with `requests` at once, of which every
    step holds `batch`; `token_s` the time per token of one request alone. `machines` are those
    of its nodes that have several devices.
    """

    order: tuple[int, ...]
    ends: tuple[int, ...]
    value: float
    token_s: float
    requests: int
    batch: int
    machines: frozenset[str] = frozenset()


@cache
def loads(stages: int, max_requests: int) -> tuple[tuple[int, int, int], ...]:
    """(requests, micro-batches, requests in each) that a pipeline is tried with, most first.

    Batches are powers of two; `max_requests` bounds the requests.
    """
    found, batch = [], 1
    while batch * stages <= max_requests:
        found.append((batch * stages, stages, batch))
        batch *= 2
    fewer = min(stages - 1, max_requests)
    while fewer >= 1:
        found.append((fewer, fewer, 1))
        fewer //= 2
    return tuple(sorted(found, reverse=True))


def score(problem: Problem, order: Sequence[int], ends: Sequence[int]) -> Cut:
    hops = sum(problem.hops(order))
    token_s = float(stage_seconds(problem, problem.decode(1), order, ends).sum()) + hops
    best = 0.0, 0, 1
    for requests, waves, batch in loads(len(order), _max_requests(problem, order, ends)):
        seconds = stage_seconds(problem, problem.balanced(batch), order, ends)
        speed = requests / _round(seconds, waves, hops)
        if speed > best[0]:
            best = speed, requests, batch
    # Tokens/s count for less by the square of how far the latency bound is broken.
    value = best[0] * min(1.0, problem.workload.token_limit_s / token_s) ** 2
    return Cut(tuple(order), tuple(ends), value, token_s, *best[1:], problem.machines(order))


def _round(seconds: Floats, waves: int, hops: float) -> float:
    """How long a round of `waves` micro-batches takes, each with `seconds` on each stage."""
    return max(waves * float(seconds.max()), float(seconds.sum()) + hops)


def _max_requests(problem: Problem, order: Sequence[int], ends: Sequence[int]) -> int:
    """The number of requests of the workload's length that fit the KV cache at once; at least
    one."""
    rows = [problem.kinds[node] for node in order]
    return int(problem.max_requests[rows, [0, *ends[:-1]], ends].min())


def stage_seconds(
    problem: Problem, tables: Tables, order: Sequence[int], ends: Sequence[int]
) -> Floats:
    """Seconds of a step on each stage, float64 (stages,), from tables such as `Problem.decode`
    makes."""
    sums, beside = tables
    rows = [problem.kinds[node] for node in order]
    seconds: Floats = sums[rows, ends] - sums[rows, [0, *ends[:-1]]] + beside[rows]
    return seconds


def estimate(problem: Problem, cut: Cut) -> PipelineEstimate:
    order, ends = cut.order, cut.ends
    decode, several = (
        stage_seconds(problem, problem.decode(batch), order, ends) for batch in (1, cut.batch)
    )
    hops = problem.hops(order)
    chunk = stage_seconds(problem, problem.prefill, order, ends)
    carried = problem.hops(order, problem.chunk)
    # Chunks follow each other through the pipeline; the last prompt token is a decode step.
    prompt = chunk.sum() + sum(carried[:-1]) + (problem.chunks - 1) * chunk.max()
    return PipelineEstimate(
        ttft_s=float(prompt) + cut.token_s,
        token_s=cut.token_s,
        tokens_per_s=cut.requests / _round(several, cut.requests // cut.batch, sum(hops)),
        requests=cut.requests,
        bottleneck=int(np.argmax(several)),
        stages=tuple(
            StageEstimate(float(one), float(each) * problem.chunks, hop)
            for one, each, hop in zip(decode, chunk, hops, strict=True)
        ),
    )
