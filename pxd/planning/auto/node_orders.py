"""Lists the orders in which a set of nodes is worth trying as a pipeline.

Order matters in two ways: the first and last stages also hold the embedding and `lm_head`, and
neighbors should have fast links. If all links are equal, only the two ends are varied. Otherwise
this is a small traveling salesman problem.

Nodes are indices into `Problem.node_ids`, which is sorted by memory, the largest first.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise, permutations
from math import factorial

from pxd.planning.auto.problem import Problem

Order = tuple[int, ...]

MAX_NODES_FOR_ALL_ENDS = 5
"""Up to this many nodes every pair of kinds is tried at the ends."""
MAX_NODES_FOR_ALL_ORDERS = 4
"""Up to this many nodes every order is tried where links differ."""


def candidate_orders(problem: Problem, nodes: Iterable[int]) -> list[Order]:
    """Distinct orders of `nodes`, at least one, the same for any order of the input."""
    largest_first = tuple(sorted(nodes))
    if len(largest_first) <= 1:
        return [largest_first]
    if not problem.links.is_uniform:
        short = len(largest_first) <= MAX_NODES_FOR_ALL_ORDERS
        return (
            list(permutations(largest_first))
            if short
            else _short_ring_orders(problem, largest_first)
        )
    # One node of each kind.
    first_nodes = list(
        {problem.class_index[node]: node for node in reversed(largest_first)}.values()
    )
    last_nodes = largest_first[::-1]
    if len(largest_first) > MAX_NODES_FOR_ALL_ENDS:
        first_nodes = sorted({first_nodes[0], first_nodes[-1], largest_first[0]})
        last_nodes = (largest_first[-1], largest_first[1])
    order_by_classes: dict[Order, Order] = {}
    for first in first_nodes:
        for last in last_nodes:
            if last != first:
                order = _with_ends(largest_first, first, last)
                order_by_classes.setdefault(
                    tuple(problem.class_index[node] for node in order), order
                )
    return list(order_by_classes.values())


def promising_orders(problem: Problem, nodes: Iterable[int]) -> list[Order]:
    """The two or so of `candidate_orders` that are most likely to be best, at little cost."""
    largest_first = tuple(sorted(nodes))
    if len(largest_first) <= 2:
        return candidate_orders(problem, largest_first)
    if not problem.links.is_uniform:
        return _short_ring_orders(problem, largest_first)
    return [_with_ends(largest_first, largest_first[0], largest_first[1]), largest_first]


def max_num_orders(problem: Problem, stages: int, *, few: bool) -> int:
    """A bound on how many `candidate_orders`, or `promising_orders`, of this many nodes there are.

    The numbers mirror this module: `_short_ring_orders` gives 4 orders and `promising_orders`
    otherwise 2. Above `MAX_NODES_FOR_ALL_ENDS`, `candidate_orders` combines 3 first nodes with 2
    last ones.
    """
    if not problem.links.is_uniform:
        return factorial(stages) if stages <= MAX_NODES_FOR_ALL_ORDERS and not few else 4
    if few:
        return 2
    return max(1, stages * (stages - 1)) if stages <= MAX_NODES_FOR_ALL_ENDS else 6


def _with_ends(largest_first: Order, first: int, last: int) -> Order:
    inner = tuple(node for node in largest_first if node not in (first, last))
    return (first, *inner, last)


def _short_ring_orders(problem: Problem, largest_first: Order) -> list[Order]:
    """Find a short ring, and return the four ways to walk it with the largest node at an end."""
    ring = _improve_by_two_opt(problem, _build_nearest_neighbor_ring(problem, largest_first))
    largest_at_start = tuple(ring)
    largest_at_end = (*ring[1:], ring[0])
    return [largest_at_start, largest_at_start[::-1], largest_at_end, largest_at_end[::-1]]


def _build_nearest_neighbor_ring(problem: Problem, nodes: Order) -> list[int]:
    ring = [nodes[0]]
    unvisited = list(nodes[1:])
    while unvisited:
        nearest = min(unvisited, key=lambda node: (_path_seconds(problem, (ring[-1], node)), node))
        unvisited.remove(nearest)
        ring.append(nearest)
    return ring


def _improve_by_two_opt(problem: Problem, ring: list[int]) -> list[int]:
    """Reverse segments of the ring as long as that shortens it. The first node stays first."""
    ring_s = _path_seconds(problem, [*ring, ring[0]])
    improved = True
    while improved:
        improved = False
        for first in range(1, len(ring) - 1):
            for last in range(first + 1, len(ring)):
                candidate = [*ring[:first], *reversed(ring[first : last + 1]), *ring[last + 1 :]]
                candidate_s = _path_seconds(problem, [*candidate, candidate[0]])
                if candidate_s < ring_s - 1e-12:
                    ring = candidate
                    ring_s = candidate_s
                    improved = True
    return ring


def _path_seconds(problem: Problem, path: Sequence[int]) -> float:
    # For a pair, `hop_seconds` returns the times there and back.
    return sum(problem.hop_seconds(pair)[0] for pair in pairwise(path))
