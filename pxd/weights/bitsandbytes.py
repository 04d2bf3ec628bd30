"""Reads bitsandbytes' formats: int8 with a scale for each row, and NF4 or FP4 in blocks."""

import math
from typing import Annotated

import msgspec

from pxd.weights.errors import ModelError
from pxd.weights.quantized_weight import (
    Array,
    QuantizedWeight,
    as_bytes,
    float32,
    gather,
    namespace,
)
from pxd.weights.stored_weight import FLOATS, StoredWeight, UnclaimedTensors, check

STATES = tuple(f".quant_state.bitsandbytes__{kind}" for kind in ("nf4", "fp4"))
_MAX_STATE_BYTES = 4096

_Size = Annotated[int, msgspec.Meta(ge=1, le=1 << 30)]


class _State(msgspec.Struct, frozen=True):
    """If the scales are quantised too, `nested_blocksize` of them share a scale, and
    `nested_offset` is added to them."""

    blocksize: _Size
    shape: tuple[_Size, _Size]
    nested_blocksize: _Size = 256
    nested_offset: float = 0.0


def read_8bit(module: str, tensors: UnclaimedTensors) -> StoredWeight:
    """`weight` is int8 ``(rows, columns)``; 127 stands for the row's value in `SCB` ``(rows,)``."""
    parts = f"{module}.weight", f"{module}.SCB"
    rows, columns = tensors.claim(parts[0], ("I8",))
    tensors.claim(parts[1], FLOATS, (rows,))
    tensors.pop(f"{module}.weight_format", None)

    def decode(codes: Array, absmax: Array) -> QuantizedWeight:
        scales = float32(absmax)[:, None] / 127
        zeros = namespace(scales).ones_like(scales) * 128
        return QuantizedWeight(as_bytes(codes) ^ 128, scales, 8, columns, zero_points=zeros)

    return StoredWeight("bnb8", (rows, columns), 8, columns, parts, decode)


def read_4bit(name: str, tensors: UnclaimedTensors) -> StoredWeight:
    """`name` is the flattened weight in uint8, the upper half of each byte first. `absmax` is
    ``(blocks,)``, and a block may reach into the next row."""
    size = 2 * math.prod(tensors.claim(name, ("U8",)))
    state = _read_state(name, size, tensors)
    rows, columns = state.shape
    check(rows * columns == size and columns % 2 == 0, name)
    blocks = -(-size // state.blocksize)
    parts = [name, f"{name}.absmax", f"{name}.quant_map"]
    if parts[1] in tensors and tensors[parts[1]][0] == "U8":
        parts += f"{name}.nested_absmax", f"{name}.nested_quant_map"
        tensors.claim(parts[3], FLOATS, (-(-blocks // state.nested_blocksize),))
        tensors.claim(parts[4], FLOATS, (256,))
    tensors.claim(parts[1], ("U8", *FLOATS), (blocks,))
    tensors.claim(parts[2], FLOATS, (16,))
    group_size = math.gcd(columns, state.blocksize)

    def decode(codes: Array, scales: Array, table: Array, *nested: Array) -> QuantizedWeight:
        if nested:
            outer = _repeat(float32(nested[0]), state.nested_blocksize, blocks)
            scales = gather(float32(nested[1]), scales) * outer + state.nested_offset
        scales = _repeat(float32(scales), state.blocksize // group_size, size // group_size)
        codes = (codes >> 4 | codes << 4).reshape(rows, -1)
        return QuantizedWeight(codes, scales.reshape(rows, -1), 4, group_size, table=float32(table))

    equal = 0 if columns % state.blocksize else group_size
    return StoredWeight("bnb4", state.shape, 4, equal, tuple(parts), decode)


def _repeat(values: Array, times: int, size: int) -> Array:
    return namespace(values).repeat(values, min(times, size))[:size]


def _read_state(name: str, size: int, tensors: UnclaimedTensors) -> _State:
    state = next(name + end for end in STATES if name + end in tensors)
    [length] = tensors.claim(state, ("U8",))
    check(length <= _MAX_STATE_BYTES, state)
    text = bytes(tensors.load(state).tolist())
    if not any(text):  # In a partial download, the data of other stages' layers is all zeros.
        return _State(64, (1, size))
    try:
        return msgspec.json.decode(text, type=_State)
    except msgspec.DecodeError as error:
        raise ModelError(f"{name} has unreadable quantization metadata: {error}") from error
