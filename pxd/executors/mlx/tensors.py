"""Converts arrays to frame bytes and back, optionally quantised to FP8 or INT8."""

import mlx.core as mx
import numpy as np

from pxd.wire import ActivationQuant, Buffer, DType, Tensor

_FROM_MLX: dict[mx.Dtype, DType] = {
    mx.bfloat16: "bf16",
    mx.float16: "f16",
    mx.float32: "f32",
}
_TO_MLX = {dtype: mlx for mlx, dtype in _FROM_MLX.items()}
# numpy has no bfloat16, so its bits travel as integers.
_NUMPY: dict[DType, str] = {"bf16": "<u2", "f16": "<f2", "f32": "<f4", "i32": "<i4"}

_GREATEST: dict[ActivationQuant, float] = {"fp8": 448.0, "int8": 127.0}
_ROUNDED_DOWN = 1 - 2.0**-22
"""Keeps a scale times the greatest coded number from exceeding the original number, which might be
the greatest possible one."""

_MIN_SCALE = 2.0**-126
"""The least normal f32. Rows of numbers below 2**-117 would need a smaller one and become zeros."""


def from_wire(tensor: Tensor, body: Buffer) -> mx.array:
    """Decode an array. `body` must have the size that `tensor` gives; the wire checks that."""
    if tensor.quant is not None:
        return _decoded(tensor, tensor.quant, body)
    array = mx.array(np.frombuffer(body, _NUMPY[tensor.dtype]).reshape(tensor.shape))
    return array.view(mx.bfloat16) if tensor.dtype == "bf16" else array


def mlx_dtype(dtype: DType) -> mx.Dtype:
    """Raises `KeyError` for integers, which are never hidden states."""
    return _TO_MLX[dtype]


def dtype_of(array: mx.array) -> DType:
    """Raises `TypeError` for a type that the wire format does not support."""
    dtype = _FROM_MLX.get(array.dtype)
    if dtype is None:
        raise TypeError(f"numbers of type {array.dtype} cannot be sent")
    return dtype


def to_wire(array: mx.array, quant: ActivationQuant | None = None) -> tuple[Tensor, memoryview]:
    """Encode ``(rows, columns)`` with `coding`, or unchanged if it is None. Raises `TypeError` like
    `dtype_of`.

    If any number is not finite, all are sent uncoded, and the last stage reports whose it is.
    """
    dtype, shape = dtype_of(array), tuple(array.shape)
    if quant is not None:
        tensor = Tensor(dtype, shape, quant)
        coded = np.array(_coded(array, quant), copy=False)
        if np.isfinite(coded[: tensor.scale_bytes].view("<f4")).all():
            return tensor, coded.data
    bits = array.view(mx.uint16) if dtype == "bf16" else array
    data = np.ascontiguousarray(np.array(bits, copy=False))
    return Tensor(dtype, shape), data.data.cast("B")


def _coded(array: mx.array, quant: ActivationQuant) -> mx.array:
    """Encode numbers as bytes; some scales are not finite if some numbers are not."""
    numbers = array.astype(mx.float32)
    # The bits of magnitudes sort like the numbers themselves, with NaN above all.
    magnitudes = numbers.view(mx.uint32) & 0x7FFFFFFF
    greatest = magnitudes.max(axis=-1, keepdims=True).view(mx.float32)
    scales = greatest * (_ROUNDED_DOWN / _GREATEST[quant])
    scales = mx.where(scales < _MIN_SCALE, 0, scales)
    numbers = numbers * mx.where(scales > 0, 1 / scales, 0)
    if quant == "fp8":
        values = mx.to_fp8(numbers)
    else:
        values = mx.round(numbers).astype(mx.int8).view(mx.uint8)
    return mx.concatenate([scales.view(mx.uint8).flatten(), values.flatten()])


def _decoded(tensor: Tensor, quant: ActivationQuant, body: Buffer) -> mx.array:
    rows = tensor.shape[0]
    scales = mx.array(np.frombuffer(body, "<f4", rows).reshape(rows, 1))
    values = np.frombuffer(body, np.uint8, offset=tensor.scale_bytes).reshape(tensor.shape)
    if quant == "fp8":
        numbers = mx.from_fp8(mx.array(values), mx.float32)
    else:
        numbers = mx.array(values.view(np.int8))
    return (numbers * scales).astype(_TO_MLX[tensor.dtype])
