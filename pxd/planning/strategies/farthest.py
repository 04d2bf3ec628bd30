"""Finds the placement that gets farthest through a model.

Layers of unequal size make this a packing problem, so it is solved by dynamic programming over the
multiset of nodes used (nodes with equal budgets are interchangeable): the state keeps only the
farthest cut reached, which is exact because a stage that starts later never ends earlier. The
number of states kept per placement length is bounded, so that many different nodes are searched by
beam; up to 12 nodes, or more where some are equal, are searched exactly.
"""

import functools
from collections.abc import Mapping
from typing import Protocol

from pxd.planning.capacity import Budget

_EXTENSIONS = 250_000
_MIN_BEAM = 16

_Counts = tuple[int, ...]
"""The number of nodes of each kind in a placement."""
_Placement = tuple[int, tuple[str, ...]]
"""Index of the cut that a placement reaches, and its nodes in order."""


class Reach(Protocol):
    """The part of `StageSizes` that the search needs."""

    cuts: tuple[int, ...]

    def reach(self, budget: Budget, position: int) -> int: ...


def farthest_placement(sizes: Reach, budgets: Mapping[str, Budget]) -> tuple[int, tuple[str, ...]]:
    """The farthest layer that a placement of these nodes can reach, and such a placement.

    Every node of the placement holds at least one layer. Deterministic for a given mapping,
    whatever its order. The model fits if the first value is its number of layers.
    """
    kinds = sorted(set(budgets.values()), reverse=True)
    supply = [sorted(node for node in budgets if budgets[node] == kind) for kind in kinds]
    beam = max(_MIN_BEAM, _EXTENSIONS // max(1, len(budgets) * len(kinds)))
    reach = functools.cache(lambda kind, position: sizes.reach(kinds[kind], position))
    farthest: _Placement = (0, ())
    placements: dict[_Counts, _Placement] = {(0,) * len(kinds): farthest}

    def rank(counts: _Counts) -> tuple[int, int, _Counts]:
        """Sort by the farthest cut, then by the least memory used."""
        spent = sum(count * kind.weights for count, kind in zip(counts, kinds, strict=True))
        return -placements[counts][0], spent, counts

    while placements and farthest[0] < len(sizes.cuts) - 1:
        shorter, placements = placements, {}
        for used, (position, nodes) in shorter.items():
            for kind, alike in enumerate(supply):
                if used[kind] == len(alike) or (reached := reach(kind, position)) == position:
                    continue
                counts = (*used[:kind], used[kind] + 1, *used[kind + 1 :])
                if counts not in placements or reached > placements[counts][0]:
                    placements[counts] = (reached, (*nodes, alike[used[kind]]))
        if len(placements) > beam:
            placements = {
                counts: placements[counts] for counts in sorted(placements, key=rank)[:beam]
            }
        farthest = max([farthest, *placements.values()], key=lambda placement: placement[0])
    return sizes.cuts[farthest[0]], farthest[1]
