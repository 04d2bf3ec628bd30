"""Writes tiny GGUF files with llama.cpp's own writer."""

import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from gguf import (
    GGUFValueType,
    GGUFWriter,
)
from transformers.convert_slow_tokenizer import bytes_to_unicode

from pxd.models.formats.gguf import GgufHeader, Metadata, encode_header, encode_value, read_header
from pxd.store.importers.local import write_directory

HIDDEN, HEADS, KV_HEADS, WIDE = 64, 4, 2, 32
TOKENS = [*bytes_to_unicode().values(), "he", "<|im_end|>"]
SHAPES = {
    "token_embd": (len(TOKENS), HIDDEN), "output_norm": (HIDDEN,), "blk.0.attn_norm": (HIDDEN,),
    "blk.0.attn_q": (HIDDEN, HIDDEN), "blk.0.attn_k": (HIDDEN // 2, HIDDEN),
    "blk.0.attn_v": (HIDDEN // 2, HIDDEN), "blk.0.attn_output": (HIDDEN, HIDDEN),
    "blk.0.ffn_norm": (HIDDEN,), "blk.0.ffn_gate": (WIDE, HIDDEN), "blk.0.ffn_up": (WIDE, HIDDEN),
    "blk.0.ffn_down": (HIDDEN, WIDE),
}  # fmt: skip


def write_gguf(
    path: Path,
    change: Callable[[GGUFWriter], Any] = lambda _: None,
    pre: str = "smollm",
    architecture: str = "llama",
) -> Path:
    """Write a model with one layer of Llama."""
    path.parent.mkdir(parents=True, exist_ok=True)
    writer = GGUFWriter(path, architecture)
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
    for name, shape in SHAPES.items():
        writer.add_tensor(f"{name}.weight", rng.standard_normal(shape, np.float32))
    change(writer)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def split_gguf(file: Path, count: int) -> Path:
    """Replace a file with so many parts, and return the first. As on the hub, it has no tensors."""
    header = read_header(file)
    data = memoryview(file.read_bytes())
    parts = [file.with_stem(f"{file.stem}-{n + 1:05}-of-{count:05}") for n in range(count)]
    for number, names in enumerate([(), *np.array_split([*header.tensors], count - 1)]):
        encoded = {
            **({} if number else header.metadata.encoded),
            "split.no": encode_value(GGUFValueType.UINT16, number),
            "split.count": encode_value(GGUFValueType.UINT16, count),
            "split.tensors.count": encode_value(GGUFValueType.INT32, len(header.tensors)),
        }
        tensors = {str(name): header.tensors[name] for name in names}
        head, offsets = encode_header(GgufHeader(Metadata(encoded), tensors))
        spans = zip(tensors.values(), np.diff(offsets), strict=True)
        parts[number].write_bytes(head + b"".join(data[t.offset :][:size] for t, size in spans))
    file.unlink()
    return parts[0]


def write_ollama(root: Path, weights: Path, name: str = "tiny", **texts: str) -> Path:
    """Store a model as Ollama does, with further layers by their kinds. Returns its manifest."""
    layers = []
    (root / "blobs").mkdir(parents=True, exist_ok=True)
    for kind, data in (
        {"model": weights.read_bytes()} | {k: texts[k].encode() for k in texts}
    ).items():
        digest = hashlib.sha256(data).hexdigest()
        if not (blob := root / f"blobs/sha256-{digest}").exists():
            blob.write_bytes(data)
        layers.append(
            {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"}
        )
    manifest = root / f"manifests/example.org/library/{name}/latest"
    manifest.parent.mkdir(parents=True, exist_ok=True)
    manifest.write_text(json.dumps({"layers": layers}))
    return manifest


def directory_of(file: Path, root: Path) -> Path:
    """Make the model's directory for a GGUF file below `root`, as a node does. A daemon takes the
    file itself."""
    write_directory(file, root / f"{file.stem}.model")
    return root / f"{file.stem}.model"
