"""Splits a model into stages for a given node order.

Dynamic programming over (stage, cut), for many orders of equally many nodes at once. For each
number of requests it minimizes the slowest stage, and among such cuts the total latency. If a round
trip takes longer than the slowest stage needs for all micro-batches, that stage may become slower
to shorten the round trip.

A cut is a layer boundary at which the model may be split. An order is a tuple of indices into
`Problem.node_ids`, and `ends` are the cut indices at which their stages end. A pipeline's score is
its tokens/s, reduced if one request's time per token exceeds the latency bound (`token_limit_s`).
"""

from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import islice
from typing import NamedTuple

import msgspec
import numpy as np

from pxd.planning.auto.estimate import Batching, ScoredPipeline, batching_options, score_pipeline
from pxd.planning.auto.node_orders import Order
from pxd.planning.auto.problem import Problem, StepTimes
from pxd.planning.model import Placement
from pxd.planning.speed import Floats

LoadedRanges = Mapping[str, AbstractSet[tuple[int, int]]]
"""The ranges of layers that nodes have loaded."""

_TOLERANCE = 1 + 1e-9
"""A factor that keeps rounding errors from deciding comparisons."""
_BISECTION_STEPS = 5
"""The steps of the bisection in `_candidate_ends`."""
_RELAXATIONS = (1.1, 1.25, 1.5, 2.0, 4.0)
"""Factors by which the slowest stage may exceed its minimum, to lower the latency of a pipeline
that breaks the latency bound."""
_NUM_REFINED = 2
"""How many of the best orders are refined."""
_NUM_REFINED_THOROUGH = 4
"""How many are refined in a thorough search if the best pipeline breaks the latency bound."""
_MAX_ELEMENTS = 1 << 20
"""The maximum elements of one array in a chunk of orders, which bounds memory."""


class _RoughEstimate(NamedTuple):
    """The best score that an order is expected to reach, and the batching that gives it."""

    score: float
    batching: Batching


def as_placement(problem: Problem, pipeline: ScoredPipeline) -> Placement:
    """Convert a pipeline's indices to node ids and layer ranges."""
    layers = problem.cuts
    starts = (0, *pipeline.ends[:-1])
    return tuple(
        (problem.node_ids[node], layers[start], layers[end])
        for node, start, end in zip(pipeline.order, starts, pipeline.ends, strict=True)
    )


def score_placement(problem: Problem, placement: Placement) -> ScoredPipeline:
    """The reverse of `as_placement`. Every node must be usable."""
    order = tuple(problem.node_index[node] for node, _, _ in placement)
    ends = tuple(problem.cut_index[end] for _, _, end in placement)
    return score_pipeline(problem, order, ends)


def claim_equivalent_nodes(
    problem: Problem, pipeline: ScoredPipeline, unclaimed: list[int], loaded_ranges: LoadedRanges
) -> ScoredPipeline:
    """Return the same pipeline on interchangeable nodes, and remove those from `unclaimed`.

    Each stage prefers the node that has most of its layers loaded already, then the lowest index.
    A node with distant layers has a negative overlap, which saves it for another stage.
    """
    order = []
    for node, (_, start, end) in zip(pipeline.order, as_placement(problem, pipeline), strict=True):
        overlaps = {}
        for other in unclaimed:
            if problem.equivalence_label[other] == problem.equivalence_label[node]:
                ranges = loaded_ranges.get(problem.node_ids[other], ())
                common = (min(end, high) - max(start, low) for low, high in ranges)
                overlaps[other] = max(common, default=0)
        chosen = min(overlaps, key=lambda other: (-overlaps[other], other))
        order.append(chosen)
        unclaimed.remove(chosen)
    return msgspec.structs.replace(pipeline, order=tuple(order))


def find_best_pipelines(
    problem: Problem, choices: Sequence[Sequence[Order]], *, thorough: bool = False
) -> list[ScoredPipeline | None]:
    """Return the best pipeline for each list of orders in `choices`, or None where none fits.

    Among equals the first wins. All orders must be equally long. With `thorough`, more is tried for
    pipelines that break the latency bound, at several times the cost.
    """
    orders = [order for choice in choices for order in choice]
    # Every stage ends at a different cut, so a pipeline has at most `last_cut_index` stages.
    if not orders or len(orders[0]) > problem.last_cut_index:
        return [None] * len(choices)
    rough_estimates = _estimate_in_chunks(problem, orders, _RELAXATIONS if thorough else ())
    pipelines = []
    for choice in choices:
        pairs = zip(choice, islice(rough_estimates, len(choice)), strict=True)
        estimates = {order: estimate for order, estimate in pairs if estimate is not None}
        pipelines.append(_refine_best_orders(problem, estimates, thorough=thorough))
    return pipelines


