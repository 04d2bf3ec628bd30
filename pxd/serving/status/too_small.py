"""Says which nodes offer too little memory for any stage."""

import math
from collections import defaultdict

from pxd.cluster.plans import Plan
from pxd.planning.capacity import StageSizes, fixed_bytes
from pxd.views.shortage import in_gib, rounded_like


def too_small(plan: Plan) -> dict[str, str]:
    """By node, why it can hold no layer of any of the plan's models."""
    needs: defaultdict[str, list[tuple[int, int, str]]] = defaultdict(list)
    for model in plan.models:
        if model.basis is None:
            continue
        inputs = model.basis.inputs
        sizes = StageSizes(inputs.model, inputs.settings.min_kv_tokens)
        weights, kv = min(
            ((sizes.weights(n, n + 1), sizes.min_kv(n, n + 1)) for n in range(inputs.model.layers)),
            key=sum,
        )
        for offer in inputs.offers:
            needed = fixed_bytes(offer, inputs.settings) + math.ceil(weights * offer.expansion) + kv
            needs[offer.node].append((needed - offer.memory, offer.memory, model.name))
    reasons = {}
    for node, (missing, offered, name) in zip(needs, map(min, needs.values()), strict=True):
        if missing > 0:
            _, lacks = in_gib(offered, missing)
            has = rounded_like(offered, lacks)
            reasons[node] = (
                f"it holds no layers: pxd's own processes and one layer of {name} need {lacks} "
                f"more than the {has} that it offers; raise its `--memory`"
            )
    return reasons
