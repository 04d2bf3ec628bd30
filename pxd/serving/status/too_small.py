"""Says which nodes offer too little memory for any stage."""

import math
from collections import defaultdict

from pxd.cluster.plans import Plan
from pxd.planning.capacity import StageSizes, fixed_bytes
from pxd.views.shortage import in_gib, rounded_like


def too_small(plan: Plan) -> dict[str, str]:
    """Return an explanation for each node that can hold no layer of any planned model."""
    needs: defaultdict[str, list[tuple[int, int, str]]] = defaultdict(list)
    for model in plan.models:
        if model.basis is None:
            continue
        inputs = model.basis.inputs
        sizes = StageSizes(inputs.model, inputs.settings.min_kv_tokens)
        layer_sizes = (
            (sizes.weights(layer, layer + 1), sizes.min_kv(layer, layer + 1))
            for layer in range(inputs.model.layers)
        )
        weights, kv = min(layer_sizes, key=sum)
        for offer in inputs.offers:
            needed = fixed_bytes(offer, inputs.settings) + math.ceil(weights * offer.expansion) + kv
            needs[offer.node].append((needed - offer.memory, offer.memory, model.name))
    reasons = {}
    for node, shortfalls in needs.items():
        missing, offered, name = min(shortfalls)
        if missing > 0:
            _, lacks = in_gib(offered, missing)
            has = rounded_like(offered, lacks)
            reasons[node] = (
                f"it holds no layers: pxd's own processes and one layer of {name} need {lacks} "
                f"more than the {has} that it offers; raise its `--memory`"
            )
    return reasons
