"""Gives the executor contract its tiny Llama and Qwen3 models as GGUF, with the same weights."""

import json
import re
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from pxd.doctor.full.to_gguf import gguf_vocabulary, write_gguf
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
    metadata = gguf_vocabulary(source, config["vocab_size"])
    metadata |= {"tokenizer.ggml.pre": "smollm", "tokenizer.ggml.merges": ["no merges"]}
    file = source.with_name(f"{source.name}.gguf")
    write_gguf(file, config, arrays, metadata, np.float32)
    return directory_of(file, source.parent)
