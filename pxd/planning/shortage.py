"""Explains why a model does not fit on the cluster, and how much more memory it needs."""

import math

from msgspec.structs import replace

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.planning.capacity import StageSizes, fixed_bytes
from pxd.planning.context import MIN_CONTEXT, max_context
from pxd.planning.fallbacks import holds_model, with_fallbacks
from pxd.planning.model import ModelCost, PlanSettings, Shortage
from pxd.planning.result import PlanInputs

_GIB = 1 << 30


def explain_shortage(inputs: PlanInputs, sizes: StageSizes, reached: int) -> Shortage:
    """Why the best chain of the offers ends at layer `reached` and not at the last."""
    offers, settings, layers = inputs.offers, inputs.settings, sizes.model.layers
    if sizes.model.encoder and len(offers) > 1:
        largest = max(offers, key=lambda o: (o.memory - o.taken - fixed_bytes(o, settings), o.id))
        alone = explain_shortage(replace(inputs, offers=(largest,)), sizes, 0)
        return replace(alone, reason=f"an encoder runs on one node; on the largest, {alone.reason}")
    free = [max(0, offer.memory - offer.taken) for offer in offers]
    offered = sum(free)
    # Some nodes hold weights in a wider dtype than the files have.
    stored = sum(size / offer.expansion for size, offer in zip(free, offers, strict=True))
    expansion = offered / stored if stored else 1.0
    needed, missing = (_memory_from(sizes, settings, start, expansion) for start in (0, reached))
    fixed = [fixed_bytes(offer, settings) for offer in offers]
    # A node that is too small for any stage is of no use, and the first that grows needs it all.
    needed += sum(map(min, free, fixed))
    needed += max(0, min((own - size for size, own in zip(free, fixed, strict=True)), default=0))
    allowed = _allowed_layers(inputs)
    count = len({offer.node for offer in offers})
    several = count > 1
    nodes = f"{count} nodes" if several else "node"
    offer = f"the {nodes} offer" if several else f"the {nodes} offers"
    total = sum(each.memory for each in offers)
    left = f"{layers - reached} of {layers} layer{'s' if layers > 1 else ''}"
    tokens = settings.min_kv_tokens
    memory = (
        f"of memory for a context of {tokens:,} tokens" if tokens > MIN_CONTEXT else "of memory"
    )
    if not offers:
        [needs] = in_gib(needed)
        reason = f"the model needs {needs} {memory} and no node offers any"
    elif needed > offered:
        missing = needed - offered
        needs, has, lacks = _sizes_in_words(needed, total, offered, missing)
        reason = f"the model needs {needs} {memory}, {offer} {has}: {lacks} are missing"
    elif any(offer.left_out for offer in offers):
        reason = "no pipeline can be made with the layers that are fixed"
    elif allowed < layers:
        limited = f"the {nodes} {'are' if several else 'is'} limited to {allowed}"
        reason = f"{left} do not fit: {limited} by `--max-layers`"
    else:
        needs, has, lacks = _sizes_in_words(needed, total, offered, missing)
        reason = (
            f"the model needs {needs} {memory} and {offer} {has}, but {left} ({lacks}) do not "
            "fit, however it is divided"
        )
    if tokens > MIN_CONTEXT and (fitting := max_context(inputs, BLOCK_TOKENS, tokens)):
        reason += f"; `--context {min(fitting, sizes.model.context or fitting)}` would fit"
    return Shortage(missing, layers - reached, reason)


def _allowed_layers(inputs: PlanInputs) -> int:
    """How many layers `--max-layers` lets the nodes hold together."""
    layers, limits = inputs.model.layers, (offer.max_layers for offer in inputs.offers)
    return sum(layers if limit is None else min(layers, limit) for limit in limits)


def advise_no_vision(inputs: PlanInputs, text: ModelCost) -> str:
    """What `--no-vision` does for a model that does not fit, and then costs `text`. Empty if it has
    no vision encoder, or if limits on layers are in the way."""
    if inputs.model.vision is None or _allowed_layers(inputs) < inputs.model.layers:
        return ""
    if holds_model(with_fallbacks(replace(inputs, model=text))):
        return "it would fit with `--no-vision`"
    if any(offer.left_out for offer in inputs.offers):
        return ""
    return f"`--no-vision` saves {in_gib(inputs.model.vision_bytes)[0]} of that"


def _sizes_in_words(needed: int, total: int, free: int, missing: int) -> tuple[str, str, str]:
    """What is needed, offered and missing. The offer is the one that the table of nodes shows."""
    needs, _, lacks = in_gib(needed, free, missing)
    has, left = (rounded_like(size, lacks) for size in (total, free))
    return needs, has if has == left else f"{has}, of which other models leave {left}", lacks


def rounded_like(size: int, other: str) -> str:
    """A size in GiB, rounded to the nearest number with as many decimals as `other` has."""
    decimals = len(other.removesuffix(" GiB").partition(".")[2])
    return f"{size / _GIB:.{decimals}f} GiB"


def in_gib(*sizes: int) -> list[str]:
    """Sizes in GiB, all with as many decimals as the smallest needs for two significant digits.
    They are rounded up, so that adding what is said to be missing is enough."""
    smallest = min((size for size in sizes if size), default=_GIB) / _GIB
    exponent = int(f"{smallest:.1e}".partition("e")[2])
    decimals = min(9, max(1, 1 - exponent))
    scale = 10**decimals
    return [f"{-(-size * scale // _GIB) / scale:.{decimals}f} GiB" for size in sizes]


def _memory_from(sizes: StageSizes, settings: PlanSettings, start: int, expansion: float) -> int:
    """Offered memory that would hold the weights and KV of the layers from `start` on."""
    end = sizes.model.layers
    weights = sizes.resident(start, end, expansion) / settings.weight_share
    kv = sizes.min_kv(start, end) / settings.kv_share
    return math.ceil(max(weights, kv) if settings.has_ratios else weights + kv)
