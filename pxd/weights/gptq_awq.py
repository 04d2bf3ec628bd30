"""Reads GPTQ and AWQ. Both store a weight transposed, with packed zero points."""

from pxd.weights.quant_config import GPTQ_BITS, QuantConfig
from pxd.weights.quantized_weight import Array, QuantizedWeight, as_bytes, float32, unpack
from pxd.weights.stored_weight import FLOATS, StoredWeight, UnclaimedTensors, check

_WORDS = ("I32", "U32")


def read(module: str, tensors: UnclaimedTensors, config: QuantConfig) -> StoredWeight:
    """`scales` is ``(groups, out)`` and `qzeros` int32 ``(groups, out * bits / 32)``. `qweight` is
    int32 ``(in * bits / 32, out)`` in GPTQ, and ``(in, out / 8)`` in AWQ."""
    awq = config.method == "awq"
    parts = tuple(f"{module}.{part}" for part in ("qweight", "qzeros", "scales"))
    height, width = tensors.claim(parts[0], _WORDS)
    zero_groups, zero_words = tensors.claim(parts[1], _WORDS)
    groups, rows = tensors.claim(parts[2], FLOATS)
    # Single modules may have other bits and groups than config.json's default.
    bits, rest = divmod(zero_words * 32, rows)
    check(bits in ((4,) if awq else GPTQ_BITS) and not rest and zero_groups == groups, parts[1])
    columns, rest = (height, 0) if awq else divmod(height * 32, bits)
    check(width == (zero_words if awq else rows) and not rest and columns % 2 == 0, parts[0])
    group_size = config.group_size
    if group_size < 1 or -(-columns // group_size) != groups:
        group_size, rest = divmod(columns, groups)
        check(not rest, parts[2])
    group_size = min(group_size, columns)
    g_idx = tensors.claim_g_idx(f"{module}.g_idx", columns, groups, group_size)

    def decode(words: Array, zeros: Array, scales: Array) -> QuantizedWeight:
        if awq:
            codes, zeros = _unpack_awq(words), _unpack_awq(zeros)
            codes = as_bytes((codes[::2] | codes[1::2] << 4).T)
        else:
            codes, zeros = as_bytes(words.T), unpack(as_bytes(zeros), bits)
        zeros = float32(zeros + config.zero_offset & (1 << bits) - 1)
        return QuantizedWeight(
            codes, float32(scales).T, bits, group_size, zero_points=zeros.T, g_idx=g_idx
        )

    equal = 0 if columns % group_size else group_size
    return StoredWeight("gptq", (rows, columns), bits, equal, parts, decode)


def _unpack_awq(words: Array) -> Array:
    """Turn int32 ``(n, words)`` into uint8 ``(n, words * 8)``. Even columns come first in a
    word."""
    halves = unpack(as_bytes(words), 4).reshape(*words.shape, 2, 4)
    return halves.swapaxes(-1, -2).reshape(len(words), -1)
