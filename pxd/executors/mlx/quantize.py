"""Makes a quantised copy of a model with the tensors that `mlx_lm.convert` makes, in slices.

`mlx_lm.convert` needs memory for a shard and for whole tensors, and uses one core of a CPU.
"""

import gc
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import mlx.core as mx
import mlx.nn as nn
import numpy as np
from mlx.utils import tree_flatten, tree_map_with_path
from mlx_lm.convert import MODEL_CONVERSION_DTYPES
from mlx_lm.utils import load_config, load_model, load_tokenizer, quantize_model, save_config

from pxd.chat.tokenizer_settings import safe_options
from pxd.executors.checkpoints import vision_to_run
from pxd.executors.mlx.config import read_config
from pxd.executors.mlx.loader import check_weights
from pxd.executors.mlx.multimodal_models import mlx_lm_classes
from pxd.executors.mlx.stored_views import Views, stored_views
from pxd.executors.protocol import ExecutorError
from pxd.models.convert.copy_process import (
    Admit,
    Task,
    create_tensors,
    row_slices,
    run_tasks,
    write_rows,
)
from pxd.models.describe import Checkpoint, describe_checkpoint
from pxd.models.errors import ModelError
from pxd.models.model_store import make_empty
from pxd.models.template_files import JINJA, PROCESSOR_TEMPLATE, read_templates, write_templates
from pxd.models.vision import IMAGE_PROCESSOR_CONFIG, PROCESSOR_CONFIG, is_vision_tensor
from pxd.weights.mapped_file import map_tensors, read_mapped
from pxd.wire import DEFAULT_VARIANT

WHOLE_COPIES = 5
"""A parameter that mlx-lm computes takes up to so many times its size while it is written."""
_DTYPES = {
    mx.float32: "F32", mx.float16: "F16", mx.bfloat16: "BF16", mx.bool_: "BOOL",
    mx.uint8: "U8", mx.uint16: "U16", mx.uint32: "U32", mx.uint64: "U64",
    mx.int8: "I8", mx.int16: "I16", mx.int32: "I32", mx.int64: "I64",
}  # fmt: skip


class _Parameter(NamedTuple):
    """A parameter of the model, and the tensors of the copy that it becomes."""

    values: Views | mx.array
    stored: mx.Dtype
    dtype: mx.Dtype
    packing: dict[str, Any]
    """The options of `mx.quantize`; empty if it stays plain."""
    parts: dict[str, tuple[str, tuple[int, ...]]]
    """Types and shapes by name, in the order of the results of `mx.quantize`."""


def quantize(source: Path, target: Path, bits: int, admit: Admit = lambda *_: 1) -> Iterator[float]:
    """Write the model in `source`, quantised to `bits` per weight, to the new directory `target`.
    Yields the fraction done. Raises `ModelError`, and may leave files."""
    with mx.stream(mx.cpu):  # A GPU's memory belongs to the stages.
        parameters = _prepare(source, target, bits)
    gc.collect()  # Or the model would keep what is computed.
    path = target / "model.safetensors"
    starts = create_tensors(path, {k: v for each in parameters for k, v in each.parts.items()})
    whole = (each.values.nbytes for each in parameters if isinstance(each.values, mx.array))
    threads = admit(starts[""], WHOLE_COPIES * max(whole, default=0))
    yield from run_tasks(_tasks(parameters, path, starts), starts[""], threads)


