"""Derives memory and FLOPs from the weights of a model's layers, counted or estimated."""

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from pxd.planning.cost.formats import QuantizationScheme
from pxd.planning.model import MAX_SIZE, Experts, ModelCost


@dataclass
class LayerWeights:
    """A layer's weights: their `size` in bytes, and how many `parameters` are `quantized`.

    The `expert_` fields are the part that belongs to all routed experts together.
    """

    size: int = 0
    parameters: int = 0
    quantized: int = 0
    expert_size: int = 0
    expert_parameters: int = 0


def with_weights(
    cost: ModelCost, layers: Sequence[LayerWeights], formats: QuantizationScheme
) -> ModelCost:
    """Return `cost` with the sizes and FLOPs of `layers`. Expert counts come from `cost`."""
    # For layers that have expert tensors although the config calls them dense.
    default_counts = max(filter(None, cost.experts), key=lambda counts: counts.total, default=None)
    experts: list[Experts | None] = []
    active_parameters = []
    for layer, counts in zip(layers, cost.experts, strict=True):
        counts = counts or default_counts
        if counts is None or not layer.expert_size:
            experts.append(None)
            active_parameters.append(layer.parameters)
            continue
        idle = layer.expert_parameters * (counts.total - counts.active) // counts.total
        experts.append(replace(counts, bytes_each=layer.expert_size // counts.total))
        active_parameters.append(layer.parameters - idle)
    stored_bytes = max(1, sum(layer.size for layer in layers))
    parameters = sum(layer.parameters for layer in layers)
    is_quantized = any(layer.quantized for layer in layers)
    # How much the weights grow when dequantized. `ModelCost` accepts 1 to 1000.
    expansion = formats.unquantized.num_bytes(parameters) / stored_bytes if is_quantized else 1.0
    return replace(
        cost,
        layer_bytes=tuple(layer.size for layer in layers),
        layer_flops=tuple(2 * count for count in active_parameters),
        experts=tuple(experts),
        expansion=min(max(1.0, expansion), 1000.0),
    )


def check_size_limits(cost: ModelCost) -> ModelCost:
    """Return `cost` unchanged. Raises ValueError if no machine could ever hold or compute it."""
    sizes = (*cost.layer_bytes, cost.embedding_bytes, cost.lm_head_bytes, *cost.state_bytes)
    flops = (*cost.layer_flops, *cost.attention_flops, cost.lm_head_flops)
    if sum(sizes) > MAX_SIZE or sum(flops) > MAX_SIZE:
        raise ValueError("the configuration describes a model of more than 2^60 bytes or FLOPs")
    return cost
