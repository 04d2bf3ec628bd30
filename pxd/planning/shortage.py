"""Works out why a model does not fit, and how much more memory it needs."""

import math
from collections.abc import Sequence

from msgspec.structs import replace

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.planning.capacity import StageSizes, budgets_of, fixed_bytes
from pxd.planning.context import MIN_CONTEXT, holds_model, max_context
from pxd.planning.fixed_layers import fixed_holders, has_fixed, stages_on
from pxd.planning.model import MAX_RANGES, ModelCost, NodeOffer, PlanSettings, Shortage
from pxd.planning.result import PlanInputs
from pxd.planning.strategies.farthest import farthest_placement


def find_shortage(inputs: PlanInputs) -> Shortage:
    """Why the offers hold no pipeline."""
    model, tokens = inputs.model, inputs.settings.min_kv_tokens
    sizes = StageSizes(model, tokens)
    shortage = _of_fixed_layers(inputs, sizes) if has_fixed(inputs) else _of_memory(inputs, sizes)
    if tokens <= MIN_CONTEXT:
        return shortage
    fitting = max_context(inputs, BLOCK_TOKENS, tokens)
    return replace(shortage, context=tokens, fitting_context=min(fitting, model.context or fitting))


def with_vision_saving(shortage: Shortage, inputs: PlanInputs, text: ModelCost) -> Shortage:
    """Add what it would do to leave the vision encoder out, so that the model costs `text`."""
    if inputs.model.vision is None:
        return shortage
    fits = holds_model(replace(inputs, model=text))
    helps = fits or shortage.code in ("memory", "division")
    is_limited = _allowed_layers(inputs) < text.layers
    saved = inputs.model.vision_bytes if helps and not is_limited else 0
    return replace(shortage, vision_bytes=saved, fits_without_vision=fits)


def _of_memory(inputs: PlanInputs, sizes: StageSizes) -> Shortage:
    offers, settings, layers = inputs.offers, inputs.settings, sizes.model.layers
    if (sizes.model.encoder or sizes.model.is_unsplittable_gguf) and len(offers) > 1:
        largest = max(offers, key=lambda o: (o.memory - o.taken - fixed_bytes(o, settings), o.id))
        return replace(_of_memory(replace(inputs, offers=(largest,)), sizes), one_node=True)
    reached, _ = farthest_placement(sizes, budgets_of(inputs))
    free = [_free(offer) for offer in offers]
    # Some nodes hold weights in a wider dtype than the files have.
    stored = sum(size / offer.expansion for size, offer in zip(free, offers, strict=True))
    expansion = sum(free) / stored if stored else 1.0
    needed, missing = (_memory_from(sizes, settings, start, expansion) for start in (0, reached))
    fixed = [fixed_bytes(offer, settings) for offer in offers]
    # A node that is too small for any stage is of no use, and the first that grows needs it all.
    needed += sum(map(min, free, fixed))
    needed += max(0, min((own - size for size, own in zip(free, fixed, strict=True)), default=0))
    allowed, is_short = _allowed_layers(inputs), needed > sum(free) or not offers
    return Shortage(
        code="memory" if is_short else "max-layers" if allowed < layers else "division",
        layers=layers,
        missing_layers=layers - reached,
        allowed_layers=allowed,
        missing_bytes=needed - sum(free) if is_short else missing,
        needed_bytes=needed,
        offered_bytes=sum(offer.memory for offer in offers),
        free_bytes=sum(free),
        nodes=len({offer.node for offer in offers}),
    )


def _of_fixed_layers(inputs: PlanInputs, sizes: StageSizes) -> Shortage:
    layers, holders, budgets = sizes.model.layers, fixed_holders(inputs), budgets_of(inputs)
    for node, start, end in holders:
        if not {start, end} <= {*sizes.cuts}:
            wrong = Shortage(code="layers-cut", layers=layers, node=node, ranges=((start, end),))
            return replace(wrong, code="layers-beyond") if end > layers else wrong
    if gaps := _gaps([(start, end) for _, start, end in holders], layers):
        count, ranges = sum(end - start for start, end in gaps), tuple(gaps[:MAX_RANGES])
        return Shortage(code="layers-missing", layers=layers, missing_layers=count, ranges=ranges)
    for (node, start, end), devices in holders.items():
        if stages_on(devices, start, end, sizes, budgets):
            continue
        offers = [offer for offer in inputs.offers if offer.node == node]
        allowed = sum(budgets[device].layers for device in devices)
        needed = sizes.resident(start, end, offers[0].expansion) + sizes.min_kv(start, end)
        needed += sum(fixed_bytes(offer, inputs.settings) for offer in offers)
        return Shortage(
            code="layers-limit" if allowed < end - start else "layers-memory",
            layers=layers,
            missing_layers=end - start,
            allowed_layers=allowed,
            # If only its division among the devices fails, room for one more layer is missing.
            missing_bytes=max(0, needed - sum(map(_free, offers))) or sizes.weights(end - 1, end),
            needed_bytes=needed,
            offered_bytes=sum(offer.memory for offer in offers),
            free_bytes=sum(map(_free, offers)),
            node=node,
            ranges=((start, end),),
        )
    return Shortage(code="layers-overlap", layers=layers)


def _gaps(ranges: Sequence[tuple[int, int]], layers: int) -> list[tuple[int, int]]:
    gaps, reached = [], 0
    for start, end in (*sorted(ranges), (layers, layers)):
        gaps += [(reached, start)] * (reached < start)
        reached = max(reached, end)
    return gaps


def _free(offer: NodeOffer) -> int:
    return max(0, offer.memory - offer.taken)


def _allowed_layers(inputs: PlanInputs) -> int:
    """How many layers `--max-layers` lets the nodes hold together."""
    layers, limits = inputs.model.layers, (offer.max_layers for offer in inputs.offers)
    return sum(layers if limit is None else min(layers, limit) for limit in limits)


def _memory_from(sizes: StageSizes, settings: PlanSettings, start: int, expansion: float) -> int:
    """Offered memory that would hold the weights and KV of the layers from `start` on."""
    end = sizes.model.layers
    weights = sizes.resident(start, end, expansion) / settings.weight_share
    kv = sizes.min_kv(start, end) / settings.kv_share
    return math.ceil(max(weights, kv) if settings.has_ratios else weights + kv)
