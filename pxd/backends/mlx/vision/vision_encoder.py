"""Loads a model's vision encoder, and encodes images with mlx-vlm's `get_input_embeddings`.

Loading has three steps, so that memory can be checked before the last: the constructor builds the
modules, `assign` gives them lazy weights, and `load` reads those.
"""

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

from pxd.backends.mlx.cpu_quantized import multiply_in_float32
from pxd.backends.mlx.extra_models.vlm import import_vlm
from pxd.backends.mlx.hooks import add_hook
from pxd.backends.mlx.repack import get_repack_format, repack_weights
from pxd.backends.mlx.tensors import upcast
from pxd.backends.mlx.vision.image_hooks import ImageHooks
from pxd.executors.protocol import ModelRefused
from pxd.models.config import Config
from pxd.models.describe import ModelFiles
from pxd.models.formats.safetensors import read_header
from pxd.models.image_inputs import ImageInputs
from pxd.models.vision import is_vision_tensor
from pxd.worker.batch_images import ImageEmbeddings
from pxd.worker.loading.config_errors import CONFIG_PARSE_ERRORS
from pxd.worker.loading.model_files import format_names

Weights = dict[str, mx.array]

_WRAPPER_PREFIXES = re.compile(r"^((model|language_model|visual|vision_tower|vision_model)\.)+")
"""What differs between the names of makers, transformers' releases and mlx-vlm."""
# Tensors that may be left over. "put_min" matches both `input_min` and `output_min`.
_IGNORED_TENSORS = re.compile(r"^head\.|(position_ids|inv_freq|put_min|put_max)$")


class MlxVisionEncoder:
    """Encodes images, possibly on another thread than the stage's forward passes.

    It shares only the evaluated token embedding with the stage. MLX gives each thread a stream of
    its own, so forward passes run between the encoder's blocks.
    """

    def __init__(self, config: Config, image_hooks: ImageHooks) -> None:
        """Build the encoder without weights; see `assign` and `load`. Raises `ExecutorError`."""
        self._config = config
        self._vision_models = import_vlm("pxd.backends.mlx.vision.vision_models", "vision")
        # A copy of the module, since forward passes hook into the stage's.
        self._embedding = copy.copy(image_hooks.embedding)
        self._scale = image_hooks.embedding_scale
        try:
            self._model, self._blocks = self._vision_models.build_vision_model(
                config, self._embed_tokens
            )
        except CONFIG_PARSE_ERRORS as error:
            raise ModelRefused(
                f"mlx-vlm cannot build its vision encoder: {error!r:.300}"
            ) from error

    @property
    def weights(self) -> Weights:
        return dict(tree_flatten(self._model.parameters()))

    def check(self, directory: Path, model_files: ModelFiles) -> None:
        """Raise `ExecutorError` if the tensors do not fit, as far as the files at hand tell."""
        if not _find_missing_tensors(model_files):
            self.assign(directory, model_files)
            return
        # Compare module names, since the parts of quantized weights have other names.
        stored = {
            _strip_prefixes(name).rpartition(".")[0] for name in _find_tensor_files(model_files)
        }
        names = [*map(_strip_prefixes, self.weights)]
        if lacking := [name for name in names if name.rpartition(".")[0] not in stored]:
            raise ModelRefused(f"its vision encoder lacks {format_names(lacking)}")

    def assign(self, directory: Path, model_files: ModelFiles) -> None:
        """Assign the encoder's weights without reading them. Raises `ExecutorError`."""
        if absent := _find_missing_tensors(model_files):
            raise ModelRefused(f"this machine's copy of it lacks {format_names(absent)}")
        try:
            _assign_weights(self._model, _read_weights(directory, model_files, self._config))
        except CONFIG_PARSE_ERRORS as error:
            raise ModelRefused(f"its vision encoder cannot be read: {error!r:.300}") from error

    def load(self, scratch_bytes: int) -> None:
        """Read the weights. Attention may take `scratch_bytes`."""
        mx.eval(self.weights, self._embedding.parameters())
        self._scratch_bytes = scratch_bytes
        # Take the dtype from a vector, since matrices may be quantized to integers.
        parameters = tree_flatten(self._blocks[0].parameters())
        norms = (array for _, array in parameters if array.ndim == 1)
        dtype = next(norms).dtype
        if mx.default_device() == mx.cpu:  # where 16 bits are slow, and their sums inexact
            dtype = mx.float32
            multiply_in_float32(self._model, dtype)
        for block in self._blocks:
            add_hook(block, partial(_run_block, dtype))

    def _embed_tokens(self, tokens: mx.array) -> mx.array:
        # Gemma 3's placeholder may lie beyond the embedding.
        clamped = mx.minimum(tokens, len(self._embedding.weight) - 1)
        return self._embedding(clamped).astype(mx.float32) * self._scale

    def encode(self, inputs: ImageInputs) -> ImageEmbeddings:
        """Return an image's embeddings, float32 ``(1 + DeepStack layers, tokens, hidden)``."""
        self._vision_models.max_score_bytes.set(self._scratch_bytes)
        try:
            return self._encode(inputs)
        finally:
            mx.clear_cache()

    def _encode(self, inputs: ImageInputs) -> ImageEmbeddings:
        arrays = {
            name: mx.array(_downcast_int64(array.numpy())) for name, array in inputs.arrays.items()
        }
        features = self._model.get_input_embeddings(mx.array([inputs.tokens]), **arrays)
        # Qwen3-VL has further embeddings, to add after the language model's first layers.
        deepstack = features.deepstack_visual_embeds or ()
        embeddings = mx.stack(
            [array.astype(mx.float32) for array in (features.inputs_embeds[0], *deepstack)]
        )
        mx.eval(embeddings)
        return np.array(embeddings)


