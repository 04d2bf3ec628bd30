"""Gives the executor contract its tiny Llama and Qwen3 models as GGUF, with the same weights."""

import json
import re
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from pxd.weights.gguf import GgufHeader, GgufTensor, encode_header
from tests.executors.llama_cpp.tiny import encode_metadata
from tests.models.gguf_files import directory_of

NAMES = {
    "model.embed_tokens": "token_embd", "model.norm": "output_norm", "lm_head": "output",
    "model.layers": "blk", "input_layernorm": "attn_norm", "post_attention_layernorm": "ffn_norm",
    "self_attn.o_proj": "attn_output", r"self_attn\.(.)_proj": r"attn_\1",
    r"self_attn\.": "attn_", r"mlp\.(\w+)_proj": r"ffn_\1",
}  # fmt: skip


def converted(source: Path) -> Path:
    """A GGUF model's directory beside `source`, with its tokenizer."""
    config = json.loads((source / "config.json").read_text())
    kind, heads = config["model_type"], config["num_attention_heads"]
    head_dim = config.get("head_dim") or config["hidden_size"] // heads
    arrays = {}
    for name, array in load_file(source / "model.safetensors").items():
        for old, new in NAMES.items():
            name = re.sub(old, new, name)
        if kind == "llama" and re.search(r"attn_[qk]\.", name):  # It rotates neighbouring values.
            halves = array.reshape(-1, 2, head_dim // 2, array.shape[1])
            array = halves.swapaxes(1, 2).reshape(array.shape)
        arrays[name] = array.astype(np.float32)
    settings = {
        "block_count": config["num_hidden_layers"],
        "context_length": config["max_position_embeddings"],
        "embedding_length": config["hidden_size"],
        "feed_forward_length": config["intermediate_size"],
        "attention.head_count": heads,
        "attention.head_count_kv": config["num_key_value_heads"],
        "attention.key_length": head_dim,
        "attention.value_length": head_dim,
        "attention.layer_norm_rms_epsilon": config["rms_norm_eps"],
        "rope.freq_base": float((config.get("rope_parameters") or config)["rope_theta"]),
    }
    metadata = {f"{kind}.{key}": value for key, value in settings.items()} | {
        "general.architecture": kind,
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "smollm",
        "tokenizer.ggml.tokens": [f"t{n}" for n in range(config["vocab_size"] - 1)] + ["t1t2"],
        "tokenizer.ggml.token_type": [1] * config["vocab_size"],
        "tokenizer.ggml.merges": ["t1 t2"],
        "tokenizer.ggml.eos_token_id": 0,
    }
    tensors = {name: GgufTensor(array.shape[::-1], 0) for name, array in arrays.items()}
    head, _ = encode_header(GgufHeader(encode_metadata(metadata), tensors))
    file = source.with_name(f"{source.name}.gguf")
    file.write_bytes(head + b"".join(array.tobytes() for array in arrays.values()))
    directory = directory_of(file, source.parent)
    for path in source.glob("tokenizer*"):
        (directory / path.name).write_bytes(path.read_bytes())
    return directory
