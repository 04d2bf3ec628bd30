"""Says which nodes offer too little memory for any stage."""

import math
from collections import defaultdict
from typing import NamedTuple

from pxd.cluster.plans import Plan
from pxd.planning.capacity import StageSizes, overhead_bytes
from pxd.views.shortage import format_gib_rounded_up, format_gib_with_same_decimals


class _Shortfall(NamedTuple):
    """What one device lacks to run the smallest stage of one model."""

    missing_bytes: int
    """0 or less if the stage fits."""
    offered_bytes: int
    model_name: str


def find_undersized_nodes(plan: Plan) -> dict[str, str]:
    """Return an explanation for each node that can hold no layer of any planned model."""
    shortfalls_by_node: defaultdict[str, list[_Shortfall]] = defaultdict(list)
    for model in plan.models:
        if model.replan_inputs is None:
            continue
        inputs = model.replan_inputs.inputs
        sizes = StageSizes(
            inputs.model, inputs.settings.min_kv_tokens, inputs.settings.min_requests
        )
        layer_sizes = (
            (sizes.weight_bytes(layer, layer + 1), sizes.min_kv_bytes(layer, layer + 1))
            for layer in range(inputs.model.layers)
        )
        # The smallest possible stage: the model's smallest layer, with a minimal KV cache.
        weight_bytes, kv_bytes = min(layer_sizes, key=sum)
        for offer in inputs.offers:
            # `expansion` is the factor by which weights grow when the device's executor loads them.
            needed = (
                overhead_bytes(offer, inputs.settings)
                + math.ceil(weight_bytes * offer.expansion)
                + kv_bytes
            )
            shortfalls_by_node[offer.node].append(
                _Shortfall(needed - offer.memory, offer.memory, model.name)
            )
    reasons = {}
    for node_id, shortfalls in shortfalls_by_node.items():
        # The node's best case: the device and model that lack the least.
        missing, offered, name = min(shortfalls)
        if missing > 0:
            _, missing_text = format_gib_rounded_up(offered, missing)
            offered_text = format_gib_with_same_decimals(offered, missing_text)
            reasons[node_id] = (
                f"it holds no layers: pxd's own processes and one layer of {name} need "
                f"{missing_text} more than the {offered_text} that it offers; "
                "raise its `--memory`"
            )
    return reasons
