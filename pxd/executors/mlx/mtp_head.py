"""Runs a model's MTP head with mlx-vlm's drafters, in place of their own drafting loop.

The multi-token prediction (MTP) head is a small extra layer that proposes draft tokens for
speculative decoding. From a token and the model's hidden state before it, it predicts the next
token. A *drafter* is mlx-vlm's module for such a head. It has its own KV cache, and borrows the
model's embedding and `lm_head`.
"""

import logging
import re
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx.nn as nn
import numpy as np
from mlx.utils import tree_flatten
from mlx_lm.utils import infer_quant_config
from numpy.typing import NDArray

from pxd.executors.loading.model_files import wrap_library_errors
from pxd.executors.mlx import patches
from pxd.executors.mlx.config import read_config
from pxd.executors.mlx.cpu_quantized import multiply_in_float32
from pxd.executors.mlx.extra_models.vlm import import_vlm, needs_vlm
from pxd.executors.mlx.hooks import add_hook
from pxd.executors.mlx.repack import Weights, convert, format_of
from pxd.executors.mlx.stage import Caches, MlxStage
from pxd.executors.protocol import ExecutorError
from pxd.models.config import Config
from pxd.models.describe import ModelFiles
from pxd.weights.safetensors import read_header
from pxd.wire import MTP_CONTEXT

log = logging.getLogger("pxd.executors.mlx")

_PREFIX = re.compile(r"^(\w+\.)*?mtp\.")


class MlxMtpHead:
    """Implements `pxd.executors.runner.MtpHead`. The constructor reads no weights."""

    def __init__(
        self, path: Path, model_files: ModelFiles, model: nn.Module, dtype: mx.Dtype
    ) -> None:
        self._drafter = load_drafter(path, model_files, model, dtype)
        if mx.default_device() == mx.cpu:
            multiply_in_float32(self._drafter, dtype)
        self._model = model
        self._dtype = dtype
        self._length = 0  # the tokens in the drafter's KV cache
        # This module joins a model's parallel residual streams. Where it exists, the MTP head takes
        # its input instead of that of `lm_head`.
        self._mixer = model.get("language_model", model).model.get("hyper_connection_mixer")
        streams = model.args.hc_count if self._mixer is not None else 1
        self._width = streams * (model_files.hidden_size or 0)

    def nbytes(self) -> int:
        """Return the bytes of the head's weights and full KV cache, without the embeddings."""
        # Add one token, lazily, to see how much KV it takes.
        self._run([0], mx.zeros((1, self._width)), 0)
        token_bytes = _nbytes([cache.state for cache in self._drafter._cache])
        return _nbytes(self._drafter.parameters()) + MTP_CONTEXT * token_bytes

    def load(self) -> None:
        """Read the weights, and run a first pass. May raise anything."""
        for _, array in tree_flatten(self._drafter.parameters()):
            mx.eval(array)  # Converting one takes several times its size for a moment.
        logits, _ = self([0, 1, 2], np.ones((3, self._width), np.float32), 0)
        if not mx.isfinite(logits).all().item():
            raise ExecutorError("its logits are not finite")

    def forward_stage(
        self, stage: MlxStage, inputs: mx.array, caches: Caches
    ) -> tuple[mx.array, mx.array | None]:
        """Like `MlxStage.forward_normed`, but with the hidden states that the head takes."""
        if self._mixer is None:
            return stage.forward_normed(inputs, caches)
        streams: list[mx.array] = []

        def mix(call: Any, hidden: mx.array) -> mx.array:
            streams.append(hidden)
            return call(hidden)

        remove = add_hook(self._mixer, mix)
        try:
            return stage.forward(inputs, caches), streams[-1].flatten(2)
        finally:
            remove()

    def __call__(
        self, tokens: Sequence[int], hidden: NDArray[np.float32], position: int
    ) -> tuple[mx.array, NDArray[np.float32]]:
        """Append `tokens` at `position`, each with the `hidden` state before it, ``(n, width)``.

        Returns the logits ``(1, vocab)`` after the last token, and the hidden state to feed back.
        """
        # The drafter leaves out a sequence's first token, which has no hidden state before it.
        # So all its positions are one less than the caller's.
        if position == 0:
            tokens = tokens[1:]
            hidden = hidden[1:]
            position = 1
        states = mx.array(hidden)
        num_earlier = len(tokens) - 1
        if num_earlier:  # Only their KV is evaluated, so attention and MLP cost nothing.
            self._run(tokens[:-1], states[:-1], position - 1)
        normed, output = self._run(tokens[-1:], states[-1:], position - 1 + num_earlier)
        logits = self._drafter._lm_head_fn(normed)[0]
        output = output.reshape(1, -1)
        mx.eval([cache.state for cache in self._drafter._cache], output)
        return logits, np.array(output.astype(mx.float32))

    def _run(
        self, tokens: Sequence[int], hidden: mx.array, position: int
    ) -> tuple[mx.array, mx.array]:
        """Run the drafter. Return the input of `lm_head` ``(1, n, hidden)``, and its next input."""
        drafter = self._drafter
        if position == 0:
            drafter.reset(self._model)
        elif position < self._length:  # Roll back what earlier drafts have added.
            for cache in drafter._cache:
                cache.trim(self._length - position)
        drafter._next_position = position
        self._length = position + len(tokens)
        inputs = mx.array([tokens]), hidden[None].astype(self._dtype)
        output = drafter._forward_tokens(*inputs, mx.int32)
        return output if isinstance(output, tuple) else (output, output)


