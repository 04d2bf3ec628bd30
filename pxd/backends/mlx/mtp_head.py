"""Runs a model's MTP head with mlx-vlm's drafters, in place of their own drafting loop.

The multi-token prediction (MTP) head is a small extra layer that proposes draft tokens for
speculative decoding. From a token and the model's hidden state before it, it predicts the next
token. A *drafter* is mlx-vlm's module for such a head. It has its own KV cache, and borrows the
model's embedding and `lm_head`.
"""

import logging
import re
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx.nn as nn
import numpy as np
from mlx.utils import tree_flatten
from mlx_lm.utils import infer_quant_config
from numpy.typing import NDArray

from pxd.backends.mlx import patches
from pxd.backends.mlx.config import read_config
from pxd.backends.mlx.cpu_quantized import multiply_in_float32
from pxd.backends.mlx.extra_models.vlm import import_vlm, needs_vlm
from pxd.backends.mlx.hooks import add_hook
from pxd.backends.mlx.repack import Weights, get_repack_format, repack_weights
from pxd.backends.mlx.stage import Caches, MlxStage
from pxd.executors.protocol import ExecutorError
from pxd.models.config import Config
from pxd.models.describe import ModelFiles
from pxd.models.formats.safetensors import read_header
from pxd.models.gguf.directory import MTP_HEAD
from pxd.models.shards import tensor_name
from pxd.wire import MTP_CONTEXT
from pxd.worker.loading.model_files import wrap_library_errors
from pxd.worker.runner import MtpRow

log = logging.getLogger(__name__)

_MTP_PREFIX = re.compile(r"^(\w+\.)*?mtp\.")


class MlxMtpHead:
    """Implements `pxd.worker.runner.MtpHead`. The constructor reads no weights."""

    max_sequences = 1

    def __init__(
        self, path: Path, model_files: ModelFiles, model: nn.Module, dtype: mx.Dtype
    ) -> None:
        self._drafter = load_drafter(path, model_files, model, dtype)
        if mx.default_device() == mx.cpu:
            multiply_in_float32(self._drafter, dtype)
        self._model = model
        self._dtype = dtype
        self._num_cached_tokens = 0  # the tokens in the drafter's KV cache
        # This module joins a model's parallel residual streams. Where it exists, the MTP head takes
        # its input instead of that of `lm_head`.
        self._stream_mixer = model.get("language_model", model).model.get("hyper_connection_mixer")
        streams = model.args.hc_count if self._stream_mixer is not None else 1
        self._input_width = streams * (model_files.hidden_size or 0)

    def nbytes(self) -> int:
        """Return the bytes of the head's weights and full KV cache, without the embeddings."""
        # Add one token, lazily, to see how much KV it takes.
        self._run_drafter([0], mx.zeros((1, self._input_width)), 0)
        token_bytes = _nbytes([cache.state for cache in self._drafter._cache])
        return _nbytes(self._drafter.parameters()) + MTP_CONTEXT * token_bytes

    def load(self) -> None:
        """Read the weights, and run a first pass. May raise anything."""
        for _, array in tree_flatten(self._drafter.parameters()):
            mx.eval(array)  # Converting one takes several times its size for a moment.
        logits, _ = self([MtpRow([0, 1, 2], np.ones((3, self._input_width), np.float32))])
        if not mx.isfinite(logits).all().item():
            raise ExecutorError("its logits are not finite")

    def forward_stage(
        self, stage: MlxStage, inputs: mx.array, caches: Caches
    ) -> tuple[mx.array, mx.array | None]:
        """Run the stage. Return its output, and the hidden states that the MTP head takes."""
        if self._stream_mixer is None:
            return stage.forward_with_final_hidden(inputs, caches)
        streams: list[mx.array] = []

        def capture_input(call: Any, hidden: mx.array) -> mx.array:
            streams.append(hidden)
            return call(hidden)

        remove_hook = add_hook(self._stream_mixer, capture_input)
        try:
            return stage.forward(inputs, caches), streams[-1].flatten(2)
        finally:
            remove_hook()

    def remove(self, _sequence: int, /) -> None:
        self._drafter.reset(self._model)

    def __call__(self, rows: Sequence[MtpRow]) -> tuple[mx.array, NDArray[np.float32]]:
        [(tokens, hidden, position, _)] = rows
        # The drafter leaves out a sequence's first token, which has no hidden state before it.
        # So all its positions are one less than the caller's.
        if position == 0:
            tokens = tokens[1:]
            hidden = hidden[1:]
            position = 1
        states = mx.array(hidden)
        num_earlier = len(tokens) - 1
        if num_earlier:  # Only their KV is evaluated, so attention and MLP cost nothing.
            self._run_drafter(tokens[:-1], states[:-1], position - 1)
        normed, output = self._run_drafter(tokens[-1:], states[-1:], position - 1 + num_earlier)
        logits = self._drafter._lm_head_fn(normed)[0]
        output = output.reshape(1, -1)
        mx.eval([cache.state for cache in self._drafter._cache], output)
        return logits, np.array(output.astype(mx.float32))

    def _run_drafter(
        self, tokens: Sequence[int], hidden: mx.array, position: int
    ) -> tuple[mx.array, mx.array]:
        """Run the drafter. Return the input of `lm_head` ``(1, n, hidden)``, and its next input."""
        drafter = self._drafter
        if position == 0:
            drafter.reset(self._model)
        elif position < self._num_cached_tokens:  # Roll back what earlier drafts have added.
            for cache in drafter._cache:
                cache.trim(self._num_cached_tokens - position)
        drafter._next_position = position
        self._num_cached_tokens = position + len(tokens)
        inputs = mx.array([tokens]), hidden[None].astype(self._dtype)
        output = drafter._forward_tokens(*inputs, mx.int32)
        # A drafter that returns a single array uses it for both.
        return output if isinstance(output, tuple) else (output, output)


