"""Loads a model's vision encoder, and encodes images with mlx-vlm's `get_input_embeddings`."""

import copy
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx.nn as nn
import numpy as np
from mlx.utils import tree_flatten
from mlx_lm.utils import infer_quant_config

from pxd.executors.batch_images import ImageEmbeddings
from pxd.executors.config_errors import UNREADABLE
from pxd.executors.mlx.cpu_quantized import multiply_in_float32
from pxd.executors.mlx.hooks import add_hook
from pxd.executors.mlx.image_effects import ImageEffects
from pxd.executors.mlx.repack import convert, format_of
from pxd.executors.mlx.tensors import upcast
from pxd.executors.mlx.vlm import import_vlm
from pxd.executors.model_files import listed
from pxd.executors.protocol import ModelRefused
from pxd.models.config import Config
from pxd.models.describe import ModelFiles
from pxd.models.image_inputs import ImageInputs
from pxd.models.vision import is_vision_tensor
from pxd.weights.safetensors import read_header

Weights = dict[str, mx.array]

_WRAPPERS = re.compile(r"^((model|language_model|visual|vision_tower|vision_model)\.)+")
"""What differs between the names of makers, transformers' releases and mlx-vlm."""
_UNUSED = re.compile(r"^head\.|(position_ids|inv_freq|put_min|put_max)$")


class MlxVisionEncoder:
    """Shares with the stage only the evaluated weights of the token embedding. MLX gives each
    thread a stream of its own, so forward passes run between the blocks of an encoder."""

    def __init__(self, config: Config, effects: ImageEffects) -> None:
        """Build it without weights; see `assign` and `load`. Raises `ExecutorError`."""
        self._config = config
        self._code = import_vlm("pxd.executors.mlx.vision_models", "vision")
        # A copy of the module, since forward passes hook into the stage's.
        self._embedding, self._scale = copy.copy(effects.embedding), effects.embedding_scale
        try:
            self._model, self._blocks = self._code.build_vision_model(config, self._embed_tokens)
        except UNREADABLE as error:
            raise ModelRefused(
                f"mlx-vlm cannot build its vision encoder: {error!r:.300}"
            ) from error
        self.started = self.finished = 0
        """How many images it has begun and ended."""

    @property
    def weights(self) -> Weights:
        return dict(tree_flatten(self._model.parameters()))

    def check(self, directory: Path, model_files: ModelFiles) -> None:
        """Raises `ExecutorError` if the tensors do not fit, as far as the files at hand tell."""
        if not _absent(model_files):
            self.assign(directory, model_files)
            return
        # By their modules, since the parts of quantised weights have other names.
        stored = {_short(name).rpartition(".")[0] for name in _files(model_files)}
        names = [*map(_short, self.weights)]
        if lacking := [name for name in names if name.rpartition(".")[0] not in stored]:
            raise ModelRefused(f"its vision encoder lacks {listed(lacking)}")

    def assign(self, directory: Path, model_files: ModelFiles) -> None:
        """Give it its weights, none of them read yet. Raises `ExecutorError`."""
        if absent := _absent(model_files):
            raise ModelRefused(f"this node's copy of it lacks {listed(absent)}")
        try:
            _assign(self._model, _read(directory, model_files, self._config))
        except UNREADABLE as error:
            raise ModelRefused(f"its vision encoder cannot be read: {error!r:.300}") from error

    def load(self, scratch_bytes: int) -> None:
        """Read the weights. Attention may take `scratch_bytes`."""
        mx.eval(self.weights, self._embedding.parameters())
        self._scratch_bytes = scratch_bytes
        norms = (each for _, each in tree_flatten(self._blocks[0].parameters()) if each.ndim == 1)
        dtype = next(norms).dtype
        if mx.default_device() == mx.cpu:  # where 16 bits are slow, and their sums inexact
            multiply_in_float32(self._model, dtype := mx.float32)
        for block in self._blocks:
            add_hook(block, partial(_run_block, dtype))

    def _embed_tokens(self, tokens: mx.array) -> mx.array:
        # Gemma 3's placeholder may lie beyond the embedding.
        known = mx.minimum(tokens, len(self._embedding.weight) - 1)
        return self._embedding(known).astype(mx.float32) * self._scale

    def encode(self, inputs: ImageInputs) -> ImageEmbeddings:
        """An `EncodeImage`."""
        self._code.max_score_bytes.set(self._scratch_bytes)
        self.started += 1
        try:
            return self._encode(inputs)
        finally:
            mx.clear_cache()
            self.finished += 1

    def _encode(self, inputs: ImageInputs) -> ImageEmbeddings:
        arrays = {name: mx.array(_narrow(each.numpy())) for name, each in inputs.arrays.items()}
        found = self._model.get_input_embeddings(mx.array([inputs.tokens]), **arrays)
        deep = found.deepstack_visual_embeds or ()
        embeddings = mx.stack([each.astype(mx.float32) for each in (found.inputs_embeds[0], *deep)])
        mx.eval(embeddings)
        return np.array(embeddings)


