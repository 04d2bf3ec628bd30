"""Reads the integers and the FP4 of compressed-tensors and ModelOpt. FP8 is in `fp4_fp8`."""

import math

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
    """`name` is int8 ``(rows, columns)``, or int32 ``(rows, words)`` of packed unsigned codes. It
    has one scale in all, or one for each row or group, and perhaps as many zero points."""
    weight, packed = name.removesuffix("_packed"), tensors[name][0] == "I32"
    rows, columns = tensors.claim(name, ("I8", "I32"))
    bits = 8
    if packed:
        tensors.claim(f"{weight}_shape", ("I32", "I64", *FLOATS), (2,))
        size, columns = columns * 32, int(tensors.load(f"{weight}_shape").tolist()[1])
        # In a partial download, the data of other stages' layers is all zeros.
        columns = columns or size // 4
        bits = size // columns
        check(bits in MLX_BITS and bits * columns == size, name)
    parts = name, f"{weight}_scale", f"{weight}_zero_point"
    found = tensors.claim(parts[1], FLOATS)
    groups = found[1] if len(found) == 2 else 1
    shapes = (), (1,), (1, 1), (rows,), (rows, groups)
    check(found in shapes and columns % groups == 0, parts[1])
    count = 3 if parts[2] in tensors else 2
    packed_zeros = count == 3 and tensors[parts[2]][0] == "I32"
    if packed_zeros:
        tensors.claim(parts[2], ("I32",), (-(-rows * bits // 32), groups))
    elif count == 3:
        check(math.prod(tensors.claim(parts[2], ("I8", *FLOATS))) == math.prod(found), parts[2])
    group_size = columns // groups
    g_idx = tensors.claim_g_idx(f"{weight}_g_idx", columns, groups, group_size)

    def decode(codes: Array, scales: Array, zeros: Array = None) -> QuantizedWeight:
        xp, middle = namespace(codes), 1 << bits - 1
        if packed_zeros:  # along the rows
            zeros = unpack(as_bytes(zeros.T), bits)[:, :rows].T
        else:
            zeros = (xp.zeros(groups) if zeros is None else float32(zeros).reshape(-1)) + middle
        scales, zeros = (
            xp.broadcast_to(float32(part).reshape(-1, groups), (rows, groups))
            for part in (scales, zeros)
        )
        codes = as_bytes(codes) if packed else as_bytes(codes) ^ 128
        return QuantizedWeight(codes, scales, bits, group_size, zero_points=zeros, g_idx=g_idx)

    return StoredWeight("int", (rows, columns), bits, group_size, parts[:count], decode)


def read_fp4(name: str, tensors: UnclaimedTensors) -> StoredWeight:
    """`name` is uint8 ``(..., rows, columns / 2)``: MXFP4, or NVFP4 if it has a global scale.
    ModelOpt multiplies by that, and compressed-tensors divides."""
    weight = name.removesuffix("_packed")
    parts, divisor = (name, f"{weight}_scale"), f"{weight}_global_scale"
    scale_name = divisor if divisor in tensors else f"{weight}_scale_2"
    if scale_name not in tensors:
        return read_microscaled("mxfp4", parts, tensors)
    check(math.prod(tensors.claim(scale_name, FLOATS)) == 1, scale_name)
    stored = read_microscaled("nvfp4", parts, tensors)

    def decode(codes: Array, scales: Array, scale: Array) -> QuantizedWeight:
        scale = float32(scale).reshape(1)
        scale = 1 / scale if scale_name == divisor else scale
        return stored.decode(codes, scales)._replace(global_scale=scale)

    return stored._replace(parts=(*parts, scale_name), decode=decode)
