"""Converts arrays to frame bytes and back."""

import numpy as np

from pxd.wire import Buffer, Tensor
from pxd.worker.sampling.numpy_ops import Array


def from_wire(tensor: Tensor, body: Buffer) -> Array:
    """Token ids as int32, and anything else as float32, in the shape of `tensor`."""
    if tensor.dtype == "bf16":
        return (np.frombuffer(body, "<u2").astype("u4") << 16).view("f4").reshape(tensor.shape)
    values = np.frombuffer(body, {"i32": "<i4", "f16": "<f2", "f32": "<f4"}[tensor.dtype])
    return values.astype("i4" if tensor.dtype == "i32" else "f4").reshape(tensor.shape)


def to_wire(x: Array) -> tuple[Tensor, bytes]:
    """Encode float32 ``(tokens, hidden)``."""
    return Tensor("f32", x.shape), x.tobytes()
