"""Lists the orders in which a set of nodes is worth trying as a pipeline.

Only the ends of a pipeline carry more than layers, and only links tell its neighbors apart. So
what is tried is which kinds of node stand at the ends, and where links differ, short round trips.

Nodes are indices into `Problem.node_ids`, which has the most memory first. Nodes of one kind have
equal memory and speed. Links are `uniform` if all pairs of nodes are equally far apart.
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
    members = tuple(sorted(nodes))
    if len(members) <= 1:
        return [members]
    if not problem.links.is_uniform:
        short = len(members) <= MAX_NODES_FOR_ALL_ORDERS
        return list(permutations(members)) if short else _short_ring_orders(problem, members)
    # One node of each kind.
    first_nodes = list({problem.class_index[node]: node for node in reversed(members)}.values())
    last_nodes = members[::-1]
    if len(members) > MAX_NODES_FOR_ALL_ENDS:
        first_nodes = sorted({first_nodes[0], first_nodes[-1], members[0]})
        last_nodes = (members[-1], members[1])
    by_kinds: dict[Order, Order] = {}
    for first in first_nodes:
        for last in last_nodes:
            if last != first:
                order = _with_ends(members, first, last)
                by_kinds.setdefault(tuple(problem.class_index[node] for node in order), order)
    return list(by_kinds.values())


def promising_orders(problem: Problem, nodes: Iterable[int]) -> list[Order]:
    """The two or so of `candidate_orders` that are most likely to be best, at little cost."""
    members = tuple(sorted(nodes))
    if len(members) <= 2:
        return candidate_orders(problem, members)
    if not problem.links.is_uniform:
        return _short_ring_orders(problem, members)
    return [_with_ends(members, members[0], members[1]), members]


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


def _with_ends(members: Order, first: int, last: int) -> Order:
    inner = tuple(node for node in members if node not in (first, last))
    return (first, *inner, last)


def _short_ring_orders(problem: Problem, members: Order) -> list[Order]:
    """A short round trip, cut open beside its largest node, which bears an end of the model best.

    Nearest neighbors from the first node, then 2-opt until nothing improves.
    """

    def length(way: Sequence[int]) -> float:
        # `hops` of a pair gives the seconds there and back; only the way there counts.
        return sum(problem.hop_seconds(step)[0] for step in pairwise(way))

    left = list(members[1:])
    ring = [members[0]]
    while left:
        nearest = min(left, key=lambda node: (length((ring[-1], node)), node))
        left.remove(nearest)
        ring.append(nearest)
    improved = True
    while improved:
        improved = False
        for first in range(1, len(ring) - 1):
            for last in range(first + 1, len(ring)):
                other = [*ring[:first], *reversed(ring[first : last + 1]), *ring[last + 1 :]]
                if length([*other, other[0]]) < length([*ring, ring[0]]) - 1e-12:
                    ring = other
                    improved = True
    # The ring begins with the largest node.
    first_way = tuple(ring)
    last_way = (*ring[1:], ring[0])
    return [first_way, first_way[::-1], last_way, last_way[::-1]]
