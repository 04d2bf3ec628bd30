"""Reads quantized weights for PyTorch, which computes with their dequantized values.

A file stores a quantized weight in several parts: codes, scales and so on. `wrap_quantized_weights`
hides them behind one lazy float tensor, and `pop_quantization` removes the settings from the
configuration. transformers then loads what looks like an unquantized model.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import torch

from pxd.executors.protocol import ModelRefused
from pxd.models.formats.quant_config import QuantConfig, parse_quant_config
from pxd.models.formats.reader import find_quantized
from pxd.models.formats.stored_weight import StoredWeight
from pxd.worker.loading.model_files import as_executor_error

CHUNK_ELEMENTS = 1 << 20
"""How many elements to dequantize at a time, which limits memory for intermediate results."""

DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
"""The float dtypes by their names in safetensors."""
_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}

MLX_ONLY = "it is in MLX's format, which PyTorch cannot read; pull a GGUF version instead"
_MLX_MODULES = (".switch_mlp.", ".switch_glu.", ".experts.gate_proj.", ".embed_q.")
"""Parts of tensor names that only mlx-lm writes, for stacked experts and latent attention."""


class LazyTensor(Protocol):
    """A tensor that is read when it is indexed, like safetensors' slices of a file."""

    def get_shape(self) -> list[int]: ...

    def get_dtype(self) -> str: ...

    def __getitem__(self, index: Any) -> torch.Tensor:
        """Read the whole tensor for the index ``...``, or part of axis 0 for a tensor index."""


LazyTensors = Mapping[str, LazyTensor]


@as_executor_error()
def pop_quantization(config: Any) -> QuantConfig | None:
    """Remove the quantization settings from transformers' `config`, and return them.

    Returns None for an unquantized model. Raises `ExecutorError` for an unreadable format.
    """
    # Only MLX's files have a setting of this name.
    if _pop_settings(config, "quantization") is not None:
        raise ModelRefused(MLX_ONLY)
    settings = _pop_settings(config, "quantization_config")
    return None if settings is None else parse_quant_config(settings)


def refuse_mlx_layout(config: Any, tensor_names: Iterable[str]) -> None:
    """Raise `ModelRefused` for unquantized files whose tensors mlx-lm has rearranged.

    Pass the names from all stages. mlx-lm adds 1 to the norms of Qwen3.5, so a stage without a
    rearranged tensor would load and compute wrong values.
    """
    markers: tuple[str, ...] = _MLX_MODULES
    if config.model_type.startswith("qwen3_5"):
        markers += ("language_model.model.",)
    if any(marker in name for name in tensor_names for marker in markers):
        raise ModelRefused(MLX_ONLY)


def _pop_settings(config: Any, name: str) -> Mapping[str, Any] | None:
    for part in (config, config.get_text_config()):
        settings = getattr(part, name, None)
        if isinstance(settings, dict):
            delattr(part, name)
            return settings
    return None


@as_executor_error()
def wrap_quantized_weights(
    tensors: LazyTensors, config: QuantConfig, dtype: torch.dtype
) -> dict[str, LazyTensor]:
    """Replace the parts of each quantized weight with a `QuantizedTensor`, for a model that
    computes in `dtype`. Raises `ExecutorError` if they do not match."""
    headers = {name: (t.get_dtype(), tuple(t.get_shape())) for name, t in tensors.items()}
    quantized, unquantized_names = find_quantized(
        headers, lambda name: _to_numpy(tensors[name][...]), config
    )
    return {name: tensors[name] for name in unquantized_names} | {
        name: QuantizedTensor(stored, [tensors[part] for part in stored.parts], dtype)
        for name, stored in quantized.items()
    }


class QuantizedTensor:
    """A quantized weight in its files. Indexing reads and dequantizes it.

    It decodes to ``(out, in)``, or to ``(experts, out, in)`` for stacked experts. Indices and
    chunks go along axis 0. Only stacked experts can be `stored.transposed`: the model's code then
    wants ``(experts, in, out)``, so axis 0 stays the same.
    """

    def __init__(self, stored: StoredWeight, parts: list[LazyTensor], dtype: torch.dtype) -> None:
        self._stored = stored
        self._parts = parts
        self._dtype = dtype

    def get_shape(self) -> list[int]:
        return self._shape_in_model(self._stored.shape)

    def _shape_in_model(self, decoded_shape: Sequence[int]) -> list[int]:
        if not self._stored.transposed:
            return list(decoded_shape)
        *experts, out_features, in_features = decoded_shape
        return [*experts, in_features, out_features]

    def get_dtype(self) -> str:
        return _DTYPE_NAMES[self._dtype]

    def _shares_axis_0(self, part: LazyTensor) -> bool:
        """Whether a part has the weight's axis 0, unlike a scale for the whole weight."""
        return len(part.get_shape()) > 1 and part.get_shape()[0] == self._stored.shape[0]

    def __getitem__(self, index: Any) -> torch.Tensor:
        can_read_partly = self._stored.format in ("mxfp4", "nvfp4")
        if isinstance(index, torch.Tensor) and not can_read_partly:
            return self[...][index]  # Dequantize everything, then index.
        parts = (part[index if self._shares_axis_0(part) else ...] for part in self._parts)
        weight = self._stored.decode(*map(_to_numpy, parts))
        values = torch.empty(self._shape_in_model(weight.shape), dtype=self._dtype)
        # `values` are filled through this view, which has the shape of `weight`.
        as_decoded = values.mT if self._stored.transposed else values
        chunk_length = max(1, CHUNK_ELEMENTS // max(1, math.prod(weight.shape[1:])))
        for start in range(0, len(as_decoded), chunk_length):
            chunk = slice(start, start + chunk_length)
            as_decoded[chunk] = torch.from_numpy(weight.take(chunk).dequantize())
        return values


def _to_numpy(tensor: torch.Tensor) -> np.ndarray:
    """Convert to NumPy. 8-bit floats become their raw bytes, and other floats become float32."""
    if tensor.is_floating_point():
        tensor = tensor.view(torch.uint8) if tensor.itemsize == 1 else tensor.float()
    return tensor.numpy()
