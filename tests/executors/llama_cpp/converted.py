"""Gives the executor contract its tiny Llama and Qwen3 models as GGUF, with the same weights."""

import json
import re
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from pxd.doctor.full.to_gguf import write_gguf
from tests.models.gguf_files import directory_of


def converted(source: Path) -> Path:
    """A GGUF model's directory beside `source`, with its tokenizer."""
    config = json.loads((source / "config.json").read_text())
    config["head_dim"] = config.get("head_dim") or (
        config["hidden_size"] // config["num_attention_heads"]
    )
    arrays = load_file(source / "model.safetensors")
    for name, array in arrays.items():
        # llama.cpp's Llama rotates neighbouring values.
        if config["model_type"] == "llama" and re.search(r"[qk]_proj", name):
            halves = array.reshape(-1, 2, config["head_dim"] // 2, array.shape[1])
            arrays[name] = halves.swapaxes(1, 2).reshape(array.shape)
    tokenizer = json.loads((source / "tokenizer.json").read_text())
    plain = sorted(tokenizer["model"]["vocab"], key=tokenizer["model"]["vocab"].get)
    special = [token["content"] for token in tokenizer["added_tokens"]]
    padding = [f"[PAD{n}]" for n in range(len(plain) + len(special), config["vocab_size"])]
    eos = json.loads((source / "tokenizer_config.json").read_text())["eos_token"]
    metadata = {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "smollm",
        "tokenizer.ggml.tokens": [*plain, *special, *padding],
        "tokenizer.ggml.token_type": [1] * len(plain) + [3] * len(special) + [5] * len(padding),
        "tokenizer.ggml.merges": ["no merges"],
        "tokenizer.ggml.eos_token_id": len(plain) + special.index(eos),
    }
    file = source.with_name(f"{source.name}.gguf")
    write_gguf(file, config, arrays, metadata, np.float32)
    return directory_of(file, source.parent)