def _narrow(array: np.ndarray) -> np.ndarray:
    """Metal lacks some operations on int64."""
    return array.astype(np.int32) if array.dtype == np.int64 else array


def _run_block(
    dtype: mx.Dtype, call: Callable[..., mx.array], x: mx.array, *args: Any, **kwargs: Any
) -> mx.array:
    """Evaluate a block at once, which frees its activations and keeps the GPU's queue short."""
    output = call(x.astype(dtype), *args, **kwargs)
    mx.eval(output)
    return output


def _short(name: str) -> str:
    return _WRAPPERS.sub("", name)


def _files(model_files: ModelFiles) -> dict[str, str]:
    """The file of each of the encoder's tensors."""
    return {name: file for name, file in model_files.shards.items() if is_vision_tensor(name)}


def _absent(model_files: ModelFiles) -> list[str]:
    files = _files(model_files).items()
    return [
        name for name, file in files if name in model_files.absent or file in model_files.missing
    ]


def _read(directory: Path, model_files: ModelFiles, config: Config) -> Weights:
    """The encoder's tensors, lazily, by their short names."""
    files = _files(model_files)
    loaded: dict[str, Any] = {file: mx.load(str(directory / file)) for file in {*files.values()}}
    weights = {name: loaded[file][name] for name, file in files.items()}
    if (other := format_of(config)) is not None:
        infos = {k: info for file in loaded for k, info in read_header(directory / file).items()}
        weights = convert(weights, infos, other, getattr(mx, model_files.dtype), dict, ())
    elif model_files.upcast:
        weights = upcast(weights)
    return {_short(name): value for name, value in weights.items()}


def _assign(model: nn.Module, stored: Weights) -> None:
    """Raises `ModelRefused` unless the tensors are those that the model needs."""

    def packing(path: str, module: nn.Module) -> Any:
        name = _short(path)
        if f"{name}.scales" not in stored or not hasattr(module, "to_quantized"):
            return False
        options = infer_quant_config(name, module, stored)
        if name != "patch_embedder.input_proj":
            return options
        # Gemma 4 converts pixels to the type of this weight.
        parts: Any = [stored.pop(f"{name}.{k}", None) for k in ("weight", "scales", "biases")]
        stored[f"{name}.weight"] = mx.dequantize(*parts, **options)
        return False

    nn.quantize(model, class_predicate=packing)
    wanted = dict(tree_flatten(model.parameters()))
    found = {path: stored.pop(_short(path)) for path in wanted if _short(path) in stored}
    for path, value in found.items():
        if value.ndim > 3 and value.moveaxis(1, -1).shape == wanted[path].shape:
            found[path] = mx.contiguous(value.moveaxis(1, -1))  # MLX has the channels last.
    problems = {
        "lacks": wanted.keys() - found.keys(),
        "has the wrong shape or type of": [k for k in found if _form(found[k]) != _form(wanted[k])],
        "has the unknown": [name for name in stored if not _UNUSED.search(name)],
    }
    for problem, names in problems.items():
        if names:
            raise ModelRefused(f"its vision encoder {problem} {listed([*map(_short, names)])}")
    model.load_weights([*found.items()])


def _form(array: mx.array) -> tuple[Any, bool]:
    return array.shape, mx.issubdtype(array.dtype, mx.floating)
