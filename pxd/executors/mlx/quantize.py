"""Makes a quantised copy of a model by the steps of `mlx_lm.convert`.

`convert` itself reports no progress, drops vision encoders, and loads the model and its tokenizer
without pxd's checks.
"""

import gc
import json
import logging
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx.utils import tree_flatten, tree_map_with_path
from mlx_lm.convert import MODEL_CONVERSION_DTYPES
from mlx_lm.utils import (
    load_config,
    load_model,
    load_tokenizer,
    make_shards,
    quantize_model,
    save_config,
)

from pxd.chat.tokenizer_settings import safe_options
from pxd.executors.mlx.config import read_config
from pxd.executors.mlx.loader import check_weights
from pxd.executors.mlx.mtp_head import load_drafter
from pxd.executors.mlx.multimodal_models import Weights, mlx_lm_classes
from pxd.executors.model_files import vision_to_run
from pxd.executors.protocol import ExecutorError
from pxd.models.convert.copy_tasks import (
    Admit,
)
from pxd.models.describe import INDEX_NAME, ModelFiles, describe_files
from pxd.models.errors import ModelError
from pxd.models.model_store import make_empty
from pxd.models.template_files import JINJA, PROCESSOR_TEMPLATE, read_templates, write_templates
from pxd.models.vision import IMAGE_PROCESSOR_CONFIG, PROCESSOR_CONFIG, is_vision_tensor
from pxd.wire import DEFAULT_VARIANT

log = logging.getLogger("pxd.executors.mlx")

SHARD_GIB = 1
"""The max size of a file of the copy, which is in memory until it is written."""
WORKING_COPIES = 3
"""A parameter takes up to so many times its size while it is stacked, cast and quantised."""


def quantize(source: Path, target: Path, bits: int, admit: Admit = lambda *_: 1) -> Iterator[float]:
    """Write the model in `source`, quantised to `bits` per weight, to the new directory `target`.
    Yields the fraction done. Raises `ModelError`, and may leave files."""
    with mx.stream(mx.cpu):  # A GPU's memory belongs to the stages.
        shards, largest_parameter = _prepare(source, target, bits)
    gc.collect()  # Or the model would keep what is computed.
    sizes = [sum(weight.nbytes for weight in shard.values()) for shard in shards]
    total, done, weight_map = sum(sizes), 0, dict[str, str]()
    admit(total, max(sizes) + WORKING_COPIES * largest_parameter)
    for number, shard in enumerate(shards, 1):
        for weight in shard.values():
            mx.eval(weight)
            mx.clear_cache()
            done += weight.nbytes
            yield done / total
        suffix = f"-{number:05}-of-{len(shards):05}" if len(shards) > 1 else ""
        file = f"model{suffix}.safetensors"
        with (target / file).open("wb") as stream:  # With a path, a full disk is no `OSError`.
            mx.save_safetensors(stream, shard, {"format": "mlx"})
        weight_map |= dict.fromkeys(shard, file)
        shard.clear()
    index = {"metadata": {"total_size": total}, "weight_map": weight_map}
    (target / INDEX_NAME).write_text(json.dumps(index, indent=4, sort_keys=True))


def _prepare(source: Path, target: Path, bits: int) -> tuple[list[Weights], int]:
    """Write all but the weights. Returns those of each file, not computed yet, and the bytes of the
    largest parameter before it is quantised."""
    try:
        model_files = describe_files(source, layout_only=True)
        check_weights(source, model_files)
        templates = read_templates(source)
        model, settings = load_model(
            source,
            lazy=True,
            model_config=read_config(source, tied=model_files.tied),
            get_model_classes=mlx_lm_classes,
        )
        options = {"trust_remote_code": False, **safe_options(source)}
        tokenizer = load_tokenizer(source, options, settings.get("eos_token_id"))
        vision = _vision_weights(source, model_files)
    except (ValueError, KeyError, TypeError, ModelError, ExecutorError) as error:
        raise ModelError(f"mlx-lm cannot convert {source}: {error}") from error
    largest_parameter = max(weight.nbytes for weight in _flat(model).values())
    # The copy keeps the model's original settings.
    config = load_config(source)
    _cast(model, config)
    model, config = quantize_model(model, config, None, bits)
    if not any(hasattr(module, "bits") for module in model.modules()):
        raise ModelError(f"no matrix of {source} can be quantized: MLX needs rows in groups of 64")
    head = _mtp_weights(source, model_files, model, bits) if model_files.mtp_tensors else {}
    make_empty(target)
    has_vision = bool(vision) or "vision_tower" in getattr(model, "model", {})
    save_config(config, target / "config.json", keep_vision_config=has_vision)
    tokenizer.save_pretrained(target)
    processor = (IMAGE_PROCESSOR_CONFIG, PROCESSOR_CONFIG, PROCESSOR_TEMPLATE) if vision else ()
    for file in (source / name for name in ("generation_config.json", *processor)):
        if file.is_file():
            shutil.copyfile(file, target / file.name)
    if read_templates(source, for_images=True) != templates:
        (target / JINJA).unlink(missing_ok=True)  # It would override the processor's.
    write_templates(target, templates)
    return make_shards(_flat(model) | vision | head, SHARD_GIB), largest_parameter


def _vision_weights(source: Path, model_files: ModelFiles) -> Weights:
    """A vision encoder that pxd can run is copied as it is. mlx-vlm does not quantise it either."""
    if vision_to_run(source, DEFAULT_VARIANT) is None:
        return {}
    files: dict[str, Any] = {
        file: mx.load(str(source / file)) for file in {*model_files.shards.values()}
    }
    shards = sorted(model_files.shards.items())
    return {name: files[file][name] for name, file in shards if is_vision_tensor(name)}


def _mtp_weights(source: Path, model_files: ModelFiles, model: nn.Module, bits: int) -> Weights:
    try:
        drafter = load_drafter(source, model_files, model, getattr(mx, model_files.dtype))
    except ExecutorError as error:
        log.warning("the copy has no MTP head: %s", error)
        return {}
    quantize_model(drafter, {}, None, bits)
    return {f"mtp.{name}": weight for name, weight in _flat(drafter).items()}


def _flat(model: nn.Module) -> Weights:
    return dict(tree_flatten(model.parameters()))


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