def _prepare(source: Path, target: Path, bits: int) -> list[_Parameter]:
    """Write all but the weights, of which nothing is read yet."""
    try:
        checkpoint = describe_checkpoint(source)
        check_weights(source, checkpoint)
        templates = read_templates(source)
        model, settings = load_model(
            source,
            lazy=True,
            model_config=read_config(source, tied=checkpoint.tied),
            get_model_classes=mlx_lm_classes,
        )
        options = {"trust_remote_code": False, **safe_options(source)}
        tokenizer = load_tokenizer(source, options, settings.get("eos_token_id"))
        vision = _vision_parameters(source, checkpoint)
    except (ValueError, KeyError, TypeError, ModelError, ExecutorError) as error:
        raise ModelError(f"mlx-lm cannot convert {source}: {error}") from error
    views, loaded = stored_views(model, source, checkpoint), _flat(model)
    # The copy keeps the model's original settings.
    config = load_config(source)
    _cast(model, config)
    plain = _flat(model)
    model, config = quantize_model(model, config, None, bits)
    made, modules = _flat(model), dict(model.named_modules())
    parameters = []
    for name, value in loaded.items():
        module, names, packing = name.removesuffix(".weight"), [name], {}
        if made[name] is not plain[name]:
            names += [part for part in (f"{module}.scales", f"{module}.biases") if part in made]
            packing = {key: getattr(modules[module], key) for key in ("group_size", "bits", "mode")}
        parts = {part: (_DTYPES[made[part].dtype], made[part].shape) for part in names}
        values = views.get(name, value)
        parameters.append(_Parameter(values, value.dtype, plain[name].dtype, packing, parts))
    if made.keys() != {part for each in parameters for part in each.parts}:
        raise ModelError(f"pxd cannot quantise {source}: use `mlx_lm.convert`")
    if not any(each.packing for each in parameters):
        raise ModelError(f"no matrix of {source} can be quantised: MLX needs rows in groups of 64")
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
    return parameters + vision


def _vision_parameters(source: Path, checkpoint: Checkpoint) -> list[_Parameter]:
    """A vision encoder that pxd can run is copied as it is. mlx-vlm does not quantise it either."""
    if vision_to_run(source, DEFAULT_VARIANT) is None:
        return []
    parameters = []
    for file in sorted({*checkpoint.shards.values()}):
        tensors: Any = mx.load(str(source / file))
        views = map_tensors(source / file)
        for name, value in sorted(tensors.items()):
            if is_vision_tensor(name) and checkpoint.shards[name] == file:
                # As a matrix, or a convolution would be written in thousands of pieces.
                matrix = (len(value), -1) if value.ndim > 1 else (1, -1)
                values = [views[name].reshape(matrix)] if name in views else value
                parts = {name: (_DTYPES[value.dtype], value.shape)}
                parameters.append(_Parameter(values, value.dtype, value.dtype, {}, parts))
    return parameters


def _flat(model: nn.Module) -> dict[str, mx.array]:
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


def _tasks(parameters: list[_Parameter], path: Path, starts: dict[str, int]) -> Iterator[Task]:
    """Write the parameters in slices. Empties the list, to free those that are computed."""

    def write(parameter: _Parameter, matrix: np.ndarray, first_row: int, rows: slice) -> int:
        with mx.stream(mx.cpu):
            values = mx.array(read_mapped(matrix, rows).view(np.uint8)).view(parameter.stored)
            parts = [values.astype(parameter.dtype)]
            if parameter.packing:
                parts = [*mx.quantize(parts[0], **parameter.packing)]
            return sum(
                write_rows(path, starts[name], first_row + rows.start, _bits(part))
                for name, part in zip(parameter.parts, parts, strict=True)
            )

    while parameters:
        parameter, first_row = parameters.pop(0), 0
        values = parameter.values
        for view in map(np.atleast_2d, [_bits(values)] if isinstance(values, mx.array) else values):
            for expert in np.ndindex(view.shape[:-2]):
                matrix = view[expert]
                for rows in row_slices(*matrix.shape):
                    yield partial(write, parameter, matrix, first_row, rows)
                first_row += len(matrix)


def _bits(array: mx.array) -> np.ndarray:
    """The same shape in NumPy, which has bfloat16 as uint16."""
    return np.array(array.view(mx.uint16, stream=mx.cpu) if array.dtype == mx.bfloat16 else array)
