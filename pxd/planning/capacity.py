"""Works out how many layers of a model fit into a node's memory."""

import math
from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate, pairwise

import msgspec

from pxd.planning.model import ModelCost, NodeOffer, PlanSettings


class Budget(msgspec.Struct, frozen=True, order=True):
    """The limits of one node: bytes of stored weights, bytes of KV, number of layers."""

    weights: int
    kv: int
    layers: int


def budget_of(offer: NodeOffer, model: ModelCost, settings: PlanSettings) -> Budget:
    memory = left_over(offer, settings)
    limit = model.layers if offer.max_layers is None else min(offer.max_layers, model.layers)
    return Budget(
        weights=math.floor(memory * settings.weight_share / offer.expansion),
        kv=math.floor(memory * settings.kv_share),
        layers=limit,
    )


def max_copies(offers: Iterable[NodeOffer], model: ModelCost, settings: PlanSettings) -> int:
    """An upper bound on how many copies of the model these offers hold together."""
    budgets = [budget_of(offer, model, settings) for offer in offers]
    size = max(1, model.total_bytes)
    layers = max(1, model.layers)
    return min(
        sum(budget.weights for budget in budgets) // size,
        sum(budget.layers for budget in budgets) // layers,
    )


def left_over(offer: NodeOffer, settings: PlanSettings) -> int:
    """The offered bytes that remain after other models' stages, shares included."""
    share = settings.weight_share + settings.kv_share
    return max(0, offer.memory - math.ceil(offer.taken / share))


def layer_capacity(weights: int, model: ModelCost, *, embedding: bool, lm_head: bool) -> int:
    """Count the layers of mean size that fit into `weights` bytes beside these ends."""
    budget = weights - model.ends_bytes(embedding=embedding, lm_head=lm_head)
    return max(0, budget * model.layers // max(1, sum(model.layer_bytes)))


class StageSizes:
    """Sizes of any range of a model in constant time, and which ranges fit a budget."""

    def __init__(self, model: ModelCost, min_kv_tokens: int) -> None:
        """Raises ValueError when the model's vectors do not belong together."""
        if not model.is_consistent:
            raise ValueError("a model needs one or more layers and each value for each of them")
        self.model = model
        inner = {cut for cut in model.splits if 0 < cut < model.layers}
        self.cuts: tuple[int, ...] = (0, *sorted(inner), model.layers)
        self._weights = tuple(accumulate(model.layer_bytes, initial=0))
        states = model.state_bytes or (0,) * model.layers
        per_layer = zip(model.kv_bytes_per_token, states, strict=True)
        self._kv = tuple(
            accumulate((kv * min_kv_tokens + state for kv, state in per_layer), initial=0)
        )

    def weights(self, start: int, end: int) -> int:
        """Bytes of layers [start, end) and of the model's ends that come with them."""
        layers = self._weights[end] - self._weights[start]
        last = end == self.model.layers
        return layers + self.model.ends_bytes(embedding=start == 0, lm_head=last)

    def min_kv(self, start: int, end: int) -> int:
        """Bytes of KV and state that a request of `min_kv_tokens` takes in layers [start, end)."""
        return self._kv[end] - self._kv[start]

    def fits(self, budget: Budget, start: int, end: int) -> bool:
        return (
            end - start <= budget.layers
            and self.weights(start, end) <= budget.weights
            and self.min_kv(start, end) <= budget.kv
        )

    def reach(self, budget: Budget, position: int) -> int:
        """Index of the farthest cut that a stage from the cut at index `position` can get to."""
        start, last = self.cuts[position], len(self.cuts) - 1
        if position < last and self.fits(budget, start, self.cuts[last]):
            return last
        # The last cut is left out: it alone adds `lm_head`, so sizes below it grow steadily.
        inner = self.cuts[position + 1 : last]
        return position + bisect_left(
            inner, True, key=lambda end: not self.fits(budget, start, end)
        )

    def holds_any(self, budget: Budget) -> bool:
        """Whether the node could hold at least one piece between neighbouring cuts."""
        return any(self.fits(budget, start, end) for start, end in pairwise(self.cuts))
