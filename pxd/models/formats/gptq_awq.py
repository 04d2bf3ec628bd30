"""Reads GPTQ and AWQ. Both store a weight transposed, with packed zero points.

An element is (code - zero point) * scale, and a group of input columns shares a scale and a zero
point. Codes and zero points are packed into words of 32 bits. `rows` and `columns` are those of the
decoded weight, ``(out, in)``. `tensors.claim` validates a tensor, removes it from `tensors` and
returns its shape.
"""

from pxd.models.formats.quant_config import GPTQ_BITS, QuantConfig
from pxd.models.formats.quantized_weight import (
    Array,
    QuantizedWeight,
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

_WORD_DTYPES = ("I32", "U32")


def read(module: str, tensors: UnclaimedTensors, config: QuantConfig) -> StoredWeight:
    """Claim the tensors of a module's GPTQ or AWQ weight, and describe it.

    `scales` is ``(groups, out)``, and `qzeros` is int32 ``(groups, out * bits / 32)``. `qweight` is
    int32 ``(in * bits / 32, out)`` in GPTQ, and ``(in, out / 8)`` in AWQ.
    """
    is_awq = config.method == "awq"
    weight_name = f"{module}.qweight"
    zeros_name = f"{module}.qzeros"
    scales_name = f"{module}.scales"
    height, width = tensors.claim(weight_name, _WORD_DTYPES)
    zero_groups, zero_words = tensors.claim(zeros_name, _WORD_DTYPES)
    num_groups, rows = tensors.claim(scales_name, FLOAT_DTYPES)
    # Single modules may have other bits and groups than config.json's default.
    bits, remainder = divmod(zero_words * 32, rows)
    valid_bits = (4,) if is_awq else GPTQ_BITS
    check_format(bits in valid_bits and not remainder and zero_groups == num_groups, zeros_name)
    if is_awq:
        columns = height
        check_format(width == zero_words, weight_name)
    else:
        columns, remainder = divmod(height * 32, bits)
        check_format(width == rows and not remainder, weight_name)
    check_format(columns % 2 == 0, weight_name)
    group_size = config.group_size
    # -1 means one group per row. Then, or if the default does not fit, the scales show the size.
    if group_size < 1 or cdiv(columns, group_size) != num_groups:
        group_size, remainder = divmod(columns, num_groups)
        check_format(not remainder, scales_name)
    group_size = min(group_size, columns)
    g_idx = tensors.claim_g_idx(f"{module}.g_idx", columns, num_groups, group_size)

    def decode(words: Array, zeros: Array, scales: Array) -> QuantizedWeight:
        if is_awq:
            codes = _unpack_awq(words)
            zeros = _unpack_awq(zeros)
            # AWQ packs along the outputs. Repack along the inputs, two codes to a byte.
            codes = as_bytes((codes[::2] | (codes[1::2] << 4)).T)
        else:
            codes = as_bytes(words.T)
            zeros = unpack_bits(as_bytes(zeros), bits)
        # The original GPTQ format stores each zero point minus one, modulo 2 ** bits.
        zeros = as_float32((zeros + config.zero_offset) & ((1 << bits) - 1))
        return QuantizedWeight(
            codes, as_float32(scales).T, bits, group_size, zero_points=zeros.T, g_idx=g_idx
        )

    parts = weight_name, zeros_name, scales_name
    uniform_group_size = None if columns % group_size else group_size
    return StoredWeight("gptq", (rows, columns), bits, uniform_group_size, parts, decode)


def _unpack_awq(words: Array) -> Array:
    """Turn int32 ``(n, words)`` into uint8 ``(n, words * 8)``.

    From its lowest bits on, a word has the columns 0 2 4 6 1 3 5 7.
    """
    halves = unpack_bits(as_bytes(words), 4).reshape(*words.shape, 2, 4)
    return halves.swapaxes(-1, -2).reshape(len(words), -1)
