"""Converts arrays to frame bytes and back.

A *frame* is a message between stages. `pxd.wire.Tensor` has only the dtype and shape of its body.
"""

import mlx.core as mx
import numpy as np

from pxd.wire import Buffer, DType, Tensor

_FROM_MLX: dict[mx.Dtype, DType] = {
    mx.bfloat16: "bf16",
    mx.float16: "f16",
    mx.float32: "f32",
}
_TO_MLX = {dtype: mlx for mlx, dtype in _FROM_MLX.items()}
# numpy has no bfloat16, so its bits travel as integers.
_NUMPY: dict[DType, str] = {"bf16": "<u2", "f16": "<f2", "f32": "<f4", "i32": "<i4"}


def from_wire(tensor: Tensor, body: Buffer) -> mx.array:
    """Decode `body` to the shape and dtype of `tensor`. `pxd.wire` has checked its size."""
    array = mx.array(np.frombuffer(body, _NUMPY[tensor.dtype]).reshape(tensor.shape))
    return array.view(mx.bfloat16) if tensor.dtype == "bf16" else array


def mlx_dtype(dtype: DType) -> mx.Dtype:
    """Return MLX's dtype for hidden states. Raises `KeyError` for integers."""
    return _TO_MLX[dtype]


def upcast(weights: dict[str, mx.array]) -> dict[str, mx.array]:
    """Return `weights` with 16-bit floats converted to float32. Nothing is evaluated."""
    return {
        name: array.astype(mx.float32) if array.dtype in (mx.float16, mx.bfloat16) else array
        for name, array in weights.items()
    }


def get_wire_dtype(array: mx.array) -> DType:
    """Return the wire dtype of a float array of any shape. Raises `TypeError` if there is none."""
    dtype = _FROM_MLX.get(array.dtype)
    if dtype is None:
        raise TypeError(f"values of type {array.dtype} cannot be sent")
    return dtype


def to_wire(array: mx.array) -> tuple[Tensor, memoryview]:
    """Encode float ``(tokens, hidden)``. Raises `TypeError` like `get_wire_dtype`."""
    dtype = get_wire_dtype(array)
    shape = tuple(array.shape)
    # Read the raw buffer. Viewing bfloat16 as integers for NumPy would be another operation, and
    # another wait for the GPU.
    mx.eval(array)
    data = memoryview(array)
    contiguous = data if data.c_contiguous else bytes(data)
    return Tensor(dtype, shape), np.frombuffer(contiguous, "u1").data
