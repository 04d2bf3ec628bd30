"""What models cost: published sizes, and each kind of layer (data/model_configs.json)."""

from typing import Any

import pytest

from pxd.planning.cost.config import cost_from_config
from pxd.planning.cost.tensors import StoredTensor, refine_with_tensors
from pxd.planning.model import ModelCost
from tests.planning.cost.model_configs import MODELS

GIB = 1 << 30


def config(name: str, **changes: Any) -> dict[str, Any]:
    return {**MODELS[name]["config"], **changes}


def cost(name: str, **changes: Any) -> ModelCost:
    return cost_from_config(config(name, **changes))


def total_bytes(model: ModelCost) -> int:
    return sum(model.layer_bytes) + model.non_layer_bytes()


UNUSUAL = (
    *("phi-2", "gpt2", "falcon-7b", "starcoder2-3b"),
    *("lfm2-1.2b", "recurrentgemma-2b", "nemotron-nano-9b-v2"),
)
"""Their MLPs or recurrent blocks are smaller than the formula takes them to be."""


@pytest.mark.parametrize("name", MODELS)
def test_weight_bytes_approximate_published_parameter_counts(name: str) -> None:
    model = cost(name, quantization_config=None, dtype="bfloat16")
    assert (
        0.9 < total_bytes(model) / 2e9 / MODELS[name]["total"] < (1.75 if name in UNUSUAL else 1.02)
    )


@pytest.mark.parametrize("name", [name for name in MODELS if "active" in MODELS[name]])
def test_flops_approximate_published_active_parameter_counts(name: str) -> None:
    model = cost(name, quantization_config=None, dtype="bfloat16")
    with_head = (sum(model.layer_flops) + model.lm_head_flops) / 2
    counted = [with_head, with_head + model.embedding_bytes / 2, sum(model.layer_flops) / 2]
    published = MODELS[name]["active"] * 1e9
    assert min(abs(count / published - 1) for count in counted) < 0.2


@pytest.mark.parametrize(
    ("name", "quantisation", "published"),
    [
        ("gpt-oss-20b", {}, 12.8 * GIB),
        ("gpt-oss-120b", {}, 60.8 * GIB),
        # mlx-community/Qwen3-8B-4bit
        ("qwen3-8b", {"quantization": {"bits": 4, "group_size": 64}}, 4.61e9),
        # hugging-quants/Meta-Llama-3.1-8B-Instruct-AWQ-INT4
        (
            "llama-3.1-8b",
            {"quantization_config": {"quant_method": "awq", "bits": 4, "group_size": 128}},
            5.73e9,
        ),
        # neuralmagic/Meta-Llama-3.1-8B-Instruct-FP8
        ("llama-3.1-8b", {"quantization_config": {"quant_method": "fbgemm_fp8"}}, 9.08e9),
    ],
)
def test_weight_bytes_match_published_sizes_of_quantised_models(
    name: str, quantisation: dict[str, Any], published: float
) -> None:
    assert total_bytes(cost(name, **quantisation)) == pytest.approx(published, rel=0.01)


def test_gqa_kv_bytes_per_token_count_only_kv_heads() -> None:
    model = cost("llama-3.1-8b")
    assert set(model.kv_bytes_per_token) == {2 * 8 * 128 * 2}
    assert set(model.attention_flops) == {2 * 32 * (128 + 128)}
    assert (model.hidden_size, model.activation_bytes, model.context) == (4096, 2, 131072)
    assert model.splits == tuple(range(1, 32))
    assert not any(model.windows)
    assert not any(model.experts)


def test_mla_kv_bytes_per_token_count_one_latent_vector() -> None:
    model = cost("deepseek-v3")
    assert set(model.kv_bytes_per_token) == {(512 + 64) * 2}


def test_deepseek_cost_counts_leading_dense_layers_and_shared_expert() -> None:
    model = cost("deepseek-v3")
    assert [bool(one) for one in model.experts] == [False] * 3 + [True] * 58
    one = model.experts[-1]
    assert one is not None
    assert (one.total, one.active, one.bytes_each) == (256, 8, 3 * 7168 * 2048 * 2)
    alone = cost("deepseek-v3", n_shared_experts=0)
    assert model.layer_bytes[-1] - alone.layer_bytes[-1] == one.bytes_each
    assert model.layer_flops[-1] - alone.layer_flops[-1] == one.bytes_each


def test_per_layer_sliding_windows_follow_model_family_pattern() -> None:
    def windows(name: str, **changes: Any) -> tuple[int, ...]:
        return cost(name, **changes).windows

    assert windows("mistral-7b-v0.1") == (4096,) * 32
    assert windows("gpt-oss-20b")[:4] == (128, 0, 128, 0)
    assert windows("gemma-2-9b")[:4] == (4096, 0, 4096, 0)
    assert windows("gemma-3-27b")[:7] == (1024,) * 5 + (0, 1024)
    assert windows("llama-4-scout")[:5] == (8192, 8192, 8192, 0, 8192)


def test_sliding_window_is_ignored_if_disabled_or_as_long_as_context() -> None:
    named: dict[str, Any] = {"sliding_window": 4096, "max_window_layers": 30}
    assert not any(cost("qwen3-8b", **named, use_sliding_window=False).windows)
    assert not any(cost("qwen3-8b", **named, use_sliding_window=None).windows)
    # one as long as any sequence is none
    assert not any(cost("mistral-7b-v0.1", sliding_window=32768).windows)


