"""The latency model of Parallax v0.1.2, which its public vectors are defined by."""

import math

import msgspec

from pxd.planning.cost.reference import CostFields, to_model_cost

_LOAD_MS = 0.05


def expected_experts(fields: CostFields, tokens: int) -> int:
    """How many different experts `tokens` tokens use; 1 where there are none to choose from."""
    total, active = fields.num_local_experts, fields.num_experts_per_tok
    if not total or not active:
        return 1
    return int(total * (1 - (1 - active / total) ** tokens))


def layer_io_bytes(fields: CostFields, batch: int, target: int, source: int) -> int:
    """What one layer reads for `target` tokens each of `batch` sequences `source` long."""
    experts = expected_experts(fields, batch * target)
    cost = to_model_cost(fields)
    ffn = fields.ffn_num_projections * fields.hidden_dim * fields.intermediate_dim
    ffn_bytes = round(fields.param_bytes_per_element * ffn)
    attention_bytes = cost.layer_bytes[0] - ffn_bytes * (fields.num_local_experts or 1)
    return ffn_bytes * experts + cost.kv_bytes_per_token[0] * batch * source + attention_bytes


def layer_flops(fields: CostFields, batch: int, target: int, source: int) -> int:
    """As the reference counts: each token pays for every expert that the batch uses."""
    hidden = fields.hidden_dim
    kv_dims = fields.num_kv_heads * (fields.key_size + fields.value_size)
    projections = 4 * hidden**2 + 2 * hidden * kv_dims
    ffn = 2 * fields.ffn_num_projections * hidden * fields.intermediate_dim
    ffn *= expected_experts(fields, batch * target)
    return batch * target * (projections + 4 * hidden * source + ffn)


class ReferenceStage(msgspec.Struct, frozen=True, kw_only=True):
    """What the reference knows of a node with layers: fp16 TFLOP/s, GB/s, requests, latency in ms.

    `measured_ms` per layer beats the roofline. `sequence` is the longest that it serves.
    """

    layers: int
    embedding: bool
    head: bool
    tflops: float
    bandwidth: float
    requests: int = 0
    max_requests: int = 16
    sequence: int = 4096
    measured_ms: float | None = None


def layer_latency_ms(fields: CostFields, stage: ReferenceStage) -> float:
    """Mean latency of one of the stage's layers in ms, the model's ends shared out among them.

    Infinite when the stage is overloaded. The reference adds it once per node, not per layer.
    """
    if stage.requests >= stage.max_requests:
        return math.inf
    if stage.measured_ms is not None:
        return stage.measured_ms + _LOAD_MS * stage.requests / stage.max_requests
    speed = quant_speedup(fields.param_bytes_per_element) * stage.tflops * 1e9

    def roofline(flops: int, size: int) -> float:
        return max(flops / speed, size / (stage.bandwidth * 1e6))

    shape = (stage.requests, 1, stage.sequence)
    layer = roofline(layer_flops(fields, *shape), layer_io_bytes(fields, *shape))
    cost = to_model_cost(fields)
    ends = roofline(
        cost.lm_head_flops * stage.head, cost.embedding_bytes * (stage.embedding + stage.head)
    )
    return (stage.layers * layer + ends) / stage.layers


def quant_speedup(element_bytes: float) -> float:
    """The speed of multiplying such weights, fp16 being 1, as the reference has it."""
    return max(0.1, (2 / element_bytes) * (0.8 if element_bytes < 2 else 1.0))
