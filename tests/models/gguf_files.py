"""Writes tiny GGUF files as llama.cpp's own converter does."""

import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from gguf import GGML_QUANT_SIZES, GGMLQuantizationType, GGUFWriter, RopeScalingType, dequantize
from transformers.convert_slow_tokenizer import bytes_to_unicode

from pxd.models.gguf.linked_directory import write_directory

HIDDEN, HEADS, KV_HEADS, WIDE = 256, 4, 2, 512
TOKENS = [*bytes_to_unicode().values(), "he", "<|im_end|>"]
SHAPES = {
    "attn_norm": ("input_layernorm", (HIDDEN,)),
    "attn_q": ("self_attn.q_proj", (HIDDEN, HIDDEN)),
    "attn_k": ("self_attn.k_proj", (HIDDEN // 2, HIDDEN)),
    "attn_v": ("self_attn.v_proj", (HIDDEN // 2, HIDDEN)),
    "attn_output": ("self_attn.o_proj", (HIDDEN, HIDDEN)),
    "ffn_norm": ("post_attention_layernorm", (HIDDEN,)),
    "ffn_gate": ("mlp.gate_proj", (WIDE, HIDDEN)),
    "ffn_up": ("mlp.up_proj", (WIDE, HIDDEN)),
    "ffn_down": ("mlp.down_proj", (HIDDEN, WIDE)),
}


def write_gguf(
    path: Path,
    kind: GGMLQuantizationType = GGMLQuantizationType.F16,
    change: Callable[[GGUFWriter], Any] = lambda _: None,
    pre: str = "smollm",
) -> dict[str, np.ndarray]:
    """Write a llama of one layer with matrices in the format `kind`. Returns its weights by their
    names in Hugging Face's layout."""
    writer = GGUFWriter(path, "llama")
    writer.add_context_length(64)
    writer.add_embedding_length(HIDDEN)
    writer.add_block_count(1)
    writer.add_feed_forward_length(WIDE)
    writer.add_head_count(HEADS)
    writer.add_head_count_kv(KV_HEADS)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(pre)
    writer.add_token_list(TOKENS)
    writer.add_token_types([1] * (len(TOKENS) - 1) + [3])
    writer.add_token_merges(["h e"])
    writer.add_eos_token_id(len(TOKENS) - 1)
    writer.add_chat_template("{{ messages[0].content }}")
    rng = np.random.default_rng(7)
    shapes = {f"blk.0.{key}": (f"layers.0.{name}", s) for key, (name, s) in SHAPES.items()}
    shapes["token_embd"] = "embed_tokens", (len(TOKENS), HIDDEN)
    shapes["output_norm"] = "norm", (HIDDEN,)
    made = {}
    for key, (name, shape) in shapes.items():
        if len(shape) == 1:
            made[f"model.{name}.weight"] = norm = rng.integers(1, 9, shape).astype(np.float32)
            writer.add_tensor(f"{key}.weight", norm)
            continue
        stored, weights = _matrix(rng, kind, shape)
        if key.endswith(("attn_q", "attn_k")):
            # The converter puts the two halves of each head's rows together in pairs.
            heads = HEADS if key.endswith("attn_q") else KV_HEADS
            pairs = weights.reshape(heads, shape[0] // heads // 2, 2, shape[1])
            weights = np.concatenate([pairs[:, :, 0], pairs[:, :, 1]], axis=1).reshape(shape)
        writer.add_tensor(f"{key}.weight", stored, raw_dtype=kind)
        made[f"model.{name}.weight"] = weights
    change(writer)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return made


def write_ollama(root: Path, weights: Path, **texts: str) -> Path:
    """Store a model as Ollama does, with further layers by their kinds. Returns its manifest."""
    layers = []
    (root / "blobs").mkdir(exist_ok=True)
    for kind, data in (
        {"model": weights.read_bytes()} | {k: texts[k].encode() for k in texts}
    ).items():
        digest = hashlib.sha256(data).hexdigest()
        (root / f"blobs/sha256-{digest}").write_bytes(data)
        layers.append(
            {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"}
        )
    manifest = root / "manifests/example.org/library/tiny/latest"
    manifest.parent.mkdir(parents=True, exist_ok=True)
    manifest.write_text(json.dumps({"layers": layers}))
    return manifest


def write_random(
    path: Path, architecture: str, change: Callable[[GGUFWriter], Any] = lambda _: None
) -> None:
    """Write a model of seven layers with weights that bfloat16 can hold."""
    hidden, wide, size = 128, 256, 32
    writer = GGUFWriter(path, architecture)
    writer.add_context_length(512)
    writer.add_embedding_length(hidden)
    writer.add_block_count(7)
    writer.add_feed_forward_length(wide)
    writer.add_head_count(HEADS)
    writer.add_head_count_kv(KV_HEADS)
    writer.add_key_length(size)
    writer.add_value_length(size)
    writer.add_layer_norm_rms_eps(1e-6)
    writer.add_rope_freq_base(1e6)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(TOKENS)
    writer.add_token_types([1] * (len(TOKENS) - 1) + [3])
    writer.add_token_merges(["h e"])
    writer.add_eos_token_id(len(TOKENS) - 1)
    heads, both = HEADS * size, KV_HEADS * size
    shapes = {"attn_output": (hidden, heads), "ffn_down": (hidden, wide)}
    if architecture == "phi3":
        writer.add_sliding_window(0)
        shapes |= {"attn_qkv": (heads + 2 * both, hidden), "ffn_up": (2 * wide, hidden)}
        norms = {"attn_norm": hidden, "ffn_norm": hidden}
    else:
        writer.add_sliding_window(16)
        writer.add_rope_scaling_type(RopeScalingType.LINEAR)
        writer.add_rope_scaling_factor(8.0)
        shapes |= {
            f"attn_{key}": (rows, hidden)
            for key, rows in zip("qkv", (heads, both, both), strict=True)
        }
        shapes |= {"ffn_gate": (wide, hidden), "ffn_up": (wide, hidden)}
        norms = {f"attn_{key}_norm": size for key in "qk"} | dict.fromkeys(
            ("attn_norm", "ffn_norm", "post_attention_norm", "post_ffw_norm"), hidden
        )
    rng = np.random.default_rng(3)
    writer.add_tensor(
        "token_embd.weight", rng.integers(-100, 100, (len(TOKENS), hidden)).astype(np.float32) / 512
    )
    for prefix, sizes in [("output_norm", {"": hidden})] + [(f"blk.{i}.", norms) for i in range(7)]:
        for key, length in sizes.items():
            norm = 1 + rng.integers(-20, 20, length).astype(np.float32) / 128
            writer.add_tensor(f"{prefix}{key}.weight", norm)
    for layer in range(7):
        for key, shape in shapes.items():
            weights = rng.integers(-100, 100, shape).astype(np.float32) / 1024
            writer.add_tensor(f"blk.{layer}.{key}.weight", weights)
    change(writer)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _matrix(
    rng: np.random.Generator, kind: GGMLQuantizationType, shape: tuple[int, int]
) -> tuple[np.ndarray, np.ndarray]:
    """Return a random matrix as it is stored, and its values."""
    if kind == GGMLQuantizationType.F16:
        weights = rng.integers(-100, 100, shape).astype(np.float32) / 64
        return weights.astype(np.float16), weights
    block, size = GGML_QUANT_SIZES[kind]
    blocks = rng.integers(0, 256, (shape[0], shape[1] // block, size), np.uint8)
    # Any bytes are a block, but its scales must be sensible values.
    scales = rng.uniform(0.001, 0.01, (*blocks.shape[:2], 2)).astype(np.float16).view(np.uint8)
    if kind == GGMLQuantizationType.Q6_K:
        blocks[..., -2:] = scales[..., :2]
    else:
        two = kind.name.endswith(("_1", "_K"))
        blocks[..., : 4 if two else 2] = scales[..., : 4 if two else 2]
    stored = blocks.reshape(shape[0], -1)
    return stored, dequantize(stored, kind)


def directory_of(file: Path, root: Path) -> Path:
    """Make the model's directory for a GGUF file below `root`, as a node does. A daemon takes the
    file itself."""
    write_directory(file, root / f"{file.stem}.model")
    return root / f"{file.stem}.model"