def test_linear_attention_keeps_a_state_in_place_of_a_cache() -> None:
    model = cost("qwen3-next-80b-a3b")
    assert model.kv_bytes_per_token[:4] == (0, 0, 0, 2 * 2 * 256 * 2)
    assert model.state_bytes[:4] == pytest.approx((32 * 128 * 128 * 4,) * 3 + (0,), rel=0.1)
    assert model.attention_flops[:3] == (0, 0, 0)
    assert model.attention_flops[3] > 0


def test_nemotron_kv_and_state_bytes_follow_hybrid_layer_pattern() -> None:
    pattern = config("nemotron-nano-9b-v2")["hybrid_override_pattern"]
    model = cost("nemotron-nano-9b-v2")
    assert [bool(kv) for kv in model.kv_bytes_per_token] == [c == "*" for c in pattern]
    assert [bool(state) for state in model.state_bytes] == [c == "M" for c in pattern]
    names = {"M": "mamba", "*": "attention", "-": "mlp"}
    spelt = {"hybrid_override_pattern": None, "layers_block_type": [names[c] for c in pattern]}
    assert cost("nemotron-nano-9b-v2", **spelt) == model


def test_intermediate_size_may_be_a_per_layer_list() -> None:
    model = cost("llama-3.1-8b", intermediate_size=[1024] * 31 + [4096])
    assert model.layer_bytes[0] == model.layer_bytes[30]
    assert model.layer_bytes[31] - model.layer_bytes[0] == 3 * 4096 * 3072 * 2
    with pytest.raises(ValueError, match="intermediate_size for 2 layers"):
        cost("llama-3.1-8b", intermediate_size=[1024] * 2)


def test_tied_embeddings_follow_config_or_family_default() -> None:
    assert cost("qwen3-0.6b").tied
    assert cost("gemma-3-27b").tied  # its configuration does not say
    assert not cost("llama-3.1-8b").tied
    tied = cost("llama-3.1-8b", tie_word_embeddings=True)
    assert tied.embedding_bytes == tied.lm_head_bytes == tied.non_layer_bytes() == 128256 * 4096 * 2


def test_float32_doubles_weight_and_kv_bytes() -> None:
    model, double = cost("qwen3-0.6b"), cost("qwen3-0.6b", torch_dtype="float32")
    assert total_bytes(double) == 2 * total_bytes(model)
    assert double.kv_bytes_per_token[0] == 2 * model.kv_bytes_per_token[0]


def test_context_length_is_read_from_alternative_config_keys() -> None:
    assert cost("gpt2").context == 1024
    assert cost("kimi-linear-48b-a3b").context == 1 << 20
    assert cost("falcon-7b").context == 0


TENSORS = {
    "model.embed_tokens.weight": 1000,
    "model.layers.0.self_attn.q_proj.weight": 10,
    "model.layers.0.mlp.experts.0.up_proj.weight": 8,
    "model.layers.0.mlp.experts.1.up_proj.weight": 8,
    "model.layers.0.mlp.shared_experts.up_proj.weight": 5,
    "model.layers.1.mlp.switch_mlp.up_proj.weight": 40,
    "model.layers.2.eh_proj.weight": 7777,  # a layer for drafting
    "model.norm.weight": 3,
    "lm_head.weight": 2000,
    "visual.blocks.0.attn.qkv.weight": 5555,
    "visual.blocks.1.attn.qkv.weight": 5555,
}


def counted(config: dict[str, Any], sizes: dict[str, int]) -> ModelCost:
    tensors = {name: StoredTensor("F8_E4M3", (size,), size) for name, size in sizes.items()}
    return refine_with_tensors(cost_from_config(config), config, tensors)


def test_refine_with_tensors_overrides_estimated_bytes_and_flops() -> None:
    small = config("mixtral-8x7b", num_hidden_layers=2, num_local_experts=2, num_experts_per_tok=1)
    formula, model = cost_from_config(small), counted(small, TENSORS)
    assert model.layer_bytes == (10 + 8 + 8 + 5, 40)
    assert [one and one.bytes_each for one in model.experts] == [8, 20]
    assert (model.embedding_bytes, model.lm_head_bytes, model.tied) == (1000, 2003, False)
    assert model.layer_flops == (2 * (10 + 8 + 5), 2 * 20)
    assert model.kv_bytes_per_token == formula.kv_bytes_per_token


def test_missing_lm_head_tensor_implies_tied_embeddings() -> None:
    small = config("mixtral-8x7b", num_hidden_layers=2, num_local_experts=2)
    tied = {name: size for name, size in TENSORS.items() if name != "lm_head.weight"}
    model = counted(small, tied)
    assert (model.embedding_bytes, model.lm_head_bytes, model.tied) == (1000, 1003, True)


def test_layer_bytes_are_split_evenly_if_tensors_lack_layer_numbers() -> None:
    small = config("llama-3.1-8b", num_hidden_layers=3)
    model = counted(small, {"model.embed_tokens.weight": 10, "model.all": 301})
    assert model.layer_bytes == (101, 101, 101)
