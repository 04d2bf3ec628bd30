"""Describes a quantized weight as its files hold it, before its data is read.

One weight is stored as several tensors: codes, scales and perhaps more. The reader of a format
claims them from `UnclaimedTensors`. The tensors that remain at the end are not quantized.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Literal, NamedTuple

import numpy as np

from pxd.models.formats.errors import ModelError
from pxd.models.formats.quantized_weight import Array, QuantizedWeight

FLOAT_DTYPES = ("F32", "F16", "BF16")

TensorHeader = tuple[str, tuple[int, ...]]
"""A tensor's dtype, as safetensors names it, and its shape."""


class StoredWeight(NamedTuple):
    """A quantized weight in its files, and how to decode it.

    Attributes:
        group_size: None unless all rows consist of equal groups.
        parts: The names of the tensors that hold the weight.
        decode: Takes those tensors in order, with 8-bit floats as uint8. It computes with the
            arrays' own library, so MLX arrays stay lazy.
    """

    format: Literal["gptq", "int", "fp8", "mxfp4", "nvfp4"]
    shape: tuple[int, ...]
    bits: int
    group_size: int | None
    parts: tuple[str, ...]
    decode: Callable[..., QuantizedWeight]
    transposed: bool = False
    """Whether the model's code holds it with its last two axes swapped."""


class UnclaimedTensors(dict[str, TensorHeader]):
    """The tensors that no reader has claimed yet. `load` reads one; only metadata is read."""

    def __init__(self, headers: Mapping[str, TensorHeader], load: Callable[[str], Array]) -> None:
        super().__init__(headers)
        self.load = load

    def get_dtype(self, name: str) -> str:
        dtype, _ = self[name]
        return dtype

    def claim(
        self, name: str, dtypes: Collection[str], shape: tuple[int, ...] | None = None
    ) -> tuple[int, ...]:
        """Remove a tensor from the unclaimed ones, and return its shape.

        Raises `ModelError` if the tensor is missing, or has an unexpected dtype or shape.
        """
        if name not in self:
            raise ModelError(f"the checkpoint lacks {name}")
        dtype, actual_shape = self.pop(name)
        check_format(dtype in dtypes and shape in (None, actual_shape), name)
        return actual_shape

    def claim_g_idx(
        self, name: str, columns: int, groups: int, group_size: int
    ) -> np.ndarray | None:
        """Return the group of each column, int32 ``(columns,)``; None if groups are contiguous."""
        if name not in self:
            return None
        self.claim(name, ("I32", "I64"), (columns,))
        g_idx = np.array(self.load(name))
        check_format(bool(((g_idx >= 0) & (g_idx < groups)).all()), name)
        contiguous = np.array_equal(g_idx, np.arange(columns) // group_size)
        return None if contiguous else g_idx.astype(np.int32)


def check_format(matches: bool, name: str) -> None:
    """Raise `ModelError` unless a tensor `matches` its format."""
    if not matches:
        raise ModelError(f"{name} is not quantized as config.json says")
