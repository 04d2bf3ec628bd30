"""Defines `QuantizedWeight`, to which every quantized format is decoded.

Decoding is written for NumPy, but takes its functions from the arrays that it gets. So MLX runs
the same code on its own arrays: lazily, and on the GPU.
"""

import math
from typing import Any, NamedTuple

import numpy as np

Array = Any
"""An array of NumPy or of MLX."""

MLX_BITS = (2, 3, 4, 5, 6, 8)
MLX_GROUP_SIZES = (128, 64, 32)


class QuantizedWeight(NamedTuple):
    """A weight ``(..., rows, columns)``. Each element has a code of `bits` bits, and `group_size`
    neighbors in a row share a scale; the last group may be smaller. An element is one of

        (code - zero_point) * scale
        table[code] * scale * global_scale
    """

    codes: Array
    """uint8 ``(..., rows, columns * bits / 8)``: a row is one stream of bits, the lowest first."""
    scales: Array
    """float32 ``(..., rows, groups)``, like `zero_points`."""
    bits: int
    group_size: int
    zero_points: Array = None
    table: Array = None
    """float32 ``(2 ** bits,)``."""
    global_scale: Array = None
    """float32 ``(1,)``."""
    g_idx: np.ndarray | None = None
    """int32 ``(columns,)``: the group of each column, if groups are not contiguous."""

    @property
    def shape(self) -> tuple[int, ...]:
        return *self.codes.shape[:-1], self.codes.shape[-1] * 8 // self.bits

    def affine_biases(self) -> Array:
        """Return the zero points as MLX's biases, float32 ``(..., rows, groups)``."""
        return -self.zero_points * self.scales

    def take(self, index: Any) -> "QuantizedWeight":
        """Return the part of the weight at `index` along its first axis."""
        zero_points = None if self.zero_points is None else self.zero_points[index]
        return self._replace(
            codes=self.codes[index], scales=self.scales[index], zero_points=zero_points
        )

    def dequantize(self) -> Array:
        """Return the elements, float32 ``(..., rows, columns)``."""
        xp = array_namespace(self.codes)
        *rows, columns = self.shape
        codes = unpack_bits(self.codes, self.bits)
        # Equal, contiguous groups get an axis of their own, over which the scales broadcast.
        # Otherwise, each column looks up its group in `g_idx`.
        g_idx = self.g_idx
        if g_idx is None and columns % self.group_size:
            g_idx = np.arange(columns) // self.group_size
        if g_idx is None:
            codes = codes.reshape(*rows, columns // self.group_size, self.group_size)

        def expand(part: Array) -> Array:
            return part[..., None] if g_idx is None else gather(part, xp.array(g_idx))

        values = as_float32(codes) if self.table is None else gather(self.table, codes)
        if self.zero_points is not None:
            values -= expand(self.zero_points)
        values *= expand(self.scales)
        if self.global_scale is not None:
            values *= self.global_scale
        return values.reshape(self.shape)


def find_mlx_group_size(group_size: int) -> int | None:
    """Return the largest of MLX's group sizes that divides `group_size`, if any."""
    return max((size for size in MLX_GROUP_SIZES if group_size % size == 0), default=None)


def array_namespace(array: Array) -> Any:
    """Return the library of an array: `numpy` or `mlx.core`."""
    return np if isinstance(array, np.ndarray) else array.__array_namespace__()


def as_float32(array: Array) -> Array:
    """Convert an array of any shape to float32."""
    return array.astype(array_namespace(array).float32)


def gather(values: Array, indices: Array) -> Array:
    """Index the last axis of `values` ``(..., n)`` with integers. One of the two is a vector."""
    xp = array_namespace(indices)
    if xp is np:
        return values.take(indices, axis=-1)
    # On a CPU, MLX's `take` is five times slower than this.
    ndim = max(values.ndim, indices.ndim)
    values = values.reshape((1,) * (ndim - values.ndim) + values.shape)
    indices = indices.reshape((1,) * (ndim - indices.ndim) + indices.shape)
    return xp.take_along_axis(values, indices, axis=-1)


def as_bytes(words: Array) -> Array:
    """View integers ``(..., n)`` as uint8 ``(..., n * itemsize)``; copies them if transposed."""
    flat = words.reshape(-1).view(array_namespace(words).uint8)
    return flat.reshape(*words.shape[:-1], words.shape[-1] * words.itemsize)


def unpack_bits(stream: Array, bits: int) -> Array:
    """Turn uint8 ``(..., n * bits / 8)`` into uint8 ``(..., n)``, one code for each byte.

    With 4 bits, [0x21, 0x43] becomes [1, 2, 3, 4].
    """
    if bits == 8:
        return stream
    width = math.lcm(8, bits) // 8  # bytes that hold a whole number of codes
    codes = []
    for first_bit in range(0, 8 * width, bits):
        byte, shift = divmod(first_bit, 8)
        code = stream[..., byte::width] >> shift
        if shift + bits > 8:  # The code continues in the next byte.
            code |= stream[..., byte + 1 :: width] << (8 - shift)
        codes.append(code & ((1 << bits) - 1))
    *rows, size = codes[0].shape
    return array_namespace(stream).stack(codes, axis=-1).reshape(*rows, size * len(codes))
