"""Finds groups of nodes that each hold a whole model: k of them on as few nodes as possible.

The dynamic program of Parallax v0.1.2: nodes in canonical order, each skipped, given to an open
pipeline or starting one. It is walked depth first for a given number of stages, states that have
failed are remembered, and those that the largest nodes left cannot complete are cut off.

Canonical order is largest first. Capacities count pieces, the runs of layers that cannot be split:
`plain` as a middle stage, and `embedding`, `lm_head` or `both` beside those ends of the model. A
"loss" is the number of pieces that such an end displaces.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import NamedTuple

from pxd.planning.strategies.input_order import Capacity

Groups = list[list[int]]
"""Indices of nodes in canonical order: the first has the embedding, the last `lm_head`."""

_Open = tuple[int, list[int]]
"""The pieces that a pipeline still needs, never 0, and its nodes."""


class _State(NamedTuple):
    """A state of the search, in which `next_node` is the next node to assign.

    `incomplete` has the incomplete pipelines, sorted by the pieces that they still need, and
    `complete` the complete ones. `num_unstarted` more must be built, and `num_stages_left` more
    nodes may be used.
    """

    next_node: int
    incomplete: list[_Open]
    num_unstarted: int
    num_stages_left: int
    complete: Groups

    @property
    def key(self) -> tuple[int, tuple[int, ...], int]:
        return self.next_node, tuple(needs for needs, _ in self.incomplete), self.num_unstarted


class PipelinePacker:
    """Builds pipelines from nodes in canonical order. `steps` counts the states visited."""

    def __init__(self, capacities: Sequence[Capacity], pieces: int) -> None:
        self._capacities = capacities
        self._num_pieces = pieces
        useful = [min(node.as_middle, pieces) for node in capacities]
        self._cumulative_pieces = list(accumulate(useful, initial=0))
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
        """Return `pipelines` groups that use at most `num_stages_left` nodes; None if none are
        found.

        Without a `limit`, the search is exhaustive. It prefers to skip a node, then to give it to
        the open pipeline that needs least, then to start a pipeline. With a `limit` on the states
        visited, the order is reversed, so that all pipelines close at about the same time.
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
        needed = sum(needs + self._lm_head_cost for needs, _ in state.incomplete)
        needed += state.num_unstarted * (self._num_pieces + self._both_ends_cost)
        last = min(len(self._capacities), state.next_node + state.num_stages_left)
        return self._cumulative_pieces[last] - self._cumulative_pieces[state.next_node] < needed

    def _successors(self, state: _State, *, balanced: bool) -> Iterator[_State]:
        """Yield a state for each way to use the next node: in some pipeline, or not at all."""
        new: list[_Open] = [(self._num_pieces, [])] if state.num_unstarted else []
        # Among pipelines with equal needs, only the first is tried.
        distinct = {pipeline[0]: pipeline for pipeline in reversed(state.incomplete)}
        # None stands for skipping the node.
        options = [*new, *distinct.values(), None]
        size = self._capacities[state.next_node]
        for pipeline in options if balanced else reversed(options):
            if pipeline is None:
                yield state._replace(next_node=state.next_node + 1)
                continue
            needs, members = pipeline
            pieces_if_last = size.as_last if members else size.as_only_stage
            pieces_otherwise = size.as_middle if members else size.as_first
            # One piece always stays for the node that will hold `lm_head`.
            left = 0 if pieces_if_last >= needs else max(1, needs - pieces_otherwise)
            if left >= needs:
                continue
            opened = [other for other in state.incomplete if other is not pipeline]
            closed = state.complete
            group = [*members, state.next_node]
            if left:
                insort(opened, (left, group), key=itemgetter(0))
            else:
                closed = [*closed, group]
            unstarted = state.num_unstarted if members else state.num_unstarted - 1
            yield _State(state.next_node + 1, opened, unstarted, state.num_stages_left - 1, closed)


def _min_displaced_pieces(useful: Sequence[int], beside: Sequence[int]) -> int:
    """Return the fewest useful pieces that an end costs, whichever node has it."""
    return min(
        (max(0, whole - rest) for whole, rest in zip(useful, beside, strict=True)), default=0
    )


def pack_best_fit(capacities: Sequence[Capacity], pieces: int, *, pairs: bool) -> Groups:
    """Greedily form groups of nodes (indices, in canonical order) that each hold all `pieces`.

    Largest nodes first, until one more closes the pipeline: then the smallest that does (best-fit
    decreasing), or with `pairs` the two that together waste less.
    """
    left = list(range(len(capacities)))
    groups: Groups = []
    while members := _pack_next_group(capacities, pieces, left, pairs=pairs):
        groups.append(members)
        left = [node for node in left if node not in members]
    return groups


def _pack_next_group(
    capacities: Sequence[Capacity], pieces: int, left: Sequence[int], *, pairs: bool
) -> list[int]:
    """Return the nodes of one more pipeline; none if those left cannot hold it."""
    first = next((node for node in left if capacities[node].as_first > 0), None)
    if first is None:
        return []
    if capacities[first].as_only_stage >= pieces:
        return [max(node for node in left if capacities[node].as_only_stage >= pieces)]
    members = [first]
    missing = max(1, pieces - capacities[first].as_first)
    others = [node for node in left if node > first]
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
    alone = next((node for node in reversed(nodes) if capacities[node].as_last >= missing), None)
    best = [] if alone is None else [alone]
    waste = 0 if alone is None else capacities[alone].as_last - missing
    if not pairs or (best and waste == 0):
        return best
    # Two pointers over the sorted nodes find the pair with the least excess.
    large, small = 0, len(nodes) - 1
    while large < small:
        size = capacities[nodes[large]].as_middle
        over = size + capacities[nodes[small]].as_last - missing
        if over < 0:
            small -= 1
            continue
        if size < missing and (not best or over < waste):
            best = [nodes[large], nodes[small]]
            waste = over
        large += 1
    return best
