"""Reads the integer and FP4 weights that the libraries compressed-tensors and ModelOpt write.

A weight is stored as several tensors: its codes (the quantized values) under X.weight or
X.weight_packed, its scales under X.weight_scale, and so on. A group is a run of columns in a row
that share a scale.

A reader claims those tensors: `tensors.claim(name, dtypes, shape)` validates one, removes it from
`tensors` and returns its shape. It raises `ModelError` on a mismatch. The reader
returns a `StoredWeight`, whose `decode` is called later with the data of its `parts`, in order.
"""

import math

from pxd.models.formats.fp4_fp8 import read_microscaled
from pxd.models.formats.quantized_weight import (
    MLX_BITS,
    Array,
    QuantizedWeight,
    array_namespace,
    as_bytes,
    as_float32,
    unpack_bits,
)
from pxd.models.formats.stored_weight import (
    FLOAT_DTYPES,
    StoredWeight,
    UnclaimedTensors,
    check_format,
)
from pxd.units import cdiv


def read_integers(name: str, tensors: UnclaimedTensors) -> StoredWeight:
    """Claim the tensors of an integer weight, and describe it.

    `name` is int8 ``(rows, columns)``, or int32 ``(rows, words)`` of packed unsigned codes. The
    weight has one scale overall, per row or per group, and optionally as many zero points.
    """
    weight_name = name.removesuffix("_packed")
    is_packed = tensors.get_dtype(name) == "I32"
    rows, stored_columns = tensors.claim(name, ("I8", "I32"))
    if is_packed:
        columns, bits = _read_packed_layout(name, tensors, row_bits=stored_columns * 32)
    else:
        columns = stored_columns
        bits = 8

    scales_name = f"{weight_name}_scale"
    scales_shape = tensors.claim(scales_name, FLOAT_DTYPES)
    num_groups = scales_shape[1] if len(scales_shape) == 2 else 1
    # One scale overall (in three spellings), one per row, or one per group.
    valid_shapes = (), (1,), (1, 1), (rows,), (rows, num_groups)
    check_format(scales_shape in valid_shapes and columns % num_groups == 0, scales_name)

    zeros_name = f"{weight_name}_zero_point"
    has_zeros = zeros_name in tensors
    are_zeros_packed = has_zeros and tensors.get_dtype(zeros_name) == "I32"
    if are_zeros_packed:
        tensors.claim(zeros_name, ("I32",), (cdiv(rows * bits, 32), num_groups))
    elif has_zeros:
        zeros_shape = tensors.claim(zeros_name, ("I8", *FLOAT_DTYPES))
        check_format(math.prod(zeros_shape) == math.prod(scales_shape), zeros_name)

    parts = (name, scales_name, zeros_name) if has_zeros else (name, scales_name)
    group_size = columns // num_groups
    # The group of each column, if the quantizer has reordered the columns; else None.
    g_idx = tensors.claim_g_idx(f"{weight_name}_g_idx", columns, num_groups, group_size)

    def decode(codes: Array, scales: Array, zeros: Array = None) -> QuantizedWeight:
        xp = array_namespace(codes)  # NumPy or MLX
        # An element is (code - zero point) * scale, and `QuantizedWeight` wants both unsigned.
        # Packed values already are. Signed ones are shifted by half their range.
        unsigned_offset = 1 << (bits - 1)
        if are_zeros_packed:
            # They are packed down the rows, so transpose them to unpack. Drop the padding.
            zeros = unpack_bits(as_bytes(zeros.T), bits)[:, :rows].T
        elif zeros is None:  # symmetric quantization: the signed zero point is 0
            zeros = xp.zeros(num_groups) + unsigned_offset
        else:
            zeros = as_float32(zeros).reshape(-1) + unsigned_offset
        scales, zeros = (
            xp.broadcast_to(as_float32(part).reshape(-1, num_groups), (rows, num_groups))
            for part in (scales, zeros)
        )
        # Flipping the sign bit adds 128, which makes int8 codes unsigned.
        codes = as_bytes(codes) if is_packed else as_bytes(codes) ^ 128
        return QuantizedWeight(codes, scales, bits, group_size, zero_points=zeros, g_idx=g_idx)

    return StoredWeight("int", (rows, columns), bits, group_size, parts, decode)


def _read_packed_layout(name: str, tensors: UnclaimedTensors, row_bits: int) -> tuple[int, int]:
    """Return a packed weight's number of columns, and its bits per code."""
    # This small tensor holds the unpacked [rows, columns].
    shape_name = f"{name.removesuffix('_packed')}_shape"
    tensors.claim(shape_name, ("I32", "I64", *FLOAT_DTYPES), (2,))
    columns = int(tensors.load(shape_name).tolist()[1])
    if columns == 0:
        # Layers that other nodes run may not be downloaded, and then read as zeros. They are never
        # decoded here, so assume 4 bits.
        columns = row_bits // 4
    bits = row_bits // columns
    check_format(bits in MLX_BITS and bits * columns == row_bits, name)
    return columns, bits


def read_fp4(name: str, tensors: UnclaimedTensors) -> StoredWeight:
    """Claim the tensors of an MXFP4 weight, or of an NVFP4 weight if it has a global scale.

    `name` is uint8 ``(..., rows, columns / 2)``. ModelOpt multiplies by the global scale, and
    compressed-tensors divides by it.
    """
    weight_name = name.removesuffix("_packed")
    parts = (name, f"{weight_name}_scale")
    divisor_name = f"{weight_name}_global_scale"  # compressed-tensors
    factor_name = f"{weight_name}_scale_2"  # ModelOpt
    global_scale_name = divisor_name if divisor_name in tensors else factor_name
    if global_scale_name not in tensors:
        return read_microscaled("mxfp4", parts, tensors)
    check_format(math.prod(tensors.claim(global_scale_name, FLOAT_DTYPES)) == 1, global_scale_name)
    stored = read_microscaled("nvfp4", parts, tensors)

    def decode(codes: Array, scales: Array, global_scale: Array) -> QuantizedWeight:
        global_scale = as_float32(global_scale).reshape(1)
        global_scale = 1 / global_scale if global_scale_name == divisor_name else global_scale
        return stored.decode(codes, scales)._replace(global_scale=global_scale)

    return stored._replace(parts=(*parts, global_scale_name), decode=decode)
