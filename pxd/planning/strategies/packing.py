"""Packs nodes into k pipelines that each hold a whole model, using as few nodes as possible.

This is the dynamic program of Parallax v0.1.2. Going from the largest node to the smallest, each is
skipped, added to an incomplete pipeline, or starts a new one. The search is depth first. It
memoizes failed states, and prunes those that the remaining nodes cannot complete.

`_add_next_node` defines the transitions. `max_pipelines`, `fewest_stages` and `_is_hopeless` are
bounds on what those can achieve, so change them together. A loose bound only costs time, but one
that is too tight silently loses solutions.
`test_allocate_dp_matches_naive_implementation_on_random_clusters` in
`tests/planning/strategies/test_dynamic.py` compares the result with a search without pruning.

Sizes count pieces, the runs of layers that cannot be split. In most models, a piece is one layer.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

from pxd.planning.strategies.sorted_nodes import Capacity

Groups = list[list[int]]
"""Indices of nodes from large to small: the first has the embedding, the last `lm_head`."""


class _IncompletePipeline(NamedTuple):
    missing_pieces: int
    nodes: list[int]


class _State(NamedTuple):
    """A state of the search. `incomplete` is sorted by the number of missing pieces."""

    next_node: int
    incomplete: list[_IncompletePipeline]
    num_unstarted: int
    num_stages_left: int
    complete: Groups

    def skip_node(self) -> "_State":
        return self._replace(next_node=self.next_node + 1)

    @property
    def key(self) -> tuple[int, tuple[int, ...], int]:
        return (
            self.next_node,
            tuple(pipeline.missing_pieces for pipeline in self.incomplete),
            self.num_unstarted,
        )


class PipelinePacker:
    """Builds pipelines from nodes from large to small. `steps` counts the states visited."""

    def __init__(self, capacities: Sequence[Capacity], pieces: int) -> None:
        self._capacities = capacities
        self._num_pieces = pieces
        # No node can contribute more than one whole model.
        useful = [min(node.as_middle, pieces) for node in capacities]
        self._cumulative_pieces = list(accumulate(useful, initial=0))
        # For pruning: lower bounds on the capacity, in pieces, that the embedding and `lm_head`
        # take. They may be on two nodes or on one.
        embedding = _min_displaced_pieces(useful, [node.as_first for node in capacities])
        both = _min_displaced_pieces(useful, [node.as_only_stage for node in capacities])
        self._lm_head_cost = _min_displaced_pieces(useful, [node.as_last for node in capacities])
        self._both_ends_cost = min(embedding + self._lm_head_cost, both)
        self.steps = 0

    @property
    def max_pipelines(self) -> int:
        return min(
            len(self._capacities),
            self._cumulative_pieces[-1] // (self._num_pieces + self._both_ends_cost),
        )

    def fewest_stages(self, pipelines: int) -> int:
        """Return a lower bound on the nodes needed; more than there are if all are not enough."""
        needed = pipelines * (self._num_pieces + self._both_ends_cost)
        return max(pipelines, bisect_left(self._cumulative_pieces, needed))

    def build(self, pipelines: int, stages: int, limit: int | None = None) -> Groups | None:
        """Return `pipelines` groups that use at most `stages` nodes, or None if none are found.

        Without a `limit`, the search is exhaustive. It prefers to skip a node, then to give it to
        the open pipeline that needs least, then to start a pipeline. With a `limit` on the states
        visited, the order is reversed, so that all pipelines close at about the same time.

        `pipelines` must be from 1 to `max_pipelines`, so there is at least one node.
        """
        # For each state, the most stages with which it has failed. It also fails with fewer.
        failed: dict[tuple[int, tuple[int, ...], int], int] = {}
        root = _State(0, [], pipelines, stages, [])
        stack = [(root, self._successors(root, balanced=limit is not None))]
        stop = None if limit is None else self.steps + limit
        while stack and (stop is None or self.steps < stop):
            state, successors = stack[-1]
            successor = next(successors, None)
            if successor is None:
                failed[state.key] = max(state.num_stages_left, failed.get(state.key, 0))
                stack.pop()
                continue
            self.steps += 1
            if not successor.incomplete and not successor.num_unstarted:
                return successor.complete
            if successor.next_node == len(self._capacities):
                continue  # No node is left to add.
            if (
                not self._is_hopeless(successor)
                and failed.get(successor.key, -1) < successor.num_stages_left
            ):
                stack.append((successor, self._successors(successor, balanced=limit is not None)))
        return None

    def _is_hopeless(self, state: _State) -> bool:
        """Whether even the largest nodes left are too small, or too few."""
        if state.num_stages_left < len(state.incomplete) + state.num_unstarted:
            return True
        needed = sum(pipeline.missing_pieces + self._lm_head_cost for pipeline in state.incomplete)
        needed += state.num_unstarted * (self._num_pieces + self._both_ends_cost)
        last = min(len(self._capacities), state.next_node + state.num_stages_left)
        return self._cumulative_pieces[last] - self._cumulative_pieces[state.next_node] < needed

    def _successors(self, state: _State, *, balanced: bool) -> Iterator[_State]:
        """Yield a state for each way to use the next node: in some pipeline, or not at all.

        With `balanced`, a new pipeline comes first, then those that miss most, and skipping last.
        Otherwise the order is reversed.
        """
        targets = [_IncompletePipeline(self._num_pieces, [])] if state.num_unstarted else []
        # Among pipelines that miss equally much, only the first is tried.
        distinct = {pipeline.missing_pieces: pipeline for pipeline in reversed(state.incomplete)}
        targets.extend(distinct.values())
        if not balanced:
            yield state.skip_node()
            targets.reverse()
        for pipeline in targets:
            successor = self._add_next_node(state, pipeline)
            if successor is not None:
                yield successor
        if balanced:
            yield state.skip_node()

    def _add_next_node(self, state: _State, pipeline: _IncompletePipeline) -> _State | None:
        """Return the state after the next node joins `pipeline`, or None if it would not help."""
        capacity = self._capacities[state.next_node]
        is_first = not pipeline.nodes
        pieces_if_last = capacity.as_only_stage if is_first else capacity.as_last
        pieces_otherwise = capacity.as_first if is_first else capacity.as_middle
        if pieces_if_last >= pipeline.missing_pieces:
            still_missing = 0
        else:
            # One piece always stays for the node that will hold `lm_head`.
            still_missing = max(1, pipeline.missing_pieces - pieces_otherwise)
        if still_missing >= pipeline.missing_pieces:
            return None

        incomplete = [other for other in state.incomplete if other is not pipeline]
        complete = state.complete
        nodes = [*pipeline.nodes, state.next_node]
        if still_missing:
            extended = _IncompletePipeline(still_missing, nodes)
            insort(incomplete, extended, key=attrgetter("missing_pieces"))
        else:
            complete = [*complete, nodes]
        num_unstarted = state.num_unstarted - 1 if is_first else state.num_unstarted
        return _State(
            state.next_node + 1, incomplete, num_unstarted, state.num_stages_left - 1, complete
        )


def _min_displaced_pieces(useful: Sequence[int], reduced: Sequence[int]) -> int:
    """Return the fewest pieces that any node loses by also holding the embedding or `lm_head`."""
    return min(
        (max(0, whole - rest) for whole, rest in zip(useful, reduced, strict=True)), default=0
    )


def pack_best_fit(capacities: Sequence[Capacity], pieces: int, *, pairs: bool) -> Groups:
    """Greedily form groups of nodes (indices, from large to small) that each hold all `pieces`.

    Largest nodes first, until one more closes the pipeline: then the smallest that does (best-fit
    decreasing), or with `pairs` the two that together waste less.
    """
    unused = list(range(len(capacities)))
    groups: Groups = []
    while members := _pack_next_group(capacities, pieces, unused, pairs=pairs):
        groups.append(members)
        unused = [node for node in unused if node not in members]
    return groups


def _pack_next_group(
    capacities: Sequence[Capacity], pieces: int, unused: Sequence[int], *, pairs: bool
) -> list[int]:
    """Return the nodes of one more pipeline; none if those left cannot hold it."""
    first = next((node for node in unused if capacities[node].as_first > 0), None)
    if first is None:
        return []
    if capacities[first].as_only_stage >= pieces:
        # The highest index is the smallest node that holds the model alone.
        return [max(node for node in unused if capacities[node].as_only_stage >= pieces)]
    members = [first]
    # One piece always stays for the node that will hold `lm_head`.
    missing = max(1, pieces - capacities[first].as_first)
    others = [node for node in unused if node > first]
    for index, node in enumerate(others):
        closing = _find_closing_nodes(capacities, missing, others[index:], pairs=pairs)
        if closing:
            return members + closing
        still_missing = max(1, missing - capacities[node].as_middle)
        if still_missing < missing:
            members.append(node)
            missing = still_missing
    return []


def _find_closing_nodes(
    capacities: Sequence[Capacity], missing: int, nodes: Sequence[int], *, pairs: bool
) -> list[int]:
    """Return the one node, or the two, that hold what is missing and the least beyond it."""
    single = next((node for node in reversed(nodes) if capacities[node].as_last >= missing), None)
    best = [] if single is None else [single]
    waste = 0 if single is None else capacities[single].as_last - missing
    if not pairs or (best and waste == 0):
        return best
    # Two pointers find the pair with the least excess: if a pair holds too little, take a larger
    # last node, and otherwise a smaller middle one. This assumes that `as_last` descends, though
    # the nodes are sorted only by `as_middle`. Where it does not, a pair may be missed, but any
    # that is returned fits.
    large, small = 0, len(nodes) - 1
    while large < small:
        size = capacities[nodes[large]].as_middle
        excess = size + capacities[nodes[small]].as_last - missing
        if excess < 0:
            small -= 1
            continue
        if size < missing and (not best or excess < waste):
            best = [nodes[large], nodes[small]]
            waste = excess
        large += 1
    return best
