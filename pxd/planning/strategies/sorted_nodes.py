"""Sorts nodes canonically and computes their capacities for the classic layer allocators.

Capacities count pieces: what lies between neighboring cuts, so a layer where a model may be cut
anywhere. They are exact for equal pieces. For unequal ones there are two estimates: by the mean
piece, which may promise too much, and by the largest, which never does.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise

import msgspec

from pxd.planning.capacity import Budget, StageSizes, compute_budget
from pxd.planning.model import DeviceOffer, ModelCost, Placement, PlanSettings
from pxd.planning.problem import fill_in_speeds
from pxd.planning.strategies.given_order import split_exactly, split_near_targets, water_fill


class Capacity(msgspec.Struct, frozen=True):
    """How many pieces a node holds in each position of a pipeline.

    The first stage also needs memory for the embedding, and the last for `lm_head`. The counts may
    exceed the model's pieces, so that the larger of two sufficient nodes sorts first.
    """

    as_middle: int
    as_first: int
    as_last: int
    as_only_stage: int


class SortedNodes:
    """Nodes that can hold anything, by capacity descending, then by id.

    `nodes` and `capacities` go together. With `assume_largest` the largest piece counts, not the
    mean. Raises ValueError for two offers of one node.
    """

    def __init__(
        self,
        model: ModelCost,
        offers: Sequence[DeviceOffer],
        settings: PlanSettings,
        *,
        assume_largest: bool = False,
    ) -> None:
        if len({offer.id for offer in offers}) != len(offers):
            raise ValueError("two offers of the same node")
        self._sizes = StageSizes(model, settings.min_kv_tokens, settings.min_requests)
        self.num_pieces = len(self._sizes.cuts) - 1
        required = _total_requirements(self._sizes, assume_largest=assume_largest)
        budgets = {offer.id: compute_budget(offer, model, settings) for offer in offers}
        capacities = {
            node: _compute_capacity(budget, model, self.num_pieces, required)
            for node, budget in budgets.items()
        }
        usable = [offer for offer in offers if capacities[offer.id].as_middle > 0]
        usable.sort(key=lambda offer: (-capacities[offer.id].as_middle, offer.id))
        self.nodes = tuple(offer.id for offer in usable)
        self.capacities = tuple(capacities[node] for node in self.nodes)
        self._budgets = [budgets[node] for node in self.nodes]
        self._tflops = [tflops for tflops, _ in fill_in_speeds(usable)]

    def place_layers(self, members: Sequence[int]) -> Placement | None:
        """Return a pipeline over the nodes with these indices, in this order.

        Nodes get layers in proportion to their compute, as far as memory allows. Returns None if no
        split fits them, each with at least one layer.
        """
        budgets = [self._budgets[index] for index in members]
        speeds = [self._tflops[index] for index in members]
        # Try the fast heuristic first, and then the exact search.
        ranges = split_near_targets(self._sizes, budgets, self._target_ends(members, speeds))
        if ranges is None:
            ranges = split_exactly(self._sizes, budgets, speeds)
        if ranges is None:
            return None
        return tuple((self.nodes[i], *span) for i, span in zip(members, ranges, strict=True))

    def _target_ends(self, members: Sequence[int], speeds: Sequence[float]) -> list[int]:
        """Return the ends of the stages if all pieces were equal, as indices of cuts."""
        sizes = [self.capacities[node] for node in members]
        capacities = [size.as_middle for size in sizes]
        capacities[0] = sizes[0].as_first
        capacities[-1] = sizes[-1].as_last
        if len(sizes) == 1:
            capacities = [sizes[0].as_only_stage]
        capacities = [min(capacity, self.num_pieces) for capacity in capacities]
        counts = water_fill(capacities, speeds, self.num_pieces)
        if counts is None or 0 in counts:
            # Somebody would get nothing, or unequal pieces fit although the estimate says no.
            at_least_one = [max(1, capacity) for capacity in capacities]
            counts = water_fill(at_least_one, speeds, self.num_pieces, minimum=1)
        return list(accumulate(counts or capacities))


def _total_requirements(sizes: StageSizes, *, assume_largest: bool) -> Budget:
    """Return what all pieces need, without the ends. `assume_largest` counts each as the
    largest."""
    # Each total is (number of ranges) * (largest range). With one range, that is the exact total.
    pieces = list(pairwise(sizes.cuts)) if assume_largest else [(0, sizes.model.layers)]
    return Budget(
        weight_bytes=len(pieces)
        * max(1, *(sum(sizes.model.layer_bytes[start:end]) for start, end in pieces)),
        kv_bytes=len(pieces) * max(sizes.min_kv_bytes(start, end) for start, end in pieces),
        max_layers=len(pieces) * max(end - start for start, end in pieces),
    )


def _compute_capacity(budget: Budget, model: ModelCost, pieces: int, required: Budget) -> Capacity:
    """Count the pieces that fit into `budget`, given that all `pieces` together need `required`."""
    # Each resource allows `pieces * available / required` pieces, and the scarcest one decides.
    limits = [budget.kv_bytes * pieces // required.kv_bytes] if required.kv_bytes else []
    if budget.max_layers < model.layers:
        limits.append(budget.max_layers * pieces // required.max_layers)

    def count_pieces(*, embedding: bool, lm_head: bool) -> int:
        non_layer_bytes = model.non_layer_bytes(embedding=embedding, lm_head=lm_head)
        if embedding:
            # The vision encoder is not dequantized, so cancel the `expansion` that is applied
            # below.
            non_layer_bytes += int(model.vision_bytes / budget.expansion)
        by_weights = (budget.weight_bytes - non_layer_bytes) * pieces // required.weight_bytes
        by_total = (budget.total_bytes - non_layer_bytes * budget.expansion) * pieces
        by_total //= required.weight_bytes * budget.expansion + required.kv_bytes
        return max(0, min([by_weights, int(by_total), *limits]))

    return Capacity(
        as_middle=count_pieces(embedding=False, lm_head=False),
        as_first=count_pieces(embedding=True, lm_head=False),
        as_last=count_pieces(embedding=False, lm_head=True),
        as_only_stage=count_pieces(embedding=True, lm_head=True),
    )
