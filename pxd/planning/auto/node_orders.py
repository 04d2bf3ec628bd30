"""Lists the orders in which a set of nodes is worth trying as a pipeline.

Order matters in two ways: the first and last stages also hold the embedding and `lm_head`, and
neighbors should have fast links. If all links are equal, only the two ends are varied. Otherwise
this is a small traveling salesman problem: a pipeline is a ring, since the last stage sends each
token back to the first.

Nodes are indices into `Problem.node_ids`, which is sorted by memory, the largest first. So
sorting indices sorts by size. Nodes of one *class* have the same memory and speed.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise, permutations
from math import factorial

from pxd.planning.auto.problem import Problem

Order = tuple[int, ...]

MAX_NODES_FOR_ALL_ENDS = 5
"""Up to this many nodes every pair of classes is tried at the ends."""
MAX_NODES_FOR_ALL_ORDERS = 4
"""Up to this many nodes every order is tried where links differ."""

# The most orders that each heuristic returns. Keep them in step with the functions below.
_NUM_RING_ORDERS = 4  # `_short_ring_orders`
_NUM_PROMISING_ORDERS = 2  # `promising_orders`, with equal links
_NUM_SAMPLED_ENDS = 3 * 2  # `_choose_end_nodes`, for a long pipeline


def candidate_orders(problem: Problem, nodes: Iterable[int]) -> list[Order]:
    """Return one or more distinct orders to try. The order of `nodes` does not matter."""
    largest_first = tuple(sorted(nodes))
    if len(largest_first) <= 1:
        return [largest_first]
    if problem.links.is_uniform:
        return _orders_with_different_ends(problem, largest_first)
    if len(largest_first) <= MAX_NODES_FOR_ALL_ORDERS:
        return list(permutations(largest_first))
    return _short_ring_orders(problem, largest_first)


def promising_orders(problem: Problem, nodes: Iterable[int]) -> list[Order]:
    """Like `candidate_orders`, but return only the few that are most likely to be best."""
    largest_first = tuple(sorted(nodes))
    if len(largest_first) <= 2:
        return candidate_orders(problem, largest_first)
    if not problem.links.is_uniform:
        return _short_ring_orders(problem, largest_first)
    # The ends hold extra weights, so try the two largest nodes there.
    largest, second_largest = largest_first[:2]
    return [_with_ends(largest_first, first=largest, last=second_largest), largest_first]


def max_num_orders(problem: Problem, stages: int, *, few: bool) -> int:
    """Return an upper bound on the number of orders of `stages` nodes, to estimate a search's cost.

    The bound is for `promising_orders` if `few` is set, and otherwise for `candidate_orders`.
    """
    if not problem.links.is_uniform:
        tries_all_orders = stages <= MAX_NODES_FOR_ALL_ORDERS and not few
        return factorial(stages) if tries_all_orders else _NUM_RING_ORDERS
    if few:
        return _NUM_PROMISING_ORDERS
    if stages > MAX_NODES_FOR_ALL_ENDS:
        return _NUM_SAMPLED_ENDS
    num_end_pairs = stages * (stages - 1)
    return max(1, num_end_pairs)  # A single node has no pair, but one order.


def _orders_with_different_ends(problem: Problem, largest_first: Order) -> list[Order]:
    """Vary the first and last node. The nodes in between stay sorted by size."""
    first_nodes, last_nodes = _choose_end_nodes(problem, largest_first)
    # With equal links, orders with the same sequence of classes are equally fast. Keep only one.
    order_by_classes: dict[Order, Order] = {}
    for first in first_nodes:
        for last in last_nodes:
            if last != first:
                order = _with_ends(largest_first, first, last)
                classes = tuple(problem.class_index[node] for node in order)
                order_by_classes.setdefault(classes, order)
    return list(order_by_classes.values())


def _choose_end_nodes(problem: Problem, largest_first: Order) -> tuple[list[int], list[int]]:
    """Return the nodes to try as the first stage, and those to try as the last."""
    smallest_first = list(reversed(largest_first))
    # Each class is represented by its lowest index, and the smallest class comes first.
    # For example, nodes 0 to 4 of classes A, A, B, C, C give [3, 2, 0].
    node_by_class = {problem.class_index[node]: node for node in smallest_first}
    representatives = list(node_by_class.values())
    if len(largest_first) <= MAX_NODES_FOR_ALL_ENDS:
        return representatives, smallest_first

    # There are too many pairs, so try only the extremes at each end.
    largest, second_largest, *_, smallest = largest_first
    of_smallest_class = representatives[0]
    of_largest_class = representatives[-1]  # This is `largest`, unless classes tie in memory.
    return sorted({of_smallest_class, of_largest_class, largest}), [smallest, second_largest]


def _with_ends(largest_first: Order, first: int, last: int) -> Order:
    inner = tuple(node for node in largest_first if node not in (first, last))
    return (first, *inner, last)


def _short_ring_orders(problem: Problem, largest_first: Order) -> list[Order]:
    """Find a short ring, and return the four ways to walk it with the largest node at an end."""
    ring = _improve_by_two_opt(problem, _build_nearest_neighbor_ring(problem, largest_first))
    # The ring begins at the largest node. For example, A-B-C gives ABC, CBA, BCA and ACB.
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
                if candidate_s < ring_s - 1e-12:  # Rounding errors are no improvement.
                    ring = candidate
                    ring_s = candidate_s
                    improved = True
    return ring


def _path_seconds(problem: Problem, path: Sequence[int]) -> float:
    # For a pair, `hop_seconds` returns the times there and back.
    return sum(problem.hop_seconds(pair)[0] for pair in pairwise(path))