def _downcast_int64(array: np.ndarray) -> np.ndarray:
    """Convert int64 to int32, because Metal lacks some operations on int64."""
    return array.astype(np.int32) if array.dtype == np.int64 else array


def _run_block(
    dtype: mx.Dtype, call: Callable[..., mx.array], x: mx.array, *args: Any, **kwargs: Any
) -> mx.array:
    """Evaluate a block at once, which frees its activations and keeps the GPU's queue short."""
    output = call(x.astype(dtype), *args, **kwargs)
    mx.eval(output)
    return output


def _strip_prefixes(name: str) -> str:
    """Turn, for example, "model.visual.blocks.0.norm1.bias" into "blocks.0.norm1.bias"."""
    return _WRAPPER_PREFIXES.sub("", name)


def _find_tensor_files(model_files: ModelFiles) -> dict[str, str]:
    """Return the file of each of the encoder's tensors."""
    return {name: file for name, file in model_files.shards.items() if is_vision_tensor(name)}


def _find_missing_tensors(model_files: ModelFiles) -> list[str]:
    """Return the names of the encoder's tensors whose data this node lacks."""
    return [
        name for name in _find_tensor_files(model_files) if name in model_files.incomplete_tensors
    ]


def _read_weights(directory: Path, model_files: ModelFiles, config: Config) -> Weights:
    """Return the encoder's tensors, lazily, by their names without wrapper prefixes."""
    files = _find_tensor_files(model_files)
    loaded: dict[str, Any] = {file: mx.load(str(directory / file)) for file in {*files.values()}}
    weights = {name: loaded[file][name] for name, file in files.items()}
    if (repack_format := get_repack_format(config)) is not None:
        infos = {k: info for file in loaded for k, info in read_header(directory / file).items()}
        # Dequantize all of them, and keep their names.
        weights, _ = repack_weights(
            weights,
            infos,
            repack_format,
            getattr(mx, model_files.dtype),
            sanitize=dict,
            quantizable=(),
        )
    elif model_files.upcast:
        weights = upcast(weights)
    return {_strip_prefixes(name): value for name, value in weights.items()}


def _assign_weights(model: nn.Module, stored: Weights) -> None:
    """Move the tensors out of `stored` into the model. Raises `ModelRefused` unless they match."""

    def get_quantization(path: str, module: nn.Module) -> Any:
        """Return a module's quantization settings, or False to leave it unquantized."""
        name = _strip_prefixes(path)
        if f"{name}.scales" not in stored or not hasattr(module, "to_quantized"):
            return False
        options = infer_quant_config(name, module, stored)
        if name != "patch_embedder.input_proj":
            return options
        # Gemma 4 converts pixels to the type of this weight, so dequantize it in `stored`.
        parts: Any = [stored.pop(f"{name}.{k}", None) for k in ("weight", "scales", "biases")]
        stored[f"{name}.weight"] = mx.dequantize(*parts, **options)
        return False

    nn.quantize(model, class_predicate=get_quantization)
    expected = dict(tree_flatten(model.parameters()))
    matched = {
        path: stored.pop(_strip_prefixes(path))
        for path in expected
        if _strip_prefixes(path) in stored
    }
    for path, value in matched.items():
        # A convolution's kernel may be in PyTorch's layout.
        if value.ndim > 3 and value.moveaxis(1, -1).shape == expected[path].shape:
            matched[path] = mx.contiguous(value.moveaxis(1, -1))  # MLX has the channels last.
    problems = {
        "lacks": expected.keys() - matched.keys(),
        "has the wrong shape or type of": [
            k for k in matched if _shape_and_kind(matched[k]) != _shape_and_kind(expected[k])
        ],
        "has the unknown": [name for name in stored if not _IGNORED_TENSORS.search(name)],
    }
    for problem, names in problems.items():
        if names:
            raise ModelRefused(
                f"its vision encoder {problem} {format_names([*map(_strip_prefixes, names)])}"
            )
    model.load_weights([*matched.items()])


def _shape_and_kind(array: mx.array) -> tuple[Any, bool]:
    return array.shape, mx.issubdtype(array.dtype, mx.floating)
