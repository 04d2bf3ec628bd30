"""Quantised models, from their configurations alone."""

from typing import Any

import pytest

from pxd.planning.cost.config import cost_from_config
from pxd.planning.model import ModelCost

DENSE: dict[str, Any] = {
    "model_type": "llama", "hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 2,
    "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 64, "vocab_size": 1000,
    "tie_word_embeddings": False,
}  # fmt: skip
MIXTURE: dict[str, Any] = {
    **DENSE, "model_type": "qwen3_moe", "num_experts": 4, "num_experts_per_tok": 2,
    "moe_intermediate_size": 128,
}  # fmt: skip
ATTENTION = 256 * 64 * (4 + 2 + 2 + 4)
MLP = 3 * 256 * 512
EXPERT = 3 * 256 * 128
ENDS = 1000 * 256


def model(base: dict[str, Any], **changes: Any) -> ModelCost:
    return cost_from_config({**base, **changes})


def hub(method: str, **options: Any) -> dict[str, Any]:
    return {"quantization_config": {"quant_method": method, **options}}


def test_mlx_quantisation_covers_embeddings_and_counts_scales_and_biases() -> None:
    quantised = model(DENSE, quantization={"bits": 4, "group_size": 64})
    assert quantised.layer_bytes[0] == (ATTENTION + MLP) * (4 / 8 + 4 / 64)
    assert quantised.embedding_bytes == quantised.lm_head_bytes == ENDS * (4 / 8 + 4 / 64)
    assert quantised.expansion == pytest.approx(2 / (4 / 8 + 4 / 64))
    assert model(DENSE).expansion == model(MIXTURE).expansion == 1
    mixture = model(MIXTURE, quantization={"bits": 8, "group_size": 64})
    assert mixture.expansion == pytest.approx(2 / (1 + 4 / 64))
    blocks = model(DENSE, quantization={"bits": 4, "group_size": 32, "mode": "mxfp4"})
    assert blocks.layer_bytes[0] == (ATTENTION + MLP) * (4 / 8 + 1 / 32)


def test_mxfp4_is_for_experts_only() -> None:
    quantised, plain = model(MIXTURE, **hub("mxfp4")), model(MIXTURE)
    assert quantised.layer_bytes[0] == plain.layer_bytes[0] - 4 * EXPERT * (2 - 4 / 8 - 1 / 32)
    one = quantised.experts[0]
    assert one is not None
    assert one.bytes_each == EXPERT * (4 / 8 + 1 / 32)


@pytest.mark.parametrize(
    ("quantisation", "per_weight"),
    [
        (hub("gptq", bits=4, group_size=128), 4 / 8 + 2.5 / 128),
        (hub("awq", bits=4, group_size=64), 4 / 8 + 2.5 / 64),
        (hub("gptq", bits=8, group_size=-1), 1),
        (hub("fp8", weight_block_size=[128, 128]), 1 + 4 / 128**2),
        (hub("modelopt", quant_algo="NVFP4"), 4 / 8 + 1 / 16),
        (hub("hqq", bits=4, group_size=64), 4 / 8 + 4 / 64),
        (hub("fp8", weight_block_size=[1 << 19] * 1000), 1),
        (hub("quite-new"), 2),  # better too much memory than too little
    ],
)
def test_hf_quant_methods_shrink_layers_but_not_embedding_or_lm_head(
    quantisation: dict[str, Any], per_weight: float
) -> None:
    quantised = model(DENSE, **quantisation)
    assert quantised.layer_bytes[0] == pytest.approx((ATTENTION + MLP) * per_weight, rel=1e-4)
    assert quantised.embedding_bytes == quantised.lm_head_bytes == ENDS * 2
    assert quantised.expansion == pytest.approx(2 / per_weight, rel=1e-4)


@pytest.mark.parametrize(
    ("quantisation", "complaint"),
    [
        ({"quantization": {"bits": 0}}, "bits"),
        ({"quantization": {"bits": "4"}}, "bits"),
        ({"quantization": {"bits": 4, "group_size": -7}}, "group_size"),
        ({"quantization": 4}, "quantization = 4"),
        (hub("compressed-tensors", config_groups=[1]), "config_groups"),
    ],
)
def test_invalid_quantisation_config_raises_error_naming_the_field(
    quantisation: dict[str, Any], complaint: str
) -> None:
    with pytest.raises(ValueError, match=complaint):
        model(DENSE, **quantisation)
