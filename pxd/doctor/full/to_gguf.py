"""Writes tiny Qwen3 and Qwen3.5 models as GGUF. llama.cpp's converter is not part of its wheels."""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from pxd.models.formats.gguf import write_file

_NAMES = {
    "model.embed_tokens": "token_embd", "model.norm": "output_norm", "lm_head": "output",
    "model.layers": "blk", "input_layernorm": "attn_norm", "self_attn.o_proj": "attn_output",
    r"self_attn\.(.)_proj": r"attn_\1", "self_attn.": "attn_", r"mlp\.(\w+)_proj": r"ffn_\1",
    r"mlp.experts\.(\w+)_proj": r"ffn_\1_exps.weight", r"mlp.gate\.": "ffn_gate_inp.",
    r"mlp.shared_expert\.(\w+)_proj": r"ffn_\1_shexp",
    "mlp.shared_expert_gate": "ffn_gate_inp_shexp", "linear_attn.": "ssm_", "A_log": "a",
    "ssm_in_proj_qkv": "attn_qkv", "ssm_in_proj_z": "attn_gate", "in_proj_a": "alpha",
    "in_proj_b": "beta", "dt_bias": "dt.bias", "out_proj": "out",
}  # fmt: skip
"""Substitutions that turn transformers' tensor names into GGUF's, applied in this order."""
_SETTINGS = {
    "num_hidden_layers": "block_count", "max_position_embeddings": "context_length",
    "hidden_size": "embedding_length", "intermediate_size": "feed_forward_length",
    "num_attention_heads": "attention.head_count", "num_key_value_heads": "attention.head_count_kv",
    "head_dim": "attention.key_length", "rms_norm_eps": "attention.layer_norm_rms_epsilon",
    "num_experts": "expert_count", "num_experts_per_tok": "expert_used_count",
    "moe_intermediate_size": "expert_feed_forward_length",
    "shared_expert_intermediate_size": "expert_shared_feed_forward_length",
    "full_attention_interval": "full_attention_interval",
    "linear_conv_kernel_dim": "ssm.conv_kernel", "linear_key_head_dim": "ssm.state_size",
    "linear_num_key_heads": "ssm.group_count", "linear_num_value_heads": "ssm.time_step_rank",
}  # fmt: skip
"""GGUF's metadata key for each field of config.json."""


def write_gguf(
    path: Path,
    config: Mapping[str, Any],
    weights: Mapping[str, np.ndarray],
    tokenizer: Mapping[str, Any],
    dtype: type[np.floating[Any]] = np.float16,
) -> None:
    """Write a model as a GGUF file.

    Args:
        config: The model's config.json. A recurrent layer must have only one key head, because
            more would need reordering.
        weights: The tensors, under transformers' names.
        tokenizer: The tokenizer, as GGUF metadata.
        dtype: The type of the large matrices. All other tensors are float32.
    """
    is_hybrid = "linear_key_head_dim" in config
    rope = config.get("rope_parameters") or config
    architecture = "qwen35moe" if is_hybrid else config["model_type"]
    settings = {key: config[name] for name, key in _SETTINGS.items() if name in config}
    settings["attention.value_length"] = config["head_dim"]
    settings["rope.freq_base"] = float(rope["rope_theta"])
    if is_hybrid:
        settings["rope.dimension_count"] = 2 * sum(rope["mrope_section"])
        settings["rope.dimension_sections"] = [*rope["mrope_section"], 0]
        num_heads = config["linear_num_value_heads"]
        settings["ssm.inner_size"] = num_heads * config["linear_value_head_dim"]
    arrays = {}
    for name, values in weights.items():
        name = name.replace("post_attention_layer", "post_attention_" if is_hybrid else "ffn_")
        for old, new in _NAMES.items():
            name = re.sub(old, new, name)
        values = values.squeeze()
        if name.endswith("ssm_a"):
            # transformers stores `A_log`, and GGUF the decay rate A itself.
            values = -np.exp(values)
        elif is_hybrid and "norm" in name and "ssm" not in name:
            values = values + 1  # Qwen3.5 stores these weights as offsets from one.
        is_matrix = values.ndim > 1 and "conv1d" not in name and "gate_inp" not in name
        arrays[name] = values.astype(dtype if is_matrix else np.float32)
    metadata = {f"{architecture}.{key}": value for key, value in settings.items()}
    write_file(path, {"general.architecture": architecture, **metadata, **tokenizer}, arrays)


def gguf_vocabulary(directory: Path, size: int = 0) -> dict[str, Any]:
    """Return a byte-level tokenizer's vocabulary as GGUF metadata, padded to `size` tokens."""
    tokenizer = json.loads((directory / "tokenizer.json").read_text(encoding="utf-8"))
    plain = sorted(tokenizer["model"]["vocab"], key=tokenizer["model"]["vocab"].get)
    special = [token["content"] for token in tokenizer["added_tokens"]]
    padding = [f"[PAD{n}]" for n in range(len(plain) + len(special), size)]
    eos = json.loads((directory / "tokenizer_config.json").read_text(encoding="utf-8"))["eos_token"]
    return {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.tokens": [*plain, *special, *padding],
        # The token types are normal (1), control (3) and unused (5).
        "tokenizer.ggml.token_type": [1] * len(plain) + [3] * len(special) + [5] * len(padding),
        "tokenizer.ggml.eos_token_id": len(plain) + special.index(eos),
    }
