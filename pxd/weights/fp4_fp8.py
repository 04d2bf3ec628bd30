"""Reads floats of 4 and 8 bits: FP8 with scales for blocks, and MXFP4 and NVFP4."""

import math
from typing import Literal

import numpy as np

from pxd.units import cdiv
from pxd.weights.quant_config import FLOAT_MODES
from pxd.weights.quantized_weight import (
    Array,
    QuantizedWeight,
    as_bytes,
    float32,
    gather,
    namespace,
)
from pxd.weights.stored_weight import FLOATS, StoredWeight, UnclaimedTensors, check

SCALES = ("_scale_inv", "_scale")
"""The suffixes that turn an FP8 weight's name into the name of its scales."""
EXPONENTS = ("U8", "F8_E8M0")
"""The dtypes of scales that are powers of two."""

# The value of each code. ExMy has x bits of exponent and y bits of mantissa.
E2M1 = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6, 0, -0.5, -1, -1.5, -2, -3, -4, -6], np.float32)
_SUBNORMAL = [m / 8 * 2.0**-6 for m in range(8)]
_NORMAL = [(1 + m / 8) * 2.0 ** (e - 7) for e in range(1, 16) for m in range(8)]
_POSITIVE = [*_SUBNORMAL, *_NORMAL[:-1], math.nan]
_E4M3 = np.array([sign * value for sign in (1, -1) for value in _POSITIVE], np.float32)
_E8M0 = np.array([*(2.0 ** (e - 127) for e in range(255)), math.inf], np.float32)


def _look_up(table: np.ndarray, codes: Array) -> Array:
    return gather(namespace(codes).array(table), codes)


def read_fp8(name: str, tensors: UnclaimedTensors, block: tuple[int, int] | None) -> StoredWeight:
    """Claim the tensors of an FP8 weight, and describe it.

    `name` is E4M3 ``(..., rows, columns)``. It has one scale overall, or one per matrix, row or
    `block`. Blocks at the edges may be smaller.
    """
    *stack, rows, columns = shape = tensors.claim(name, ("F8_E4M3",))
    candidates = *(name + suffix for suffix in SCALES), f"{name.removesuffix('.weight')}.scale"
    scale_name = next(filter(tensors.__contains__, candidates), "")
    check(bool(scale_name), name)
    scales_are_exponents = tensors[scale_name][0] in EXPONENTS
    scales_shape = tensors.claim(scale_name, (*FLOATS, *EXPONENTS))
    has_one_scale = math.prod(scales_shape) == 1
    if has_one_scale or scales_shape == (*stack, 1, 1):
        block = rows, columns
    elif scales_shape in ((*stack, rows), (*stack, rows, 1)):
        block = 1, columns
    else:
        block = block or (1, columns // scales_shape[-1])
        check(scales_shape == (*stack, cdiv(rows, block[0]), cdiv(columns, block[1])), scale_name)
    height = min(block[0], rows)
    width = min(block[1], columns)
    grid = cdiv(rows, height), cdiv(columns, width)

    def decode(codes: Array, scales: Array) -> QuantizedWeight:
        xp = namespace(codes)
        stack = codes.shape[:-2]
        scales = _look_up(_E8M0, scales) if scales_are_exponents else float32(scales)
        grid_shape = grid if has_one_scale else (*stack, *grid)
        scales = xp.repeat(scales.reshape(grid_shape), height, axis=-2)
        scales = xp.broadcast_to(scales[..., :rows, :], (*stack, rows, grid[1]))
        return QuantizedWeight(codes, scales, 8, width, table=xp.array(_E4M3))

    uniform_group_size = 0 if columns % width else width
    return StoredWeight("fp8", shape, 8, uniform_group_size, (name, scale_name), decode)


def read_microscaled(
    mode: Literal["mxfp4", "nvfp4"], parts: tuple[str, ...], tensors: UnclaimedTensors
) -> StoredWeight:
    """Read MXFP4 or NVFP4. `parts` are the packed rows in bytes, and one byte of
    scale for each group, ``(..., rows, groups)``."""
    bits, group_size = FLOAT_MODES[mode]
    *rows, groups = tensors.claim(parts[1], ("U8", "F8_E4M3") if mode == "nvfp4" else EXPONENTS)
    check(bool(rows), parts[1])
    size = groups * group_size * bits // 8
    tensors.claim(parts[0], ("U8", "I8"), (*rows, size))

    def decode(codes: Array, scales: Array) -> QuantizedWeight:
        table = namespace(codes).array(E2M1)
        scales = _look_up(_E4M3 if mode == "nvfp4" else _E8M0, scales)
        return QuantizedWeight(as_bytes(codes), scales, bits, group_size, table=table)

    return StoredWeight(mode, (*rows, groups * group_size), bits, group_size, parts, decode)


def read_gpt_oss(name: str, tensors: UnclaimedTensors) -> StoredWeight:
    """Read gpt-oss's experts in MXFP4. `name` is uint8 ``(experts, out, groups, 16)``."""
    dtype, (experts, rows, groups, size) = tensors[name]
    check(dtype == "U8" and size == 16, name)
    tensors[name] = dtype, (experts, rows, groups * size)
    stored = read_microscaled("mxfp4", (name, f"{name.removesuffix('_blocks')}_scales"), tensors)

    def decode(blocks: Array, scales: Array) -> QuantizedWeight:
        return stored.decode(blocks.reshape(*blocks.shape[:-2], groups * size), scales)

    return stored._replace(decode=decode, transposed=True)
