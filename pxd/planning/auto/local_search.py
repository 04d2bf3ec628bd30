"""Improves a partition of many nodes into pipelines by hill climbing on their total throughput.

There are three moves: add an unused ("spare") node to a pipeline, replace or drop one of its nodes,
and repartition the nodes of two pipelines. The search stops when no move helps or its budget is
spent. That budget, the "effort", counts evaluated table entries rather than seconds, so the result
is deterministic. Nodes are indices into `Problem.node_ids`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import combinations, pairwise

from pxd.planning.auto.cutting import claim_equivalent_nodes, find_best_pipelines
from pxd.planning.auto.estimate import ScoredPipeline
from pxd.planning.auto.exact_search import estimate_search_cost, find_best_partitions
from pxd.planning.auto.node_orders import promising_orders
from pxd.planning.auto.problem import Problem
from pxd.planning.auto.redundancy import choose_best_plan, total_score

PAIR_EFFORT = 1_500_000
"""The most effort for dividing two pipelines exactly. Beyond it, single nodes are exchanged."""
PAIR_SPARES = 2
"""How many spares take part when two pipelines are divided anew."""
SOLVE_EFFORT = 30_000
"""The fixed cost of solving a subproblem, however small."""
MIN_GAIN = 1 + 1e-6
NEIGHBORS = 4
"""Spares or pipelines that a step considers."""

Nodes = tuple[int, ...]


class LocalSearch:
    """Searches among some nodes of the problem; results are cached between searches."""

    def __init__(self, problem: Problem, nodes: Sequence[int]) -> None:
        self._problem = problem
        self._nodes = nodes
        self._effort_left = 0
        self._cache: dict[Nodes, ScoredPipeline | None] = {}
        self._tried_pairs: set[Nodes] = set()

    def improve(self, pipelines: Sequence[ScoredPipeline], effort: int) -> list[ScoredPipeline]:
        """Return pipelines at least as good as `pipelines`, spending about `effort` (see
        `estimate_search_cost`)."""
        # First reorder and recut each pipeline on its own nodes. This is not charged to `effort`.
        solved = [self._solve(pipeline.order) or pipeline for pipeline in pipelines]
        pipelines = [
            max(pair, key=lambda pipeline: pipeline.score)
            for pair in zip(pipelines, solved, strict=True)
        ]
        self._effort_left = effort
        while better := self._try_moves(pipelines):
            pipelines = better
        return list(pipelines)

    def _try_moves(self, pipelines: Sequence[ScoredPipeline]) -> list[ScoredPipeline] | None:
        """Return the result of the cheapest move that helps, or None if there is none."""
        moves = (
            partial(self._improve_each_pipeline, _add_one_node),
            partial(self._improve_each_pipeline, _replace_or_drop_one_node),
            self._redivide_pair,
        )
        for move in moves:
            if self._effort_left <= 0:
                break
            worst_first = sorted(pipelines, key=lambda pipeline: (pipeline.score, pipeline.order))
            if better := move(worst_first):
                return better
        return None

    def _solve(self, nodes: Iterable[int]) -> ScoredPipeline | None:
        """The best pipeline found for exactly these nodes."""
        nodes = sorted(nodes)
        key = tuple(sorted(self._problem.equivalence_label[node] for node in nodes))
        if key not in self._cache:
            orders = promising_orders(self._problem, nodes) if nodes else []
            self._effort_left -= (
                len(orders) * len(nodes) * len(self._problem.cuts) ** 2 + SOLVE_EFFORT
            )
            [self._cache[key]] = find_best_pipelines(self._problem, [orders])
        pipeline = self._cache[key]
        if pipeline is None or set(pipeline.order) == set(nodes):
            return pipeline
        # The cached result is for other nodes that are interchangeable with these.
        return claim_equivalent_nodes(self._problem, pipeline, nodes, {})

    def _improve_each_pipeline(
        self,
        changes: Callable[[Nodes, list[int]], Iterator[Nodes]],
        pipelines: list[ScoredPipeline],
    ) -> list[ScoredPipeline] | None:
        """Apply the best of its `changes` to each pipeline in place; return None if none helps."""
        changed = False
        for index, pipeline in enumerate(pipelines):
            nearby = self._find_nearby_spares(pipeline.order, pipelines)
            better = self._find_improvement(
                [pipeline], ([nodes] for nodes in changes(pipeline.order, nearby))
            )
            if better is not None:
                pipelines[index] = better[0]
                changed = True
        return pipelines if changed else None

    def _find_nearby_spares(self, order: Nodes, pipelines: list[ScoredPipeline]) -> list[int]:
        """Return a few unused nodes, nearest first, of which no two are interchangeable."""
        used = {node for pipeline in pipelines for node in pipeline.order}
        # Reversed, so that the dict below keeps the first node of each label.
        spares = [node for node in reversed(self._nodes) if node not in used]
        distinct = sorted({self._problem.equivalence_label[node]: node for node in spares}.values())
        if not self._problem.links.is_uniform:
            distinct.sort(key=lambda node: sum(self._problem.hop_seconds((order[0], node))))
        return distinct[:NEIGHBORS]

    def _find_improvement(
        self, current: list[ScoredPipeline], choices: Iterable[list[Nodes]]
    ) -> list[ScoredPipeline] | None:
        """The best pipelines on the nodes of one of the choices, if better than `current`."""
        best = None
        best_score = sum(pipeline.score for pipeline in current) * MIN_GAIN
        for choice in choices:
            if self._effort_left <= 0:
                break
            solved = [self._solve(nodes) for nodes in choice]
            pipelines = [pipeline for pipeline in solved if pipeline is not None]
            score = sum(pipeline.score for pipeline in pipelines)
            if len(pipelines) == len(solved) and score > best_score:
                best = pipelines
                best_score = score
        return best

    def _redivide_pair(self, pipelines: list[ScoredPipeline]) -> list[ScoredPipeline] | None:
        """The plan with the nodes of two pipelines, and of spares near them, divided anew."""
        # `pipelines` are sorted by score. Pair neighbors, then the worst with the best: A, B, C, D
        # give AB, BC, CD, AD and BC again, which is skipped.
        pairs = [
            *pairwise(pipelines),
            *zip(pipelines[: len(pipelines) // 2], reversed(pipelines), strict=False),
        ]
        for first, second in pairs:
            nearby = self._find_nearby_spares(first.order, pipelines)[:PAIR_SPARES]
            nodes = tuple(sorted((*first.order, *second.order, *nearby)))
            if nodes in self._tried_pairs:
                continue
            self._tried_pairs.add(nodes)
            better = self._repartition(first, second, nodes, is_only_pair=len(pipelines) == 2)
            if better is not None:
                return [
                    pipeline for pipeline in pipelines if pipeline not in (first, second)
                ] + better
            if self._effort_left <= 0:
                break
        return None

    def _repartition(
        self, first: ScoredPipeline, second: ScoredPipeline, nodes: Nodes, *, is_only_pair: bool
    ) -> list[ScoredPipeline] | None:
        """Return better pipelines on `nodes` than these two, or None.

        `is_only_pair` says that the plan has no others, so that merging them would cost its
        redundancy.
        """
        effort = estimate_search_cost(self._problem, nodes, quick=True)
        if effort > PAIR_EFFORT:
            return self._find_improvement(
                [first, second], _move_or_swap_one_node(first.order, second.order)
            )
        self._effort_left -= int(effort) + SOLVE_EFFORT
        # The partition with the highest score comes first, and perhaps a redundant one after it.
        divisions = find_best_partitions(self._problem, nodes, quick=True)
        pipelines = choose_best_plan(divisions) if is_only_pair else divisions[0]
        return (
            pipelines if total_score(pipelines) > (first.score + second.score) * MIN_GAIN else None
        )


def _add_one_node(order: Nodes, nearby: list[int]) -> Iterator[Nodes]:
    return ((*order, spare) for spare in nearby)


def _replace_or_drop_one_node(order: Nodes, nearby: list[int]) -> Iterator[Nodes]:
    """Yield `order` with each node in turn replaced by a spare, or removed."""
    for node in order:
        rest = tuple(other for other in order if other != node)
        yield from ((*rest, spare) for spare in nearby)
        if rest:
            yield rest


def _move_or_swap_one_node(first: Nodes, second: Nodes) -> Iterator[list[Nodes]]:
    """Yield both node sets after each possible move or swap of one node between them."""
    for a in first:
        rest = tuple(node for node in first if node != a)
        if rest:
            yield [rest, (*second, a)]
        for b in second:
            yield [(*rest, b), (*(node for node in second if node != b), a)]
    for b in second:
        rest = tuple(node for node in second if node != b)
        if rest:
            yield [(*first, b), rest]


MAX_SCALES = 3
MIN_GAP = 1.5
"""Round-trip times that differ by less than this factor are of one scale."""


def group_nodes_by_latency(problem: Problem, nodes: Sequence[int]) -> list[list[list[int]]]:
    """Cluster the nodes at the widest gaps in round-trip time, and return the finest clustering
    first.

    With round trips of about 1, 10 and 100 ms, that gives groups within 1 ms, and within 10 ms.
    """
    if problem.links.is_uniform:
        return []
    rtts = sorted({_rtt(problem, a, b) for a, b in combinations(nodes, 2)})
    gaps = [(above / below, below) for below, above in pairwise(rtts) if above > below * MIN_GAP]
    scales = sorted(below for _, below in sorted(gaps, reverse=True)[:MAX_SCALES])
    return [_connected_components(problem, nodes, scale) for scale in scales]


def _rtt(problem: Problem, a: int, b: int) -> float:
    # Links know only devices. A TP group's offer is that of its rank 0.
    offer_a = problem.offers[problem.node_ids[a]]
    offer_b = problem.offers[problem.node_ids[b]]
    return problem.links.rtt(offer_a.id, offer_b.id)


def _connected_components(
    problem: Problem, nodes: Sequence[int], max_rtt_s: float
) -> list[list[int]]:
    groups: list[list[int]] = []
    unvisited = list(nodes)
    while unvisited:
        group = []
        frontier = [unvisited.pop(0)]
        while frontier:
            node = frontier.pop()
            group.append(node)
            nearby = [other for other in unvisited if _rtt(problem, node, other) <= max_rtt_s]
            frontier.extend(nearby)
            unvisited = [other for other in unvisited if other not in set(nearby)]
        groups.append(sorted(group))
    return groups
