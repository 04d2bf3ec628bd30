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

_QUANT_MAX: dict[ActivationQuant, float] = {"fp8": 448.0, "int8": 127.0}
_ROUNDED_DOWN = 1 - 2.0**-22
"""Keeps a dequantised value from exceeding the original, which might be the largest finite one."""

_MIN_SCALE = 2.0**-126
"""The smallest normal f32. Rows of values below 2**-117 would need a smaller one and become
zeros."""


def from_wire(tensor: Tensor, body: Buffer) -> mx.array:
    """Decode to the shape and dtype of `tensor`. `body` must have the size that `tensor` gives; the
    wire checks that."""
    if tensor.quant is not None:
        return _dequantize(tensor, tensor.quant, body)
    array = mx.array(np.frombuffer(body, _NUMPY[tensor.dtype]).reshape(tensor.shape))
    return array.view(mx.bfloat16) if tensor.dtype == "bf16" else array


def mlx_dtype(dtype: DType) -> mx.Dtype:
    """Raises `KeyError` for integers, which are never hidden states."""
    return _TO_MLX[dtype]


def upcast(weights: dict[str, mx.array]) -> dict[str, mx.array]:
    """The same with floats of 16 bits as float32. Nothing is evaluated."""
    return {
        name: each.astype(mx.float32) if each.dtype in (mx.float16, mx.bfloat16) else each
        for name, each in weights.items()
    }


def dtype_of(array: mx.array) -> DType:
    """The wire dtype of a float array of any shape. Raises `TypeError` for a type that the wire
    format does not support."""
    dtype = _FROM_MLX.get(array.dtype)
    if dtype is None:
        raise TypeError(f"values of type {array.dtype} cannot be sent")
    return dtype


def to_wire(array: mx.array, quant: ActivationQuant | None = None) -> tuple[Tensor, memoryview]:
    """Encode float ``(tokens, hidden)``, quantised per token unless `quant` is None. Raises
    `TypeError` like `dtype_of`.

    If any value is not finite, none is quantised, so that the engine can find its request.
    """
    dtype, shape = dtype_of(array), tuple(array.shape)
    if quant is not None:
        tensor = Tensor(dtype, shape, quant)
        quantized = np.array(_quantize(array, quant), copy=False)
        if np.isfinite(quantized[: tensor.scale_bytes].view("<f4")).all():
            return tensor, quantized.data
    # A view as integers would be another operation, and another wait for the GPU.
    mx.eval(array)
    data = memoryview(array)  # type: ignore[arg-type]
    return Tensor(dtype, shape), np.frombuffer(
        data if data.c_contiguous else bytes(data), "u1"
    ).data


def _quantize(array: mx.array, quant: ActivationQuant) -> mx.array:
    """Return uint8 ``(bytes,)``: float32 scales, then codes. A scale is not finite if a value of
    its row is not."""
    floats = array.astype(mx.float32)
    # The bits of magnitudes sort like the values, with NaN above all.
    magnitudes = floats.view(mx.uint32) & 0x7FFFFFFF
    amax = magnitudes.max(axis=-1, keepdims=True).view(mx.float32)
    scales = amax * (_ROUNDED_DOWN / _QUANT_MAX[quant])
    scales = mx.where(scales < _MIN_SCALE, 0, scales)
    floats = floats * mx.where(scales > 0, 1 / scales, 0)
    if quant == "fp8":
        values = mx.to_fp8(floats)
    else:
        values = mx.round(floats).astype(mx.int8).view(mx.uint8)
    return mx.concatenate([scales.view(mx.uint8).flatten(), values.flatten()])


def _dequantize(tensor: Tensor, quant: ActivationQuant, body: Buffer) -> mx.array:
    rows = tensor.shape[0]
    scales = mx.array(np.frombuffer(body, "<f4", rows).reshape(rows, 1))
    values = np.frombuffer(body, np.uint8, offset=tensor.scale_bytes).reshape(tensor.shape)
    if quant == "fp8":
        floats = mx.from_fp8(mx.array(values), mx.float32)
    else:
        floats = mx.array(values.view(np.int8))
    return (floats * scales).astype(_TO_MLX[tensor.dtype])
