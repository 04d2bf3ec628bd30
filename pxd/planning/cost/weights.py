"""Derives memory and FLOPs from the weights of a model's layers, counted or estimated."""

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from pxd.planning.cost.formats import WeightSizes
from pxd.planning.model import MAX_SIZE, ModelCost


@dataclass
class LayerWeights:
    """A layer's bytes and parameters, how many of those are `quantized`, and the part of both that
    its routed experts have together."""

    size: int = 0
    parameters: int = 0
    quantized: int = 0
    expert_size: int = 0
    expert_parameters: int = 0


def with_weights(
    cost: ModelCost, layers: Sequence[LayerWeights], formats: WeightSizes
) -> ModelCost:
    """The same model with these layers. Of its `experts`, only the counts are read."""
    routing = max(filter(None, cost.experts), key=lambda each: each.total, default=None)
    experts = []
    active = []
    for layer, counts in zip(layers, cost.experts, strict=True):
        counts = (counts or routing) if layer.expert_size else None
        idle = counts and layer.expert_parameters * (counts.total - counts.active) // counts.total
        experts.append(counts and replace(counts, bytes_each=layer.expert_size // counts.total))
        active.append(layer.parameters - (idle or 0))
    stored = max(1, sum(layer.size for layer in layers))
    parameters = sum(layer.parameters for layer in layers)
    is_quantized = any(layer.quantized for layer in layers)
    expansion = formats.plain.size(parameters) / stored if is_quantized else 1.0
    return replace(
        cost,
        layer_bytes=tuple(layer.size for layer in layers),
        layer_flops=tuple(2 * each for each in active),
        experts=tuple(experts),
        expansion=min(max(1.0, expansion), 1000.0),
    )


def within_bounds(cost: ModelCost) -> ModelCost:
    """The same cost. Raises ValueError where no machine could ever hold or compute it."""
    sizes = (*cost.layer_bytes, cost.embedding_bytes, cost.lm_head_bytes, *cost.state_bytes)
    flops = (*cost.layer_flops, *cost.attention_flops, cost.lm_head_flops)
    if sum(sizes) > MAX_SIZE or sum(flops) > MAX_SIZE:
        raise ValueError("the configuration describes a model of more than 2^60 bytes or FLOPs")
    return cost
