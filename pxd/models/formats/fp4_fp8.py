"""Reads weights that are quantized to floats of 8 or 4 bits.

Each element is stored as a code, the bit pattern of a small float. Its value is ``table[code] *
scale``. The formats differ in which elements share a scale:

- FP8: a rectangular block of the matrix.
- MXFP4 and NVFP4 ("microscaled"): a group of 32 or 16 neighbors in a row.

A reader claims a weight's tensors: `tensors.claim(name, dtypes, shape)` validates one, removes it
from `tensors` and returns its shape. It raises `ModelError` on a mismatch. The reader
returns a `StoredWeight`, whose `decode` is called later with the data of those tensors.
"""

import math
from typing import Literal

import numpy as np

from pxd.models.formats.quant_config import FLOAT_MODES
from pxd.models.formats.quantized_weight import (
    Array,
    QuantizedWeight,
    array_namespace,
    as_bytes,
    as_float32,
    gather,
)
from pxd.models.formats.stored_weight import (
    FLOAT_DTYPES,
    StoredWeight,
    UnclaimedTensors,
    check_format,
)
from pxd.units import cdiv

SCALE_SUFFIXES = ("_scale_inv", "_scale")
"""The suffixes that turn an FP8 weight's name into the name of its scales."""
EXPONENT_DTYPES = ("U8", "F8_E8M0")
"""The dtypes of scales that are powers of two."""

# The value of each code. ExMy has x bits of exponent and y bits of mantissa.
E2M1 = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6, 0, -0.5, -1, -1.5, -2, -3, -4, -6], np.float32)
# E4M3 has an exponent bias of 7 and no infinity. Its highest code is NaN, and its top bit the sign.
_E4M3_SUBNORMAL = [m / 8 * 2.0**-6 for m in range(8)]
_E4M3_NORMAL = [(1 + m / 8) * 2.0 ** (e - 7) for e in range(1, 16) for m in range(8)]
_E4M3_POSITIVE = [*_E4M3_SUBNORMAL, *_E4M3_NORMAL[:-1], math.nan]
_E4M3 = np.array([sign * value for sign in (1, -1) for value in _E4M3_POSITIVE], np.float32)
# E8M0 is only an exponent, with a bias of 127.
_E8M0 = np.array([*(2.0 ** (e - 127) for e in range(255)), math.inf], np.float32)


def _look_up(table: np.ndarray, codes: Array) -> Array:
    """Return ``table[codes]``, in the library of `codes`: NumPy or MLX."""
    return gather(array_namespace(codes).array(table), codes)


