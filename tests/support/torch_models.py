"""Makes tiny models with random weights as transformers lays them out; mlx-lm reads them, too.

python -m tests.support.torch_models ARCHITECTURE DIRECTORY [--dtype float32]
"""

import argparse
import json
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from tests.support.tiny_configs import (
    BASE,
    EXPERTS,
    FULL,
    LINEAR,
    MLA,
    QWEN3_5,
    QWEN_EXPERTS,
    SLIDING,
    Config,
)
from tests.support.tiny_models import CONFIGS, save_tokenizer

_SPARSE = {
    **BASE,
    **EXPERTS,
    "hc_sinkhorn_iters": 2,
    "pad_token_id": None,
    "index_n_heads": 32,
    "index_head_dim": 16,
}
MLX_VLM_ONLY: dict[str, Config] = {
    "deepseek_v4": {
        **_SPARSE,
        "model_type": "deepseek_v4",
        "num_key_value_heads": 1,
        "q_lora_rank": 32,
        "o_groups": 2,
        "o_lora_rank": 16,
        "partial_rotary_factor": 0.5,
        "sliding_window": 8,
        "index_topk": 3,
        "compress_rates": {"compressed_sparse_attention": 4, "heavily_compressed_attention": 12},
        "layer_types": [SLIDING, "compressed_sparse_attention", "heavily_compressed_attention"] * 2,
        "mlp_layer_types": ["hash_moe"] * 2 + ["moe"] * 4,
    },
    "glm5_next": {
        "model_type": "glm5_next",
        "vision_config": {"depth": 1, "hidden_size": 32, "num_heads": 2, "intermediate_size": 32}
        | {"out_hidden_size": 64, "projection_intermediate_size": 32},
        "text_config": {
            **_SPARSE,
            **MLA,
            "head_dim": 0,
            "qk_rope_head_dim": 0,
            "linear_head_dim": 16,
            "linear_num_heads": 4,
            "index_topk": 8,
            "index_kpool": 4,
            "layer_types": [LINEAR, FULL, LINEAR, LINEAR, FULL, FULL],
            "indexer_types": ["full"] * 5 + ["shared"],
        },
    },
    "qwen4_exp_text": {
        **BASE,
        **QWEN3_5,
        **QWEN_EXPERTS,
        "model_type": "qwen4_exp_text",
        "hc_lowrank": 8,
        "ple_layer_ids": [2],
        "ple_embed_dim": 32,
        "heads_per_ngram": 2,
        "ngram_vocab_size_base": 500,
        "split_ngram_parts": 2,
        "indexer_n_heads": 32,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 16,
        "indexer_budget": 8,
        "indexer_compress_ratio": 4,
    },
}
"""Architectures that only MLX runs, with mlx-vlm's code. With few indexer heads, many positions
would score 0, and any of them could be chosen."""
QWEN4_MOE: Config = MLX_VLM_ONLY["qwen4_exp_text"] | {"model_type": "qwen4_moe_text"}


def auto_class(config: Any) -> Any:
    """The class that makes and loads transformers' model of a configuration."""
    return AutoModelForImageTextToText if config.model_type == "glm5_next" else AutoModelForCausalLM


def make_torch_model(
    architecture: str, directory: Path, *, dtype: str = "float32", seed: int = 0, **changes: Any
) -> Path:
    """Make a model in this process and return `directory`. `changes` are to its settings."""
    config = CONFIGS[architecture] | changes
    made = AutoConfig.for_model(**config)
    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_config(made, dtype=torch.float32)
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.ndim > 1:
                # Larger than the usual initial values: the output must depend on every layer.
                parameter.add_(0.3 * torch.randn_like(parameter))
    model.to(getattr(torch, dtype)).save_pretrained(directory)
    path = directory / "config.json"
    saved = json.loads(path.read_text())
    # mlx-lm knows some settings by the names that they have in older files only.
    path.write_text(json.dumps({**saved, **config}))
    save_tokenizer(directory)
    return directory


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("architecture", choices=sorted(CONFIGS))
    parser.add_argument("directory", type=Path)
    parser.add_argument("--dtype", default="float32")
    arguments = parser.parse_args()
    make_torch_model(arguments.architecture, arguments.directory, dtype=arguments.dtype)


if __name__ == "__main__":
    main()
