"""Reads the integers and the FP4 of compressed-tensors and ModelOpt. FP8 is in `fp4_fp8`."""

import math

from pxd.units import cdiv
from pxd.weights.fp4_fp8 import read_microscaled
from pxd.weights.quantized_weight import (
    MLX_BITS,
    Array,
    QuantizedWeight,
    as_bytes,
    float32,
    namespace,
    unpack,
)
from pxd.weights.stored_weight import FLOATS, StoredWeight, UnclaimedTensors, check


def read_integers(name: str, tensors: UnclaimedTensors) -> StoredWeight:
    """Claim the tensors of an integer weight, and describe it.

    `name` is int8 ``(rows, columns)``, or int32 ``(rows, words)`` of packed unsigned codes. The
    weight has one scale overall, per row or per group, and optionally as many zero points.
    """
    weight = name.removesuffix("_packed")
    packed = tensors[name][0] == "I32"
    rows, columns = tensors.claim(name, ("I8", "I32"))
    bits = 8
    if packed:
        tensors.claim(f"{weight}_shape", ("I32", "I64", *FLOATS), (2,))
        row_bits = columns * 32
        columns = int(tensors.load(f"{weight}_shape").tolist()[1])
        # In a partial download, the data of other stages' layers is all zeros.
        columns = columns or row_bits // 4
        bits = row_bits // columns
        check(bits in MLX_BITS and bits * columns == row_bits, name)

    scales_name = f"{weight}_scale"
    scales_shape = tensors.claim(scales_name, FLOATS)
    num_groups = scales_shape[1] if len(scales_shape) == 2 else 1
    valid_shapes = (), (1,), (1, 1), (rows,), (rows, num_groups)
    check(scales_shape in valid_shapes and columns % num_groups == 0, scales_name)

    zeros_name = f"{weight}_zero_point"
    has_zeros = zeros_name in tensors
    packed_zeros = has_zeros and tensors[zeros_name][0] == "I32"
    if packed_zeros:
        tensors.claim(zeros_name, ("I32",), (cdiv(rows * bits, 32), num_groups))
    elif has_zeros:
        zeros_shape = tensors.claim(zeros_name, ("I8", *FLOATS))
        check(math.prod(zeros_shape) == math.prod(scales_shape), zeros_name)

    parts = (name, scales_name, zeros_name) if has_zeros else (name, scales_name)
    group_size = columns // num_groups
    g_idx = tensors.claim_g_idx(f"{weight}_g_idx", columns, num_groups, group_size)

    def decode(codes: Array, scales: Array, zeros: Array = None) -> QuantizedWeight:
        xp = namespace(codes)
        middle = 1 << (bits - 1)
        if packed_zeros:  # along the rows
            zeros = unpack(as_bytes(zeros.T), bits)[:, :rows].T
        elif zeros is None:
            zeros = xp.zeros(num_groups) + middle
        else:
            zeros = float32(zeros).reshape(-1) + middle
        scales, zeros = (
            xp.broadcast_to(float32(part).reshape(-1, num_groups), (rows, num_groups))
            for part in (scales, zeros)
        )
        # Flipping the sign bit adds 128, which makes int8 codes unsigned.
        codes = as_bytes(codes) if packed else as_bytes(codes) ^ 128
        return QuantizedWeight(codes, scales, bits, group_size, zero_points=zeros, g_idx=g_idx)

    return StoredWeight("int", (rows, columns), bits, group_size, parts, decode)


def read_fp4(name: str, tensors: UnclaimedTensors) -> StoredWeight:
    """Claim the tensors of an MXFP4 weight, or of an NVFP4 weight if it has a global scale.

    `name` is uint8 ``(..., rows, columns / 2)``. ModelOpt multiplies by the global scale, and
    compressed-tensors divides by it.
    """
    weight = name.removesuffix("_packed")
    parts = (name, f"{weight}_scale")
    divisor_name = f"{weight}_global_scale"
    scale_name = divisor_name if divisor_name in tensors else f"{weight}_scale_2"
    if scale_name not in tensors:
        return read_microscaled("mxfp4", parts, tensors)
    check(math.prod(tensors.claim(scale_name, FLOATS)) == 1, scale_name)
    stored = read_microscaled("nvfp4", parts, tensors)

    def decode(codes: Array, scales: Array, scale: Array) -> QuantizedWeight:
        scale = float32(scale).reshape(1)
        scale = 1 / scale if scale_name == divisor_name else scale
        return stored.decode(codes, scales)._replace(global_scale=scale)

    return stored._replace(parts=(*parts, scale_name), decode=decode)
