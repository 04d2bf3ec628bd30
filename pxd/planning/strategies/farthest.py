"""Finds the order of nodes that holds the most layers, to decide whether a model fits at all.

Layers of unequal size make this a packing problem. It is solved by dynamic programming over the set
of nodes used, where nodes with equal budgets are interchangeable. Each set keeps only the chain
that gets farthest, which is exact because a stage that starts later never ends earlier.

Up to 12 different nodes are searched exactly. Beyond that, this becomes a beam search.
"""

from collections.abc import Mapping
from typing import NamedTuple

from pxd.planning.capacity import Budget, StageSizes

_EXTENSIONS = 250_000
"""Roughly how many times a search may extend a chain by a node. This sets the beam width."""
_MIN_BEAM = 16

_Counts = tuple[int, ...]
"""How many nodes of each distinct budget a chain uses."""


class FarthestChain(NamedTuple):
    """Nodes that, in this order, hold layers [0, end_layer). Each holds at least one layer."""

    end_layer: int
    node_ids: tuple[str, ...]


class _Chain(NamedTuple):
    end_cut: int
    """An index into `StageSizes.cuts`, the layer boundaries at which the model may be split."""
    node_ids: tuple[str, ...]


def find_farthest_chain(sizes: StageSizes, budgets: Mapping[str, Budget]) -> FarthestChain:
    """Return the chain that holds the most layers. The order of `budgets` does not matter."""
    return _ChainSearch(sizes, budgets).run()


class _ChainSearch:
    def __init__(self, sizes: StageSizes, budgets: Mapping[str, Budget]) -> None:
        self._sizes = sizes
        self._distinct_budgets = sorted(set(budgets.values()), reverse=True)
        self._nodes_by_budget = [
            sorted(node for node in budgets if budgets[node] == budget)
            for budget in self._distinct_budgets
        ]
        extensions_per_chain = max(1, len(budgets) * len(self._distinct_budgets))
        self._beam_width = max(_MIN_BEAM, _EXTENSIONS // extensions_per_chain)
        self._end_cut_cache: dict[tuple[int, int], int] = {}

    def run(self) -> FarthestChain:
        cuts = self._sizes.cuts
        best = _Chain(end_cut=0, node_ids=())
        chains = {(0,) * len(self._distinct_budgets): best}
        while chains and best.end_cut < len(cuts) - 1:
            chains = self._prune(self._extend_by_one_node(chains))
            best = max([best, *chains.values()], key=lambda chain: chain.end_cut)
        return FarthestChain(cuts[best.end_cut], best.node_ids)

    def _extend_by_one_node(self, chains: dict[_Counts, _Chain]) -> dict[_Counts, _Chain]:
        extended: dict[_Counts, _Chain] = {}
        for counts, chain in chains.items():
            for index, nodes in enumerate(self._nodes_by_budget):
                num_used = counts[index]
                if num_used == len(nodes):
                    continue
                end_cut = self._find_end_cut(index, chain.end_cut)
                if end_cut == chain.end_cut:
                    continue
                new_counts = (*counts[:index], num_used + 1, *counts[index + 1 :])
                if new_counts not in extended or end_cut > extended[new_counts].end_cut:
                    extended[new_counts] = _Chain(end_cut, (*chain.node_ids, nodes[num_used]))
        return extended

    def _find_end_cut(self, budget_index: int, start_cut: int) -> int:
        key = budget_index, start_cut
        if key not in self._end_cut_cache:
            budget = self._distinct_budgets[budget_index]
            self._end_cut_cache[key] = self._sizes.farthest_cut(budget, start_cut)
        return self._end_cut_cache[key]

    def _prune(self, chains: dict[_Counts, _Chain]) -> dict[_Counts, _Chain]:
        """Keep the chains that get farthest, and among those the ones that use the least memory."""
        if len(chains) <= self._beam_width:
            return chains
        ranked = sorted(
            chains, key=lambda counts: (-chains[counts].end_cut, self._total_bytes(counts), counts)
        )
        return {counts: chains[counts] for counts in ranked[: self._beam_width]}

    def _total_bytes(self, counts: _Counts) -> int:
        pairs = zip(counts, self._distinct_budgets, strict=True)
        return sum(count * budget.weight_bytes for count, budget in pairs)