def mtp_bytes(path: Path, model_files: ModelFiles, model: nn.Module, dtype: mx.Dtype) -> int:
    """Return the bytes that plans set aside for the MTP head; 0 if it could not run."""
    try:
        with wrap_library_errors():
            return MlxMtpHead(path, model_files, model, dtype).nbytes()
    except ExecutorError as error:
        log.info("the MTP head is left out: %s", error)
        return 0


@wrap_library_errors()
def load_drafter(path: Path, model_files: ModelFiles, model: nn.Module, dtype: mx.Dtype) -> Any:
    """Return mlx-vlm's drafter with lazy weights, which are random if their files are missing.

    Raises:
        ExecutorError: The weights do not fit the model.
    """
    config = read_config(path, tied=model_files.tied)
    import_vlm("mlx_vlm", model_files.architecture)
    # mlx-vlm's tool that extracts this family's MTP head from a model's files.
    splitter = patches.import_drafters().get_mtp_splitter(source_config=config)
    text = splitter.read_text_config(config)
    # Any `mrope_section` will do as a default: text has the same position in all sections.
    text["rope_parameters"] = {"mrope_section": [11, 11, 10]} | text["rope_parameters"]
    package = import_module(f"mlx_vlm.speculative.drafters.{splitter.output_model_type}")
    drafter = package.Model(
        package.ModelConfig(text_config=model.args if needs_vlm(config) else text)
    )
    drafter.set_dtype(dtype)
    files = {model_files.shards[name] for name in model_files.mtp_tensors}
    if not files.isdisjoint(model_files.missing):
        return drafter.eval()
    stored: Weights = {}
    formats = set()
    for file in files:
        loaded: Any = mx.load(str(path / file), "safetensors", return_metadata=True)
        arrays, metadata = loaded
        stored |= {name: arrays[name] for name in model_files.mtp_tensors & arrays.keys()}
        formats.add(metadata.get("format"))

    def lay_out(weights: Weights) -> Weights:
        """Give the tensors the drafter's names and layout. MLX's files only lose a prefix."""
        if formats == {"mlx"} and all(map(_PREFIX.match, weights)):
            return {_PREFIX.sub("", name): array for name, array in weights.items()}
        named = {_PREFIX.sub("mtp.", name): array for name, array in weights.items()}
        return splitter.transform(named, text, source_is_mlx=False)

    packable = {name for name, module in drafter.named_modules() if hasattr(module, "to_quantized")}
    repack_format = format_of(config)
    if repack_format is None:
        weights = lay_out(stored)
    else:
        infos = {name: info for file in files for name, info in read_header(path / file).items()}
        weights = convert(stored, infos, repack_format, dtype, lay_out, packable)

    def quantization_of(name: str, module: nn.Module) -> Config | bool:
        """Return a module's quantization settings, or False to leave it unquantized."""
        if f"{name}.scales" not in weights:
            return False
        return infer_quant_config(name, module, weights)

    nn.quantize(drafter, class_predicate=quantization_of)
    # Some files repeat the embeddings and `lm_head`.
    used = weights.keys() & dict(tree_flatten(drafter.parameters())).keys()
    drafter.load_weights([(name, weights[name]) for name in used])
    drafter.set_dtype(dtype, lambda kind: kind in (mx.float16, mx.bfloat16))
    return drafter.eval()


def _nbytes(tree: Any) -> int:
    return sum(array.nbytes for _, array in tree_flatten(tree) if isinstance(array, mx.array))
