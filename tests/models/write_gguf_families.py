"""Writes tiny models with llama.cpp's own converter, and the logits that transformers computes for
the originals.

    python -m tests.models.write_gguf_families LLAMA_CPP [DIRECTORY] [--width N] [--only NAME]

LLAMA_CPP is a checkout of its source. The files in `gguf/` are from the one in llama-cpp-python
0.3.38. With `--width 256`, `llama-quantize` can make K-quants of them.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

FILES = Path(__file__).with_name("gguf")
PROMPT = [(3 + 7 * place) % 32 for place in range(24)]
LAST = 4
"""The logits of so many positions are kept."""

# fmt: off
_QWEN = {
    "head_dim": 16, "full_attention_interval": 2, "linear_num_key_heads": 2,
    "linear_num_value_heads": 6, "linear_key_head_dim": 8, "linear_value_head_dim": 8,
    "mtp_num_hidden_layers": 1,
    "rope_parameters": {"rope_type": "default", "rope_theta": 500.0, "partial_rotary_factor": 0.5,
                        "mrope_section": [2, 1, 1], "mrope_interleaved": True},
}
_GEMMA = {
    "head_dim": 8, "global_head_dim": 16, "sliding_window": 8, "final_logit_softcapping": 5.0,
    "layer_types": ["sliding_attention", "full_attention"], "hidden_size_per_layer_input": 0,
    "tie_word_embeddings": True,
    "rope_parameters": {
        "full_attention": {"rope_type": "proportional", "rope_theta": 500.0,
                           "partial_rotary_factor": 0.5},
        "sliding_attention": {"rope_type": "default", "rope_theta": 50.0}},
}
_ROUTED = {
    "n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8, "n_group": 1,
    "topk_group": 1, "first_k_dense_replace": 1, "routed_scaling_factor": 2.5,
    "num_nextn_predict_layers": 0,
}
_LATENT = _ROUTED | {
    "num_key_value_heads": 4, "q_lora_rank": 16, "kv_lora_rank": 24, "qk_rope_head_dim": 8,
    "qk_nope_head_dim": 4, "v_head_dim": 12, "scoring_func": "sigmoid",
}
_INDEXED = _LATENT | {"index_n_heads": 16, "index_head_dim": 16, "index_topk": 12}
_YARN = {"rope_type": "yarn", "rope_theta": 500.0, "factor": 8.0, "beta_fast": 4.0,
         "beta_slow": 0.5, "original_max_position_embeddings": 64}
_DEEPSEEK = {
    "n_routed_experts": 8, "n_group": 4, "topk_group": 2,
    "rope_parameters": _YARN | {"mscale": 0.7, "mscale_all_dim": 0.7},
}
FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "qwen2": ("qwen2", {}),
    "qwen3moe": ("qwen3_moe", {
        "head_dim": 16, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8,
        "norm_topk_prob": True}),
    "qwen35": ("qwen3_5_text", _QWEN | {"linear_num_value_heads": 4, "linear_value_head_dim": 32}),
    "qwen35moe": ("qwen3_5_moe_text", _QWEN | {
        "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8,
        "shared_expert_intermediate_size": 16}),
    "gpt-oss": ("gpt_oss", {
        "head_dim": 16, "num_local_experts": 4, "num_experts_per_tok": 2, "sliding_window": 8,
        "intermediate_size": 32, "rope_parameters": _YARN | {"truncate": False}}),
    "gemma4-experts": ("gemma4_text", _GEMMA | {
        "attention_k_eq_v": True, "num_global_key_value_heads": 1, "enable_moe_block": True,
        "num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 8}),
    "gemma4-shared": ("gemma4_text", _GEMMA | {
        "num_hidden_layers": 4, "layer_types": ["sliding_attention", "full_attention"] * 2,
        "num_kv_shared_layers": 2, "use_double_wide_mlp": True, "hidden_size_per_layer_input": 8,
        "vocab_size_per_layer_input": 32}),
    "glm4moe": ("glm4_moe", _ROUTED | {
        "head_dim": 16, "attention_bias": True, "use_qk_norm": True}),
    "glm4-lite": ("glm4_moe_lite", {k: v for k, v in _LATENT.items() if k != "scoring_func"}),
    "glm-dsa": ("glm_moe_dsa", _INDEXED),
    "glm-dsa-shared": ("glm_moe_dsa", _INDEXED | {"indexer_types": ["full", "shared"]}),
    "deepseek2": ("deepseek_v3", _LATENT | _DEEPSEEK),
    "deepseek32": ("deepseek_v32", _INDEXED | _DEEPSEEK),
}
_USUAL = {
    "vocab_size": 32, "hidden_size": 32, "intermediate_size": 16, "num_hidden_layers": 2,
    "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 512,
    "tie_word_embeddings": False, "pad_token_id": None, "bos_token_id": 1, "eos_token_id": 2,
}
# fmt: on


def _widened(settings: dict[str, Any], width: int) -> dict[str, Any]:
    """Make the rows of all matrices long enough for blocks."""
    wide = ("hidden_size", "intermediate_size", "lora_rank")
    heads = ("value_head_dim", "key_head_dim", "nope_head_dim", "v_head_dim")
    return (
        settings
        | {key: width for key in settings if key.endswith(wide)}
        | {key: width // 2 for key in settings if key.endswith(heads)}
    )


def _write_original(name: str, width: int | None, directory: Path) -> np.ndarray:
    """Write a model as its makers would. Returns its logits, float32 ``(LAST, vocabulary)``."""
    import torch
    from safetensors.torch import load_file, save_file
    from transformers import AutoConfig, AutoModelForCausalLM
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    kind, settings = FAMILIES[name]
    settings = _widened(_USUAL | settings, width) if width else _USUAL | settings
    torch.manual_seed(0)
    config = AutoConfig.for_model(kind, **json.loads(json.dumps(settings)))
    model = AutoModelForCausalLM.from_config(config, attn_implementation="eager").eval()
    packed = {}
    for key, weight in model.state_dict().items():
        if weight.ndim == 1:  # Adding 1 to these is exact in bfloat16.
            weight.copy_(torch.randint(32, 96, weight.shape) / 64)
            if key.endswith("e_score_correction_bias"):  # bfloat16 would make them all equal.
                weight.copy_(64 + weight / 8)
        elif kind == "gpt_oss" and key.endswith("_proj"):
            experts, columns, rows = weight.shape
            blocks = torch.randint(256, (experts, rows, columns // 32, 16), dtype=torch.uint8)
            scales = torch.randint(121, 124, blocks.shape[:-1], dtype=torch.uint8)
            weight.copy_(convert_moe_packed_tensors(blocks, scales))
            packed |= {f"{key}_blocks": blocks, f"{key}_scales": scales}
        else:
            weight.copy_((torch.randn(weight.shape) / weight.shape[-1] ** 0.5).bfloat16())
    model.save_pretrained(directory)
    stored = load_file(directory / "model.safetensors")
    stored = {key: each for key, each in stored.items() if f"{key}_blocks" not in packed} | packed
    if "mtp_num_hidden_layers" in settings:
        last = {key: each for key, each in stored.items() if ".layers.1." in key}
        stored |= {f"mtp.layers.0.{k.split('.layers.1.')[1]}": v.clone() for k, v in last.items()}
        hidden = config.hidden_size
        stored["mtp.fc.weight"] = torch.ones(hidden, 2 * hidden)
        for norm in ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden"):
            stored[f"mtp.{norm}.weight"] = torch.ones(hidden)
    save_file(stored, directory / "model.safetensors")
    written = json.loads((directory / "config.json").read_text())
    (directory / "config.json").write_text(json.dumps(settings | written))
    counted = {"model": {"vocab": [*range(config.vocab_size)]}, "added_tokens": []}
    (directory / "tokenizer.json").write_text(json.dumps(counted))  # Gemma's converter counts.
    with torch.no_grad():
        return model(torch.tensor([PROMPT]), use_cache=False).logits[0, -LAST:].numpy()


def _set_vocab(self: Any) -> None:
    """llama.cpp's converter takes only tokenizers that it knows, and those are large."""
    self.gguf_writer.add_tokenizer_model("gpt2")
    self.gguf_writer.add_tokenizer_pre("gpt-2")
    self.gguf_writer.add_token_list([*"abcdefghijklmnopqrstuvwxyz01234", "ab"])
    self.gguf_writer.add_token_types([1] * 32)
    self.gguf_writer.add_token_merges(["a b"])
    self.gguf_writer.add_eos_token_id(2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("llama_cpp", type=Path)
    parser.add_argument("directory", type=Path, nargs="?", default=FILES)
    parser.add_argument("--width", type=int)
    parser.add_argument("--only", choices=FAMILIES, nargs="+", default=FAMILIES)
    given = parser.parse_args()
    sys.path[:0] = [str(given.llama_cpp), str(given.llama_cpp / "gguf-py")]
    from conversion import get_model_class
    from gguf import LlamaFileType

    for name in given.only:
        with tempfile.TemporaryDirectory() as scratch:
            original = Path(scratch)
            np.save(given.directory / f"{name}.npy", _write_original(name, given.width, original))
            config = json.loads((original / "config.json").read_text())
            converter = get_model_class(config["architectures"][0])
            converter.set_vocab = _set_vocab
            file = given.directory / f"{name}.gguf"
            converter(original, LlamaFileType.MOSTLY_BF16, file, model_name=name).write()


if __name__ == "__main__":
    main()
