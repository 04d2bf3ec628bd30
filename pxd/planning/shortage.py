"""Explains why a model does not fit on the cluster, and how much more memory it needs."""

import math
from collections.abc import Sequence

from pxd.planning.capacity import StageSizes, left_over
from pxd.planning.model import NodeOffer, PlanSettings, Shortage

_GIB = 1 << 30


def explain_shortage(
    sizes: StageSizes, offers: Sequence[NodeOffer], settings: PlanSettings, reached: int
) -> Shortage:
    """Why the best chain of these offers ends at layer `reached` and not at the last."""
    layers = sizes.model.layers
    offered = sum(left_over(offer, settings) for offer in offers)
    # Some nodes hold weights in a wider dtype than the files have.
    stored = sum(left_over(offer, settings) / offer.expansion for offer in offers)
    expansion = offered / stored if stored else 1.0
    needed, missing = (_memory_from(sizes, settings, start, expansion) for start in (0, reached))
    allowed = sum(layers if o.max_layers is None else min(layers, o.max_layers) for o in offers)
    several = len(offers) > 1
    nodes = f"{len(offers)} nodes" if several else "node"
    offer = f"the {nodes} offer" if several else f"the {nodes} offers"
    left = f"{layers - reached} of {layers} layer{'s' if layers > 1 else ''}"
    if not offers:
        [needs] = in_gib(needed)
        reason = f"the model needs {needs} of memory and no node offers any"
    elif needed > offered:
        missing = needed - offered
        needs, has, lacks = in_gib(needed, offered, missing)
        reason = f"the model needs {needs} of memory, {offer} {has}: {lacks} are missing"
    elif allowed < layers:
        limited = f"the {nodes} {'are' if several else 'is'} limited to {allowed}"
        reason = f"{left} do not fit: {limited} by `--max-layers`"
    else:
        needs, has, lacks = in_gib(needed, offered, missing)
        reason = (
            f"the model needs {needs} of memory and {offer} {has}, but {left} ({lacks}) do not "
            "fit, however it is divided"
        )
    return Shortage(missing, layers - reached, reason)


def in_gib(*sizes: int) -> list[str]:
    """Sizes in GiB, all with as many decimals as the smallest needs for two significant digits."""
    smallest = min((size for size in sizes if size), default=_GIB) / _GIB
    exponent = int(f"{smallest:.1e}".partition("e")[2])
    decimals = min(9, max(1, 1 - exponent))
    return [f"{size / _GIB:.{decimals}f} GiB" for size in sizes]


def _memory_from(sizes: StageSizes, settings: PlanSettings, start: int, expansion: float) -> int:
    """Offered memory of which the shares would hold the layers from `start` on."""
    end = sizes.model.layers
    weights = sizes.weights(start, end) * expansion / settings.weight_share
    kv = sizes.min_kv(start, end) / settings.kv_share
    return math.ceil(max(weights, kv))