def read_fp8(name: str, tensors: UnclaimedTensors, block: tuple[int, int] | None) -> StoredWeight:
    """Claim the tensors of an FP8 weight, and describe it.

    `name` is E4M3 ``(..., rows, columns)``; leading axes stack matrices, such as experts. The shape
    of the scales shows whether there is one overall, or one per matrix, row or block. `block` is
    the (height, width) of a block if config.json gives it. Blocks at the edges may be smaller.
    """
    shape = tensors.claim(name, ("F8_E4M3",))
    *stack, rows, columns = shape
    scale_name = _find_fp8_scales(name, tensors)
    scales_are_exponents = tensors.get_dtype(scale_name) in EXPONENT_DTYPES
    scales_shape = tensors.claim(scale_name, (*FLOAT_DTYPES, *EXPONENT_DTYPES))
    has_one_scale = math.prod(scales_shape) == 1
    if has_one_scale or scales_shape == (*stack, 1, 1):
        # A block is a whole matrix.
        block_height = rows
        block_width = columns
    elif scales_shape in ((*stack, rows), (*stack, rows, 1)):
        # A block is a row.
        block_height = 1
        block_width = columns
    else:
        # Without a configured size, the scales divide each row evenly.
        block_height, block_width = block or (1, columns // scales_shape[-1])
        check_format(
            scales_shape == (*stack, cdiv(rows, block_height), cdiv(columns, block_width)),
            scale_name,
        )
    block_height = min(block_height, rows)
    block_width = min(block_width, columns)
    blocks_per_row = cdiv(columns, block_width)
    grid = cdiv(rows, block_height), blocks_per_row

    def decode(codes: Array, scales: Array) -> QuantizedWeight:
        xp = array_namespace(codes)
        leading_axes = codes.shape[:-2]  # The caller may pass only a part of the stack.
        scales = _look_up(_E8M0, scales) if scales_are_exponents else as_float32(scales)
        grid_shape = grid if has_one_scale else (*leading_axes, *grid)
        # `QuantizedWeight` wants scales for each row. Repeat a block's scale for all its rows, and
        # trim the excess of the last block.
        scales = xp.repeat(scales.reshape(grid_shape), block_height, axis=-2)
        scales = xp.broadcast_to(scales[..., :rows, :], (*leading_axes, rows, blocks_per_row))
        return QuantizedWeight(codes, scales, bits=8, group_size=block_width, table=xp.array(_E4M3))

    uniform_group_size = None if columns % block_width else block_width
    return StoredWeight(
        "fp8", shape, bits=8, group_size=uniform_group_size, parts=(name, scale_name), decode=decode
    )


def _find_fp8_scales(name: str, tensors: UnclaimedTensors) -> str:
    """Return the name of the scales of X.weight: X.weight_scale_inv, X.weight_scale or X.scale."""
    candidates = [name + suffix for suffix in SCALE_SUFFIXES]
    candidates.append(f"{name.removesuffix('.weight')}.scale")
    present = [candidate for candidate in candidates if candidate in tensors]
    check_format(bool(present), name)
    return present[0]


def read_microscaled(
    mode: Literal["mxfp4", "nvfp4"], parts: tuple[str, ...], tensors: UnclaimedTensors
) -> StoredWeight:
    """Claim the tensors of an MXFP4 or NVFP4 weight, and describe it.

    `parts` names two tensors of bytes: the codes ``(..., rows, columns / 2)``, and the scales
    ``(..., rows, groups)``.
    """
    codes_name, scales_name = parts
    scale_dtypes = ("U8", "F8_E4M3") if mode == "nvfp4" else EXPONENT_DTYPES
    bits, group_size = FLOAT_MODES[mode]
    *outer_shape, num_groups = tensors.claim(scales_name, scale_dtypes)
    check_format(len(outer_shape) >= 1, scales_name)
    row_bytes = num_groups * group_size * bits // 8
    tensors.claim(codes_name, ("U8", "I8"), (*outer_shape, row_bytes))

    def decode(codes: Array, scales: Array) -> QuantizedWeight:
        table = array_namespace(codes).array(E2M1)
        scales = _look_up(_E4M3 if mode == "nvfp4" else _E8M0, scales)
        return QuantizedWeight(as_bytes(codes), scales, bits, group_size, table=table)

    return StoredWeight(
        mode, (*outer_shape, num_groups * group_size), bits, group_size, parts, decode
    )


def read_gpt_oss(name: str, tensors: UnclaimedTensors) -> StoredWeight:
    """Read gpt-oss's experts in MXFP4. `name` is uint8 ``(experts, out, groups, 16)``."""
    dtype, (experts, rows, groups, group_bytes) = tensors[name]
    check_format(dtype == "U8" and group_bytes == 16, name)  # 32 codes of 4 bits
    # With its last two axes merged, this is ordinary MXFP4. Rewrite the entry in `tensors` so that
    # `read_microscaled` accepts it; `decode` reshapes the data to match.
    tensors[name] = dtype, (experts, rows, groups * group_bytes)
    stored = read_microscaled("mxfp4", (name, f"{name.removesuffix('_blocks')}_scales"), tensors)

    def decode(blocks: Array, scales: Array) -> QuantizedWeight:
        return stored.decode(blocks.reshape(*blocks.shape[:-2], groups * group_bytes), scales)

    # The model's code holds the experts as (experts, in, out).
    return stored._replace(decode=decode, transposed=True)
