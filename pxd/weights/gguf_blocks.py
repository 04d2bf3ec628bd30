"""Reads llama.cpp's quantised blocks.

Most of its formats have groups of 32 weights with a scale and a bias, so they keep their codes and
bits. So does MXFP4. Others, with smaller groups or tables, are requantised to 8 bits.
"""

import numpy as np
from gguf import GGMLQuantizationType as Type
from gguf.quants import Q4_K

from pxd.weights.quantized_weight import QuantizedWeight, pack

GROUP_SIZE = 32

_BITS = {Type.Q4_0: 4, Type.Q4_1: 4, Type.Q4_K: 4, Type.Q5_0: 5, Type.Q5_1: 5, Type.Q5_K: 5}
"""The formats that keep their codes. Q8_0 does, too."""


def bits_of(kind: Type) -> int:
    """The bits of a format's `QuantizedWeight`; 0 for plain floats."""
    return 0 if kind in (Type.F32, Type.F16, Type.BF16) else _BITS.get(kind, 8)


def read_blocks(blocks: np.ndarray, values: np.ndarray, kind: Type) -> QuantizedWeight:
    """`blocks` is uint8 ``(rows, bytes)``, and `values` float32 ``(rows, columns)`` is what they
    stand for."""
    groups, bits = values.reshape(-1, GROUP_SIZE), bits_of(kind)
    if kind in _BITS or kind == Type.Q8_0:
        scales, biases = _scales_and_biases(blocks, kind)
    else:
        # The bias must be an exact multiple of the stored scale, or zero would not stay zero.
        scales = (np.abs(groups).max(-1) / 127).astype(np.float16).astype(np.float32)
        biases = -128 * scales
    steps = np.where(scales == 0, 1, scales)
    codes = np.rint((groups - biases[:, None]) / steps[:, None]).clip(0, (1 << bits) - 1)
    codes, scales, biases = (
        part.reshape(len(values), -1) for part in (codes.astype(np.uint8), scales, biases)
    )
    return QuantizedWeight(pack(codes, bits), scales, bits, GROUP_SIZE, biases)


def read_mxfp4(blocks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Turn uint8 ``(rows, groups * 17)`` into MLX's codes, uint8 ``(rows, groups * 16)``, and
    exponents, uint8 ``(rows, groups)``. In llama.cpp, weights 16 apart share a byte."""
    groups = blocks.reshape(len(blocks), -1, 17)
    codes = np.concatenate([groups[..., 1:] & 15, groups[..., 1:] >> 4], axis=-1)
    return pack(codes.reshape(len(blocks), -1), 4), groups[..., 0]


def _scales_and_biases(blocks: np.ndarray, kind: Type) -> tuple[np.ndarray, np.ndarray]:
    """Both are float32 ``(groups,)``."""
    if kind in (Type.Q4_K, Type.Q5_K):
        blocks = blocks.reshape(-1, 144 if kind == Type.Q4_K else 176)
        halves = blocks[:, :4].copy().view(np.float16).astype(np.float32)
        steps, minima = Q4_K.get_scale_min(blocks[:, 4:16])
        return (halves[:, :1] * steps).reshape(-1), (-halves[:, 1:] * minima).reshape(-1)
    sizes = {Type.Q4_0: 18, Type.Q4_1: 20, Type.Q5_0: 22, Type.Q5_1: 24, Type.Q8_0: 34}
    halves = blocks.reshape(-1, sizes[kind])[:, :4].copy().view(np.float16).astype(np.float32)
    if kind in (Type.Q4_1, Type.Q5_1):
        return halves[:, 0], halves[:, 1]
    return halves[:, 0], -halves[:, 0] * {Type.Q4_0: 8, Type.Q5_0: 16, Type.Q8_0: 128}[kind]