def _estimate_in_chunks(
    problem: Problem, orders: Sequence[Order], relaxations: Sequence[float]
) -> Iterator[_RoughEstimate | None]:
    """Yield each order's estimate at its best batching, or None if the model does not fit."""
    chunk_size = max(1, _MAX_ELEMENTS // len(problem.cuts) ** 2)
    for offset in range(0, len(orders), chunk_size):
        chunk = orders[offset : offset + chunk_size]
        estimates: list[_RoughEstimate | None] = [None] * len(chunk)
        for batching, scores in _estimate_orders(problem, chunk, relaxations):
            for index, best in enumerate(estimates):
                best_score = best.score if best else 0.0
                if scores[index] > best_score * _TOLERANCE:
                    estimates[index] = _RoughEstimate(float(scores[index]), batching)
        yield from estimates


def _refine_best_orders(
    problem: Problem, estimates: dict[Order, _RoughEstimate], *, thorough: bool
) -> ScoredPipeline | None:
    """Score the orders with the best estimates exactly, and return the best pipeline."""
    best: ScoredPipeline | None = None
    ranked = sorted(estimates, key=lambda order: -estimates[order].score)
    relaxations = _RELAXATIONS if thorough else ()
    max_refined = _NUM_REFINED_THOROUGH if thorough else _NUM_REFINED
    for index, order in enumerate(ranked[:max_refined]):
        # The estimates rank orders well enough, unless the latency bound is broken.
        if index >= _NUM_REFINED and best and best.token_s <= problem.workload.token_limit_s:
            break
        candidates = _candidate_ends(problem, order, estimates[order].batching, relaxations)
        for ends in dict.fromkeys(candidates):  # Bisection often yields duplicates.
            scored = score_pipeline(problem, order, ends)
            if best is None or scored.score > best.score * _TOLERANCE:
                best = scored
    return best


def _estimate_orders(
    problem: Problem, orders: Sequence[Order], relaxations: Sequence[float]
) -> Iterator[tuple[Batching, Floats]]:
    """Yield rough scores, shape (orders,), under lighter and lighter loads until none improves.

    An order that does not fit scores 0.
    """
    hops_s = np.array([sum(problem.hop_seconds(order)) for order in orders])
    is_feasible = np.isfinite(
        _StageTimes(problem, orders, problem.decode_times(1), 1).min_bottleneck_seconds()
    )
    best_scores = np.zeros(len(orders))
    for batching in batching_options(len(orders[0]), problem.workload.max_requests):
        requests, num_batches, batch_size = batching
        stage_times = _StageTimes(problem, orders, problem.balancing_times(batch_size), requests)
        min_bottleneck_s = stage_times.min_bottleneck_seconds()
        single_share = _single_request_share(problem, orders, batch_size)
        scores = np.zeros(len(orders))
        # Start with balanced stages, and allow a slower bottleneck while any order breaks the
        # latency bound. This approximates `score_pipeline`, only to choose what that one scores.
        for factor in (_TOLERANCE, *relaxations):
            bottleneck_s = min_bottleneck_s * factor
            total_s = stage_times.min_total_seconds(bottleneck_s)
            # Orders that do not fit have infinite times, and are masked below.
            with np.errstate(invalid="ignore"):
                speed = requests / np.maximum(num_batches * bottleneck_s, total_s + hops_s)
                latency_ratio = (total_s * single_share + hops_s) / problem.workload.token_limit_s
                penalized = speed / np.maximum(1.0, latency_ratio) ** 2
            scores = np.maximum(scores, np.where(np.isfinite(total_s), penalized, 0.0))
            if not (np.isfinite(total_s) & (latency_ratio > 1)).any():
                break
        yield batching, scores
        is_past_peak = (scores > 0) & (scores <= best_scores)
        if (is_past_peak | ~is_feasible).all():
            break
        best_scores = np.maximum(best_scores, scores)


def _single_request_share(problem: Problem, orders: Sequence[Order], batch: int) -> Floats:
    """The time of a single request's token as a share of a batched step, roughly: (orders,)."""
    single_s = problem.decode_times(1).whole_model_s
    batched_s = problem.balancing_times(batch).whole_model_s
    share = single_s / batched_s
    return np.array(
        [share[[problem.class_index[node] for node in order]].mean() for order in orders]
    )


def _candidate_ends(
    problem: Problem, order: Order, batching: Batching, relaxations: Sequence[float]
) -> Iterator[tuple[int, ...]]:
    """Yield the stage ends that are worth scoring exactly."""
    requests, num_batches, batch_size = batching
    hops_s = sum(problem.hop_seconds(order))
    stage_times = _StageTimes(problem, [order], problem.balancing_times(batch_size), requests)
    min_bottleneck_s = float(stage_times.min_bottleneck_seconds()[0])
    total_s, ends = stage_times.min_latency_split(min_bottleneck_s * _TOLERANCE)
    yield ends
    if num_batches * min_bottleneck_s < total_s + hops_s:
        # The round trip limits throughput. Bisect for the stage time at which both limits meet.
        low = min_bottleneck_s
        high = (total_s + hops_s) / num_batches
        for _ in range(_BISECTION_STEPS):
            middle = (low + high) / 2
            relaxed_total_s, ends = stage_times.min_latency_split(middle)
            yield ends
            if num_batches * middle < relaxed_total_s + hops_s:
                low = middle
            else:
                high = middle
        _, ends = stage_times.min_latency_split(high)
        yield ends
    if total_s + hops_s > problem.workload.token_limit_s:
        for factor in relaxations:
            _, ends = stage_times.min_latency_split(min_bottleneck_s * factor)
            yield ends
        # Finally, the lowest latency for a single request, however uneven the stages are.
        _, ends = _StageTimes(problem, [order], problem.decode_times(1), 1).min_latency_split(
            float("inf")
        )
        yield ends


class _StageTimes:
    """Seconds of every possible stage, per order and stage: (order, from cut, to cut)."""

    def __init__(
        self, problem: Problem, orders: Sequence[Order], tables: StepTimes, requests: int
    ) -> None:
        node_classes = np.array([[problem.class_index[node] for node in order] for order in orders])
        self._num_orders = len(orders)
        self._num_cuts = len(problem.cuts)
        self._seconds: list[Floats] = []
        for index in range(node_classes.shape[1]):
            distinct, inverse = np.unique(node_classes[:, index], return_inverse=True)
            stage_s = np.array([problem.stage_table(tables, node_class) for node_class in distinct])
            if requests > 1:
                lacks_kv = np.array(
                    [problem.max_requests(node_class) < requests for node_class in distinct]
                )
                stage_s[lacks_kv] = np.inf
            # If all orders have the same class of node here, one table is broadcast to all.
            self._seconds.append(stage_s if len(distinct) == 1 else stage_s[inverse])

    def min_bottleneck_seconds(self) -> Floats:
        """Return each order's lowest possible time for its slowest stage, shape (orders,)."""
        return self._minimize(np.maximum)

    def min_total_seconds(self, stage_limit_s: Floats) -> Floats:
        """Return each order's lowest total time with no stage above its limit, shape (orders,)."""
        return self._minimize(np.add, stage_limit_s)

    def _minimize(self, combine: np.ufunc, limit: Floats | None = None) -> Floats:
        """Minimize over all splits, where `combine` combines the times of consecutive stages."""
        best_s_by_cut = np.full((self._num_orders, self._num_cuts), np.inf)
        best_s_by_cut[:, 0] = 0.0
        for stage_s in self._seconds:
            if limit is not None:
                stage_s = np.where(stage_s <= limit[:, None, None], stage_s, np.inf)
            best_s_by_cut = combine(best_s_by_cut[:, :, None], stage_s).min(axis=1)
        return best_s_by_cut[:, -1]

    def min_latency_split(self, limit: float) -> tuple[float, tuple[int, ...]]:
        """Return the minimum total seconds and the stage ends, with no stage above `limit`.

        Only the first order is considered.
        """
        best_s_by_cut = np.full(self._num_cuts, np.inf)
        best_s_by_cut[0] = 0.0
        backpointers = []
        for stage_s in self._seconds:
            total_s = best_s_by_cut[:, None] + np.where(stage_s[0] <= limit, stage_s[0], np.inf)
            backpointers.append(total_s.argmin(axis=0))
            best_s_by_cut = total_s.min(axis=0)
        ends = [self._num_cuts - 1]
        # Each stage starts where the previous one ends. The first starts at cut 0, so skip it.
        for came_from in reversed(backpointers[1:]):
            ends.insert(0, int(came_from[ends[0]]))
        return float(best_s_by_cut[-1]), tuple(ends)
