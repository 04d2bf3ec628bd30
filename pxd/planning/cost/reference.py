"""Implements the cost model of Parallax v0.1.2, which assumes identical layers.

`pxd plan` accepts its fields instead of a config.json, and public test vectors are defined by it.
What it gets wrong (the FLOPs of experts) is corrected.
"""

import math
from typing import Annotated, Any

import msgspec

from pxd.planning.cluster_file import format_validation_error
from pxd.planning.cost.weights import check_size_limits
from pxd.planning.model import Experts, ModelCost

Size = Annotated[int, msgspec.Meta(ge=1, le=1 << 24)]
ElementBytes = Annotated[float, msgspec.Meta(ge=1 / 16, le=16)]


class CostFields(msgspec.Struct, frozen=True, kw_only=True):
    """A model of equal layers by its dimensions; sizes of elements in bytes, 0.5 for 4 bits.

    `read_cost_fields` checks ranges. Without `head_size` it is hidden / heads.
    """

    hidden_dim: Size
    intermediate_dim: Size
    num_attention_heads: Size
    num_kv_heads: Size
    vocab_size: Annotated[int, msgspec.Meta(ge=1, le=1 << 26)]
    num_layers: Annotated[int, msgspec.Meta(ge=1, le=2000)]
    head_size: Size | None = None
    ffn_num_projections: Annotated[int, msgspec.Meta(ge=1, le=16)] = 3
    num_local_experts: Size | None = None
    num_experts_per_tok: Size | None = None
    moe_intermediate_dim: Size | None = None
    tie_embedding: bool = False
    param_bytes_per_element: ElementBytes = 2
    mlx_param_bytes_per_element: ElementBytes = 2
    cache_bytes_per_element: ElementBytes = 2
    embedding_bytes_per_element: ElementBytes = 2
    qk_nope_head_dim: Size | None = None
    qk_rope_head_dim: Size | None = None

    def __post_init__(self) -> None:
        if self.num_experts_per_tok and not self.num_local_experts:
            raise ValueError("num_experts_per_tok needs num_local_experts")
        if self.num_local_experts and (self.num_experts_per_tok or 1) > self.num_local_experts:
            raise ValueError("num_experts_per_tok is more than num_local_experts")
        if self.head_size is None and self.num_attention_heads > self.hidden_dim:
            raise ValueError("num_attention_heads is more than hidden_dim")

    @property
    def value_size(self) -> int:
        return self.head_size or self.hidden_dim // self.num_attention_heads

    @property
    def key_size(self) -> int:
        if self.qk_nope_head_dim is not None and self.qk_rope_head_dim is not None:
            return self.qk_nope_head_dim + self.qk_rope_head_dim
        return self.value_size


def read_cost_fields(data: Any) -> CostFields:
    """Read the fields from a JSON object, ignoring unknown keys.

    Raises ValueError, in one line that names the field.
    """
    try:
        return msgspec.convert(data, CostFields)
    except msgspec.ValidationError as error:
        raise ValueError(format_validation_error(error)) from error


def to_model_cost(fields: CostFields, *, mlx: bool = False) -> ModelCost:
    """Convert the fields to the planner's `ModelCost`.

    With `mlx`, weights take `mlx_param_bytes_per_element`. Raises ValueError if the model is
    impossibly large.
    """
    layers = fields.num_layers
    hidden = fields.hidden_dim
    heads = fields.num_attention_heads
    bytes_per_weight = fields.param_bytes_per_element
    mlx_size_ratio = fields.mlx_param_bytes_per_element / bytes_per_weight if mlx else 1.0
    kv_elements = fields.num_kv_heads * (fields.key_size + fields.value_size)
    attention_parameters = hidden * (2 * heads * fields.value_size + kv_elements)
    width = fields.moe_intermediate_dim or fields.intermediate_dim
    # The parameters of one expert, or of the whole MLP in a dense model.
    ffn = fields.ffn_num_projections * hidden * width
    num_experts = fields.num_local_experts or 1
    num_active = fields.num_experts_per_tok or num_experts
    experts = Experts(num_experts, num_active, round(bytes_per_weight * ffn * mlx_size_ratio))
    layer_bytes = round(
        bytes_per_weight * attention_parameters + bytes_per_weight * ffn * num_experts
    )
    embedding_bytes = round(fields.embedding_bytes_per_element * fields.vocab_size * hidden)
    cost = ModelCost(
        layer_bytes=(round(layer_bytes * mlx_size_ratio),) * layers,
        embedding_bytes=embedding_bytes,
        lm_head_bytes=embedding_bytes,
        tied=fields.tie_embedding,
        kv_bytes_per_token=(math.ceil(fields.cache_bytes_per_element * kv_elements),) * layers,
        splits=tuple(range(1, layers)),
        layer_flops=(2 * (attention_parameters + ffn * num_active),) * layers,
        attention_flops=(2 * heads * (fields.key_size + fields.value_size),) * layers,
        experts=(experts if fields.num_local_experts else None,) * layers,
        lm_head_flops=2 * hidden * fields.vocab_size,
        hidden_size=hidden,
    )
    return check_size_limits(cost)
