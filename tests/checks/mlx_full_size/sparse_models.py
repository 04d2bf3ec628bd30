"""Writes models as mlx-community publishes them, in sparse files without values."""

import json
import os
import re
from copy import deepcopy
from importlib import import_module
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx.utils import tree_flatten
from mlx_lm.utils import _get_classes
from transformers import CONFIG_MAPPING

from pxd.backends.mlx import patches
from pxd.backends.mlx.config import read_config
from pxd.backends.mlx.extra_models.vlm import import_vlm
from pxd.backends.mlx.split.skeleton import make_skeleton
from pxd.models.catalog import CatalogEntry, find_catalog_entry
from pxd.models.config import Config
from pxd.models.gguf.directory import MTP_HEAD
from tests.support.tiny_models import save_tokenizer
from tests.support.vision_models import FAMILIES, make_processor_files

PUBLISHED_BYTES = {"qwen3.5:9b": 5950062560, "qwen3.6:35b": 20401929952, "gemma4:26b": 15608614044}
"""The sums of the real tensors, from exo's model cards."""
EIGHT_BITS = {
    "qwen3.6:35b": r"mlp\.gate$|shared_expert_gate$",
    "gemma4:26b": r"router\.proj$|\.mlp\.\w+_proj$",
}
VLM_MODELS = ("qwen4", "qwen4_moe", "qwen3.8-flash-next")
"""These run with mlx-vlm's code. The last has the catalog's settings. For Qwen4, no checkpoint's
are known, so it has the defaults that its makers gave transformers."""
_FLASH_NEXT = {
    "indexer_n_heads": 4,
    "indexer_kv_heads": 1,
    "indexer_head_dim": 128,
    "indexer_budget": 2048,
    "indexer_compress_ratio": 4,
    "output_gate_type": "sigmoid",
    "partial_rotary_factor": 0.25,
}
"""What the catalog leaves out of its config.json. Its n-gram table stays out here too: a lookup
needs real token ids, and priced kernels compute none."""


def write_vlm_model(name: str, directory: Path) -> None:
    """Write the language model of one of `VLM_MODELS`, in 4 bits."""
    if name in CONFIG_MAPPING:
        config = CONFIG_MAPPING[name]().to_dict()
    else:
        entry: Any = find_catalog_entry(name)
        config = entry.config | {"text_config": entry.config["text_config"] | _FLASH_NEXT}
    rules = {"group_size": 32, "bits": 4, "mode": "affine"}
    config = config | {"dtype": "bfloat16", "quantization": rules}
    (directory / "config.json").write_text(json.dumps(config))
    save_tokenizer(directory)
    model = make_skeleton(directory, tied=False)
    nn.quantize(model, **rules)
    _write_tensors(name, directory / "model.safetensors", model)


def write_model(entry: CatalogEntry, directory: Path) -> None:
    """Write the language model, its vision encoder and, for Qwen, the MTP head that a pull adds."""
    config = _write_settings(entry, directory)
    model_class, arguments = _get_classes(config)
    language_model = model_class(arguments.from_dict(deepcopy(config)))
    vision_models = import_vlm("pxd.backends.mlx.vision.vision_models", "vision")
    full_config = read_config(directory, tied=config["tie_word_embeddings"])
    encoder, _ = vision_models.build_vision_model(full_config, None)
    rules: Config = {"group_size": 64, "bits": 4, "mode": "affine"}

    def choose_bits(path: str, module: nn.Module) -> Any:
        if not hasattr(module, "to_quantized") or "vision_tower" in path:
            return False
        if re.search(EIGHT_BITS.get(entry.name, "^$"), path):
            return rules.setdefault(path, {"group_size": 64, "bits": 8})
        return True

    for model in (encoder, language_model):
        nn.quantize(model, 64, 4, class_predicate=choose_bits)
    nbytes = _write_tensors(entry.name, directory / "model.safetensors", encoder, language_model)
    assert nbytes == PUBLISHED_BYTES[entry.name], nbytes
    if entry.name.startswith("qwen"):
        _write_tensors(entry.name, directory / MTP_HEAD, _build_mtp_head(full_config))
    (directory / "config.json").write_text(json.dumps(config | {"quantization": rules}))


def _write_settings(entry: CatalogEntry, directory: Path) -> Config:
    """Add to the catalog's settings what it leaves out of the vision encoder's."""
    config = deepcopy(entry.config)
    kind = config["model_type"]
    make_processor_files(kind, directory)
    added_tokens = json.loads((directory / "tokenizer.json").read_text())["added_tokens"]
    token_ids = {token["content"]: token["id"] for token in added_tokens}
    for key, token in FAMILIES[kind].config.items():
        if key.endswith("_token_id"):
            config[key] = token_ids[token]
    processor_file = directory / "preprocessor_config.json"
    processor = json.loads(processor_file.read_text()) | {"patch_size": 16}
    vision = config["vision_config"]
    if kind == "gemma4":
        config["audio_config"] = None
        vision.update(num_attention_heads=16, num_key_value_heads=16, head_dim=72, standardize=True)
        vision.update(position_embedding_size=10240, use_clipped_linears=False)
        processor.update(pooling_kernel_size=3, max_soft_tokens=280)
    else:
        vision.update(model_type=kind, num_heads=16, num_position_embeddings=2304)
        vision.update(out_hidden_size=config["text_config"]["hidden_size"])
        processor["size"] = {"shortest_edge": 65536, "longest_edge": 16777216}
    processor_file.write_text(json.dumps(processor))
    (directory / "config.json").write_text(json.dumps(config))
    return config


def _build_mtp_head(config: Config) -> nn.Module:
    splitter = patches.import_drafters().get_mtp_splitter(source_config=config)
    package = import_module(f"mlx_vlm.speculative.drafters.{splitter.output_model_type}")
    head = package.Model(package.ModelConfig(text_config=splitter.read_text_config(config)))
    nn.quantize(head, 64, 4)
    return head


def _write_tensors(model_name: str, path: Path, *models: nn.Module) -> int:
    """Write a safetensors file of zeros. Return the bytes of its tensors."""
    tensors: Config = {"__metadata__": {"format": "mlx"}}
    end = 0
    for model in models:
        for name, array in tree_flatten(model.parameters()):
            dtype = {mx.uint32: "U32", mx.int64: "I64"}.get(array.dtype, "BF16")
            if name.endswith("A_log") and model_name.startswith("qwen3.5"):
                dtype = "F32"
            start = end
            end += array.size * {"BF16": 2, "I64": 8}.get(dtype, 4)
            tensors[name] = {"dtype": dtype, "shape": array.shape, "data_offsets": [start, end]}
    header = json.dumps(tensors).encode()
    path.write_bytes(len(header).to_bytes(8, "little") + header)
    os.truncate(path, 8 + len(header) + end)
    return end
