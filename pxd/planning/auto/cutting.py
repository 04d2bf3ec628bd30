"""Splits a model into stages for a given node order.

Dynamic programming over (stage, cut), for many orders of equally many nodes at once. For each
number of requests it minimizes the slowest stage, and among such cuts the total latency. If a round
trip takes longer than the slowest stage needs for all micro-batches, that stage may become slower
to shorten the round trip.

A cut is a layer boundary at which the model may be split. An order is a tuple of indices into
`Problem.node_ids`, and `ends` are the cut indices at which their stages end. A pipeline's value is
its tokens/s, reduced if one request's time per token exceeds the latency bound (`token_limit_s`).
"""

from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet

import msgspec
import numpy as np

from pxd.planning.auto.estimate import ScoredPipeline, batching_options, score_pipeline
from pxd.planning.auto.node_orders import Order
from pxd.planning.auto.problem import Problem, StepTimes
from pxd.planning.model import Placement
from pxd.planning.speed import Floats

Load = tuple[int, int, int]
"""(concurrent requests, micro-batches, requests per micro-batch)"""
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
"""The maximum elements of one array in a batch of orders, which bounds memory."""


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
    owners = [index for index, choice in enumerate(choices) for _ in choice]
    if not orders or len(orders[0]) > problem.last_cut_index:
        return [None] * len(choices)
    batch_size = max(1, _MAX_ELEMENTS // len(problem.cuts) ** 2)
    relaxations = _RELAXATIONS if thorough else ()
    # For each choice: the best estimated value of each order, and the load that gives it.
    picks: list[dict[Order, tuple[float, Load]]] = [{} for _ in choices]
    for index in range(0, len(orders), batch_size):
        batch_orders = orders[index : index + batch_size]
        for load, values in _estimate_orders(problem, batch_orders, relaxations):
            for order, owner, value in zip(batch_orders, owners[index:], values, strict=False):
                if value > picks[owner].get(order, (0.0, load))[0] * _TOLERANCE:
                    picks[owner][order] = float(value), load
    return [_refine_best_orders(problem, estimated, relaxations) for estimated in picks]


def _refine_best_orders(
    problem: Problem, estimated: dict[Order, tuple[float, Load]], relaxations: Sequence[float]
) -> ScoredPipeline | None:
    """Score the orders with the best estimates exactly, and return the best pipeline."""
    best: ScoredPipeline | None = None
    ranked = sorted(estimated, key=lambda order: -estimated[order][0])
    for index, order in enumerate(ranked[: _NUM_REFINED_THOROUGH if relaxations else _NUM_REFINED]):
        # The estimates rank orders well enough, unless the latency bound is broken.
        if index >= _NUM_REFINED and best and best.token_s <= problem.workload.token_limit_s:
            break
        # Bisection often yields the same cuts.
        for ends in dict.fromkeys(
            _candidate_ends(problem, order, estimated[order][1], relaxations)
        ):
            scored = score_pipeline(problem, order, ends)
            if best is None or scored.score > best.score * _TOLERANCE:
                best = scored
    return best


def _estimate_orders(
    problem: Problem, orders: Sequence[Order], relaxations: Sequence[float]
) -> Iterator[tuple[Load, Floats]]:
    """For decreasing loads, a quick estimate of each order's value, (orders,); 0 if it does not
    fit."""
    hops_s = np.array([sum(problem.hop_seconds(order)) for order in orders])
    possible = np.isfinite(
        _StageTimes(problem, orders, problem.decode_times(1), 1).min_seconds(np.maximum)
    )
    best_value = np.zeros(len(orders))
    for load in batching_options(len(orders[0]), problem.workload.max_requests):
        requests, num_batches, batch_size = load
        steps = _StageTimes(problem, orders, problem.balancing_times(batch_size), requests)
        min_bottleneck_s = steps.min_seconds(np.maximum)
        single_share = _single_request_share(problem, orders, batch_size)
        value = np.zeros(len(orders))
        for factor in (_TOLERANCE, *relaxations):
            bottleneck_s = min_bottleneck_s * factor
            total_s = steps.min_seconds(np.add, bottleneck_s)
            # Orders that do not fit have infinite times, and are masked below.
            with np.errstate(invalid="ignore"):
                speed = requests / np.maximum(num_batches * bottleneck_s, total_s + hops_s)
                lateness = (total_s * single_share + hops_s) / problem.workload.token_limit_s
                penalized = speed / np.maximum(1.0, lateness) ** 2
            value = np.maximum(value, np.where(np.isfinite(total_s), penalized, 0.0))
            if not (np.isfinite(total_s) & (lateness > 1)).any():
                break
        yield load, value
        is_past_peak = (value > 0) & (value <= best_value)
        if (is_past_peak | ~possible).all():
            break
        best_value = np.maximum(best_value, value)


def _single_request_share(problem: Problem, orders: Sequence[Order], batch: int) -> Floats:
    """The time of a single request's token as a share of a batched step, roughly: (orders,)."""
    single_s = problem.decode_times(1).whole_model_s
    batched_s = problem.balancing_times(batch).whole_model_s
    share = single_s / batched_s
    return np.array(
        [share[[problem.class_index[node] for node in order]].mean() for order in orders]
    )


def _candidate_ends(
    problem: Problem, order: Order, load: Load, relaxations: Sequence[float]
) -> Iterator[tuple[int, ...]]:
    """Yield the stage ends that are worth scoring exactly."""
    requests, num_batches, batch_size = load
    hops_s = sum(problem.hop_seconds(order))
    steps = _StageTimes(problem, [order], problem.balancing_times(batch_size), requests)
    low = float(steps.min_seconds(np.maximum)[0])
    total_s, ends = steps.min_latency_split(low * _TOLERANCE)
    yield ends
    if num_batches * low < total_s + hops_s:
        # The round trip limits throughput. Bisect for the stage time at which both limits meet.
        high = (total_s + hops_s) / num_batches
        for _ in range(_BISECTION_STEPS):
            middle = (low + high) / 2
            relaxed_total_s, ends = steps.min_latency_split(middle)
            yield ends
            if num_batches * middle < relaxed_total_s + hops_s:
                low = middle
            else:
                high = middle
        _, ends = steps.min_latency_split(high)
        yield ends
    if total_s + hops_s > problem.workload.token_limit_s:
        for factor in relaxations:
            _, ends = steps.min_latency_split(low * factor)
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
        kinds = np.array([[problem.class_index[node] for node in order] for order in orders])
        self._num_orders = len(orders)
        self._num_cuts = len(problem.cuts)
        self._seconds: list[Floats] = []
        for index in range(kinds.shape[1]):
            distinct, inverse = np.unique(kinds[:, index], return_inverse=True)
            stage_s = np.array([problem.stage_table(tables, kind) for kind in distinct])
            if requests > 1:
                lacks_kv = np.array([problem.max_requests(kind) < requests for kind in distinct])
                stage_s[lacks_kv] = np.inf
            # If all orders have the same kind of node here, one table is broadcast to all.
            self._seconds.append(stage_s if len(distinct) == 1 else stage_s[inverse])

    def min_seconds(self, join: np.ufunc, limit: Floats | None = None) -> Floats:
        """Return each order's minimum time over all splits, with shape (orders,).

        `join` combines the stages' times: `np.maximum` gives the slowest stage, and `np.add` the
        total latency. No stage may take longer than its order's entry in `limit`.
        """
        reached = np.full((self._num_orders, self._num_cuts), np.inf)
        reached[:, 0] = 0.0
        for stage_s in self._seconds:
            if limit is not None:
                stage_s = np.where(stage_s <= limit[:, None, None], stage_s, np.inf)
            reached = join(reached[:, :, None], stage_s).min(axis=1)
        return reached[:, -1]

    def min_latency_split(self, limit: float) -> tuple[float, tuple[int, ...]]:
        """Return the minimum total seconds and the stage ends, with no stage above `limit`.

        Only the first order is considered.
        """
        reached = np.full(self._num_cuts, np.inf)
        reached[0] = 0.0
        backpointers = []
        for stage_s in self._seconds:
            total_s = reached[:, None] + np.where(stage_s[0] <= limit, stage_s[0], np.inf)
            backpointers.append(total_s.argmin(axis=0))
            reached = total_s.min(axis=0)
        ends = [self._num_cuts - 1]
        for came_from in reversed(backpointers[1:]):
            ends.insert(0, int(came_from[ends[0]]))
        return float(reached[-1]), tuple(ends)
