"""Reads mlx-lm's format: packed rows with a scale and a bias for each group, or packed floats."""

from pxd.weights.fp4_fp8 import read_microscaled
from pxd.weights.quant_config import QuantConfig
from pxd.weights.quantized_weight import Array, QuantizedWeight, as_bytes, float32
from pxd.weights.stored_weight import FLOATS, StoredWeight, UnclaimedTensors, check


def read(module: str, tensors: UnclaimedTensors, config: QuantConfig) -> StoredWeight:
    """`weight` is uint32 ``(..., rows, words)``; `scales` and `biases` ``(..., rows, groups)``."""
    mode, bits, group_size = config.packings.get(module, config.packings[""])
    parts = tuple(f"{module}.{part}" for part in ("weight", "scales", "biases"))
    if mode != "affine":
        return read_microscaled(mode, parts[:2], tensors)
    *rows, words = tensors.claim(parts[0], ("U32",))
    columns = words * 32 // bits
    check(bool(rows) and words * 32 % (group_size * bits) == 0, parts[0])
    for name in parts[1:]:
        tensors.claim(name, FLOATS, (*rows, columns // group_size))

    def decode(words: Array, scales: Array, biases: Array) -> QuantizedWeight:
        return QuantizedWeight(as_bytes(words), float32(scales), bits, group_size, float32(biases))

    return StoredWeight("mlx", (*rows, columns), bits, group_size, parts, decode)
