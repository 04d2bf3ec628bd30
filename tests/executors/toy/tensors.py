"""Converts arrays to frame bytes and back."""

import numpy as np

from pxd.wire import ActivationQuant, Buffer, Tensor
from tests.executors.numpy_ops import Array

_EXPONENT, _FRACTION = np.divmod(np.arange(127), 8)
_FP8 = np.append((_FRACTION / 8 + (_EXPONENT > 0)) * 2.0 ** (_EXPONENT.clip(1) - 7), np.nan)
"""The values of E4M3 without the sign bit."""


def from_wire(tensor: Tensor, body: Buffer) -> Array:
    """Token ids as int32, and anything else as float32, in the shape of `tensor`."""
    if tensor.quant is not None:
        codes = np.frombuffer(body, "i1", offset=tensor.scale_bytes).reshape(tensor.shape)
        values = codes if tensor.quant == "int8" else _FP8[codes & 127] * np.sign(codes)
        return (values * np.frombuffer(body, "<f4", len(codes))[:, None]).astype("f4")
    if tensor.dtype == "bf16":
        return (np.frombuffer(body, "<u2").astype("u4") << 16).view("f4").reshape(tensor.shape)
    values = np.frombuffer(body, {"i32": "<i4", "f16": "<f2", "f32": "<f4"}[tensor.dtype])
    return values.astype("i4" if tensor.dtype == "i32" else "f4").reshape(tensor.shape)


def to_wire(x: Array, quant: ActivationQuant | None) -> tuple[Tensor, bytes]:
    """Encode float32 ``(tokens, hidden)``."""
    if quant is None or not np.isfinite(x).all():
        return Tensor("f32", x.shape), x.tobytes()
    scales = np.abs(x).max(-1, keepdims=True) / (448 if quant == "fp8" else 127)
    x = x / np.where(scales > 0, scales, 1)
    if quant == "fp8":
        x = np.searchsorted((_FP8[:-2] + _FP8[1:-1]) / 2, np.abs(x)) - 128 * (x < 0)
    return Tensor("f32", x.shape, quant), scales.tobytes() + x.round().astype("i1").tobytes()
