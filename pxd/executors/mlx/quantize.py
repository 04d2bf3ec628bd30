"""Makes a quantised copy of a model, as `mlx_lm.convert` does, matrix by matrix.

`mlx_lm.convert` reports no progress until a shard is done, which takes minutes on a CPU.
"""

import json
import os
import shutil
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx.utils import tree_flatten, tree_map, tree_map_with_path
from mlx_lm.convert import MODEL_CONVERSION_DTYPES
from mlx_lm.utils import (
    get_total_parameters,
    load,
    load_config,
    make_shards,
    quantize_model,
    save_config,
)

from pxd.chat.tokenizer_settings import safe_options
from pxd.executors.mlx.config import read_config
from pxd.executors.mlx.loader import check_weights
from pxd.executors.protocol import ExecutorError, Progress
from pxd.models.describe import INDEX_NAME, describe_checkpoint
from pxd.models.errors import DiskFull, ModelError
from pxd.models.model_store import check_disk_space, make_empty
from pxd.models.template_files import read_templates, write_templates

NICENESS = 10
"""Lets running requests go first."""


def quantize(source: Path, target: Path, bits: int, progress: Progress) -> None:
    """Write the model in `source`, quantised to `bits` per weight, to the new directory `target`.

    Memory holds at most one shard of the result (5 GiB) and the current matrix at a time.
    `progress` gets the fraction done, 0 to 1. Raises `ExecutorError`, and may leave files.
    """
    os.nice(NICENESS)
    try:
        checkpoint = describe_checkpoint(source)
        check_weights(source, checkpoint)
        templates = read_templates(source)
        model, tokenizer = load(
            str(source),
            lazy=True,
            model_config=read_config(source, tied=checkpoint.tied),
            tokenizer_config={"trust_remote_code": False, **safe_options(source)},
        )
    except (ValueError, KeyError, TypeError, ModelError, ExecutorError) as error:
        raise ExecutorError(f"mlx-lm cannot convert {source}: {error}") from error
    # The copy keeps the model's original settings.
    config = load_config(source)
    _cast(model, config)
    model, config = quantize_model(model, config, None, bits)
    if not any(name.endswith(".scales") for name, _ in tree_flatten(model.parameters())):
        raise ExecutorError(
            f"no matrix of {source} can be quantised: MLX needs rows in groups of 64"
        )
    make_empty(target)
    try:
        _save_weights(target, model, progress)
    except DiskFull as error:
        raise ExecutorError(str(error)) from error
    has_vision = "vision_tower" in getattr(model, "model", {})
    save_config(config, target / "config.json", keep_vision_config=has_vision)
    tokenizer.save_pretrained(target)
    write_templates(target, templates)
    if (generation := source / "generation_config.json").is_file():
        shutil.copy(generation, target)


def _cast(model: nn.Module, config: dict[str, Any]) -> None:
    """Convert weights to the type that the configuration names, if any."""
    name = config.get("torch_dtype") or config.get("text_config", {}).get("dtype")
    if name not in MODEL_CONVERSION_DTYPES:
        return
    dtype, wanted = getattr(mx, name), getattr(model, "cast_predicate", lambda _: True)

    def cast(path: str, value: mx.array) -> mx.array:
        floating = mx.issubdtype(value.dtype, mx.floating)
        return value.astype(dtype) if floating and wanted(path) else value

    model.update(tree_map_with_path(cast, model.parameters()))


def _save_weights(target: Path, model: nn.Module, progress: Progress) -> None:
    """Save weights like `mlx_lm.utils.save_model`. Raises `DiskFull`."""
    weights = dict(tree_flatten(model.parameters()))
    total, done = sum(value.nbytes for value in weights.values()), 0
    metadata = {"total_size": total, "total_parameters": get_total_parameters(model)}
    check_disk_space(target, total)
    shards = make_shards(weights)
    count, weight_map = len(shards), {}
    # Drop all other references, or written weights would stay in memory.
    model.update(tree_map(lambda _: mx.array([]), model.parameters()))
    weights.clear()
    for number in range(1, count + 1):
        shard = shards.pop(0)
        file = f"model-{number:05}-of-{count:05}.safetensors" if count > 1 else "model.safetensors"
        for value in shard.values():
            mx.eval(value)
            done += value.nbytes
            progress(done / total)
        _write(target / file, shard)
        weight_map.update(dict.fromkeys(shard, file))
        del shard
    index = {"metadata": metadata, "weight_map": dict(sorted(weight_map.items()))}
    (target / INDEX_NAME).write_text(json.dumps(index, indent=4))


def _write(path: Path, shard: dict[str, mx.array]) -> None:
    try:
        mx.save_safetensors(str(path), shard, metadata={"format": "mlx"})
    except RuntimeError:
        # MLX does not say why writing failed.
        check_disk_space(path.parent, sum(value.nbytes for value in shard.values()))
        raise
