"""Finds the chain of nodes that gets farthest through a model.

Layers of unequal size make this a packing problem, so it is solved by dynamic programming over the
multiset of nodes used (nodes with equal budgets are interchangeable): the state keeps only the
farthest cut reached, which is exact because a stage that starts later never ends earlier. The
number of states kept per chain length is bounded, so that many different nodes are searched by
beam; up to 12 nodes, or more where some are equal, are searched exactly.

A cut is a layer boundary at which the model may be split, and a `position` is its index in
`sizes.cuts`. Nodes with equal budgets are of one kind.
"""

import functools
from collections.abc import Mapping

from pxd.planning.capacity import Budget, StageSizes

_EXTENSIONS = 250_000
"""Roughly how many times a search may extend a chain by a node. This sets the beam width."""
_MIN_BEAM = 16

_Counts = tuple[int, ...]
"""The number of nodes of each kind in a chain."""
_Chain = tuple[int, tuple[str, ...]]
"""Index of the cut that a chain reaches, and its nodes in order."""


def find_farthest_chain(
    sizes: StageSizes, budgets: Mapping[str, Budget]
) -> tuple[int, tuple[str, ...]]:
    """Return the farthest layer that a chain of these nodes can reach, and such a chain.

    Every node of the chain holds at least one layer. Deterministic for a given mapping,
    whatever its order. The model fits if the first value is its number of layers.
    """
    kinds = sorted(set(budgets.values()), reverse=True)
    nodes_by_kind = [sorted(node for node in budgets if budgets[node] == kind) for kind in kinds]
    beam_width = max(_MIN_BEAM, _EXTENSIONS // max(1, len(budgets) * len(kinds)))
    reach = functools.cache(lambda kind, position: sizes.farthest_cut(kinds[kind], position))
    farthest: _Chain = (0, ())
    chains: dict[_Counts, _Chain] = {(0,) * len(kinds): farthest}

    def rank(counts: _Counts) -> tuple[int, int, _Counts]:
        """Sort by the farthest cut, then by the least memory used."""
        spent = sum(count * kind.weight_bytes for count, kind in zip(counts, kinds, strict=True))
        return -chains[counts][0], spent, counts

    # Each round extends all chains by one node, until one reaches the end of the model.
    while chains and farthest[0] < len(sizes.cuts) - 1:
        shorter = chains
        chains = {}
        for used, (position, nodes) in shorter.items():
            for kind, alike in enumerate(nodes_by_kind):
                if used[kind] == len(alike):
                    continue
                reached = reach(kind, position)
                if reached == position:
                    continue
                counts = (*used[:kind], used[kind] + 1, *used[kind + 1 :])
                if counts not in chains or reached > chains[counts][0]:
                    chains[counts] = (reached, (*nodes, alike[used[kind]]))
        if len(chains) > beam_width:
            chains = {counts: chains[counts] for counts in sorted(chains, key=rank)[:beam_width]}
        farthest = max([farthest, *chains.values()], key=lambda chain: chain[0])
    cut_index, node_ids = farthest
    return sizes.cuts[cut_index], node_ids