def estimate_mtp_bytes(
    path: Path, model_files: ModelFiles, model: nn.Module, dtype: mx.Dtype
) -> int:
    """Return the bytes that plans set aside for the MTP head; 0 if it could not run."""
    try:
        with wrap_library_errors():
            return MlxMtpHead(path, model_files, model, dtype).nbytes()
    except ExecutorError as error:
        log.info("the MTP head is left out: %s", error)
        return 0


@wrap_library_errors()
def load_drafter(path: Path, model_files: ModelFiles, model: nn.Module, dtype: mx.Dtype) -> Any:
    """Return mlx-vlm's drafter with lazy weights.

    Raises:
        ExecutorError: The weights do not fit the model.
    """
    config = read_config(path, tied=model_files.tied)
    import_vlm("mlx_vlm", model_files.architecture)
    # mlx-vlm's tool that extracts this family's MTP head from a model's files.
    splitter = patches.import_drafters().get_mtp_splitter(source_config=config)
    text_config = splitter.read_text_config(config)
    # Any `mrope_section` will do as a default: text has the same position in all sections.
    rope_defaults = {"mrope_section": [11, 11, 10]}
    text_config["rope_parameters"] = rope_defaults | text_config["rope_parameters"]
    package = import_module(f"mlx_vlm.speculative.drafters.{splitter.output_model_type}")
    drafter = package.Model(
        package.ModelConfig(text_config=model.args if needs_vlm(config) else text_config)
    )
    drafter.set_dtype(dtype)
    files = {model_files.shards[name] for name in model_files.mtp_tensors}
    stored, is_mlx_format = _open_mtp_tensors(path, files, model_files)
    sanitize = partial(_sanitize, splitter, text_config, is_mlx_format=is_mlx_format)
    quantizable = {
        name for name, module in drafter.named_modules() if hasattr(module, "to_quantized")
    }
    repack_format = get_repack_format(config)
    if repack_format is None:
        weights = sanitize(stored)
    else:
        infos = {name: info for file in files for name, info in read_header(path / file).items()}
        weights, _ = repack_weights(stored, infos, repack_format, dtype, sanitize, quantizable)
    _assign_weights(drafter, weights, dtype)
    return drafter.eval()


def _open_mtp_tensors(path: Path, files: set[str], model_files: ModelFiles) -> tuple[Weights, bool]:
    """Return the head's lazy tensors, and whether all their files were written by MLX."""
    stored: Weights = {}
    formats = set()
    for file in files:
        loaded: Any = mx.load(str(path / file), "safetensors", return_metadata=True)
        arrays, metadata = loaded
        arrays = {tensor_name(file, name): array for name, array in arrays.items()}
        stored |= {name: arrays[name] for name in model_files.mtp_tensors & arrays.keys()}
        formats.add("mlx" if file == MTP_HEAD else metadata.get("format"))
    return stored, formats == {"mlx"}


def _sanitize(
    splitter: Any, text_config: Config, weights: Weights, *, is_mlx_format: bool
) -> Weights:
    """Give the tensors the drafter's names and layout. MLX's files only lose a prefix."""
    if is_mlx_format and all(_MTP_PREFIX.match(name) for name in weights):
        return {_MTP_PREFIX.sub("", name): array for name, array in weights.items()}
    renamed = {_MTP_PREFIX.sub("mtp.", name): array for name, array in weights.items()}
    return splitter.transform(renamed, text_config, source_is_mlx=False)


def _assign_weights(drafter: Any, weights: Weights, dtype: mx.Dtype) -> None:
    """Load `weights` into the drafter, quantizing the modules whose weights are quantized."""

    def get_quantization(name: str, module: nn.Module) -> Config | bool:
        """Return a module's quantization settings, or False to leave it unquantized."""
        if f"{name}.scales" not in weights:
            return False
        return infer_quant_config(name, module, weights)

    nn.quantize(drafter, class_predicate=get_quantization)
    # Some files repeat the embeddings and `lm_head`.
    used = weights.keys() & dict(tree_flatten(drafter.parameters())).keys()
    drafter.load_weights([(name, weights[name]) for name in used])
    drafter.set_dtype(dtype, lambda kind: kind in (mx.float16, mx.bfloat16))


def _nbytes(tree: Any) -> int:
    return sum(array.nbytes for _, array in tree_flatten(tree) if isinstance(array, mx.array))
