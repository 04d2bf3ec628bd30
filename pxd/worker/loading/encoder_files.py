"""Describes an encoder and reads its weights, for all executors.

An encoder is a model such as BERT, which turns a text into an embedding or, as a reranker, into a
score. It always runs whole.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from pxd.executors.protocol import ModelDescription, ModelRefused
from pxd.model_options import ModelVariant
from pxd.models.describe import ModelFiles
from pxd.models.encoders import read_encoder_cost, read_encoder_task
from pxd.models.errors import ModelError
from pxd.models.formats.dtypes import NUMPY_DTYPES, to_float32
from pxd.models.formats.safetensors import data_offset, read_header
from pxd.models.pooling import DenseLayer
from pxd.worker.loading.model_files import as_executor_error, kv_bits_error

Floats = NDArray[np.float32]

_UNUSED_TENSORS = re.compile(
    r"(^|\.)(position_ids|token_type_ids|inv_freq)$"
    r"|^(cls|lm_head|lm_predictions|mask_predictions|discriminator_predictions|predictions"
    r"|decoder|vocab_\w+|generator_\w+)\."
)
"""Buffers, and the heads of pretraining."""
# The layers before a reranker's classifier.
_RERANKER_ONLY_TENSORS = re.compile(r"(^|\.)pooler\.|^head\.")
_OLD_NAMES = {"gamma": "weight", "beta": "bias"}
"""Early BERT files have these names for the parameters of LayerNorm."""


@as_executor_error()
def is_encoder(path: Path) -> bool:
    """Whether `path` holds an encoder. Raises `ExecutorError` if its files cannot be read."""
    # A missing directory is left for the loader to report.
    return path.is_dir() and bool(read_encoder_task(path))


@as_executor_error()
def describe_encoder(
    path: Path, model_files: ModelFiles, variant: ModelVariant
) -> ModelDescription:
    """Describe an encoder for the planner. Raises `ExecutorError` if it cannot be served."""
    if variant.kv_bits == 8:
        raise kv_bits_error("an encoder has no KV cache")
    cost = read_encoder_cost(path, model_files)
    if variant.scaled_context:
        raise ModelError(
            f"this encoder reads {cost.context:,} tokens at most; ask for a shorter context"
        )
    return ModelDescription(
        layers=cost.layers,
        hidden_size=cost.hidden_size,
        context=cost.context,
        layer_bytes=cost.layer_bytes,
        embedding_bytes=cost.embedding_bytes,
        lm_head_bytes=cost.lm_head_bytes,
        tied=cost.tied,
        kv_bytes_per_token=cost.kv_bytes_per_token,
        splits=(),
        unsupported="an encoder cannot be split across machines",
    )


def is_tensor_used(name: str, *, reranks: bool) -> bool:
    """Whether a tensor affects embeddings or, if the encoder `reranks`, scores."""
    return not _UNUSED_TENSORS.search(name) and (reranks or not _RERANKER_ONLY_TENSORS.search(name))


def read_weights(
    path: Path, model_files: ModelFiles, *, reranks: bool
) -> Iterator[tuple[str, Floats]]:
    """Yield the name and float32 values of each tensor that `is_tensor_used`, one at a time."""
    for file in sorted(set(model_files.shards.values())):
        for name, values in _read_tensors(path / file, reranks=reranks):
            module, dot, part = name.rpartition(".")
            yield module + dot + _OLD_NAMES.get(part, part), values


def read_dense(path: Path, layer: DenseLayer) -> tuple[Floats, Floats]:
    """A projection's weight, float32 ``(out, in)``, and its bias ``(out,)``."""
    file = path / layer.folder / "model.safetensors"
    if not file.is_file():
        raise ModelRefused(f"{file} is missing; pxd does not read pytorch_model.bin")
    tensors = dict(_read_tensors(file, reranks=False))
    shapes: dict[str, tuple[int, ...]] = {"linear.weight": (layer.out_features, layer.in_features)}
    if layer.bias:
        shapes["linear.bias"] = (layer.out_features,)
    if {name: values.shape for name, values in tensors.items()} != shapes:
        raise ModelRefused(f"{file} does not have the tensors that its config.json describes")
    bias = tensors.get("linear.bias", np.zeros(layer.out_features, np.float32))
    return tensors["linear.weight"], bias


def _read_tensors(file: Path, *, reranks: bool) -> Iterator[tuple[str, Floats]]:
    header = read_header(file)
    start = data_offset(header, file.stat().st_size)
    for name, tensor in header.items():
        if not is_tensor_used(name, reranks=reranks):
            continue
        if (dtype := NUMPY_DTYPES.get(tensor.dtype)) is None:
            raise ModelRefused(f"{name} has the type {tensor.dtype}, and encoders need floats")
        count = tensor.nbytes // dtype.itemsize
        offset = start + tensor.data_offsets[0]
        stored = np.fromfile(file, dtype, count, offset=offset).reshape(tensor.shape)
        yield name, stored if tensor.dtype == "F32" else to_float32(stored)
