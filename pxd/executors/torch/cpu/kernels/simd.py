"""Adds SIMD vectors of float32 to Numba. LLVM maps them to the registers of any processor.

Numba vectorises simple loops by itself, but does not keep a tile of sums in registers. An `index`
counts into the flattened array, and `like` is any vector of the wanted length.
"""

from typing import Any

import torch
from llvmlite import ir
from numba import types
from numba.extending import intrinsic, models, register_model

from pxd.executors.torch.cpu.kernels.compiler import inlined

FLOAT32, BFLOAT16, FLOAT16 = range(3)
KINDS = {torch.float32: FLOAT32, torch.bfloat16: BFLOAT16, torch.float16: FLOAT16}
"""Numba has no floats of 16 bits, so kernels get an array of int16 and a code for its dtype."""

_FLOAT, _WORD, _HALF = ir.FloatType(), ir.IntType(32), ir.IntType(16)


class SimdVector(types.Type):
    """Numba's type for `lanes` float32."""

    def __init__(self, lanes: int) -> None:
        super().__init__(f"float32x{lanes}")
        self.lanes = lanes


@register_model(SimdVector)
class _InRegisters(models.PrimitiveModel):
    def __init__(self, manager: Any, kind: SimdVector) -> None:
        super().__init__(manager, kind, ir.VectorType(_FLOAT, kind.lanes))


def _pointer(context: Any, builder: Any, signature: Any, args: Any, element: Any) -> Any:
    """Point to a vector of `element`s, for arguments (array, index, ..., like)."""
    data = context.make_array(signature.args[0])(context, builder, args[0]).data
    first = builder.gep(builder.bitcast(data, element.as_pointer()), [args[1]])
    return builder.bitcast(first, ir.VectorType(element, args[-1].type.count).as_pointer())


def _repeated(builder: Any, value: Any, lanes: int) -> Any:
    one = builder.insert_element(ir.VectorType(value.type, lanes)(None), value, _WORD(0))
    return builder.shuffle_vector(one, one, ir.VectorType(_WORD, lanes)(None))


@intrinsic(prefer_literal=True)
def zeros(_: Any, lanes: Any) -> Any:
    """Make a vector of zeros; `lanes` is a constant."""
    count = lanes.literal_value
    return SimdVector(count)(lanes), lambda *_: ir.VectorType(_FLOAT, count)(None)


@intrinsic
def load(_: Any, array: Any, index: Any, like: Any) -> Any:
    """Read float32."""

    def build(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.load(_pointer(context, builder, signature, args, _FLOAT), align=4)

    return like(array, index, like), build


@intrinsic(prefer_literal=True)
def _load_half(_: Any, array: Any, index: Any, kind: Any, like: Any) -> Any:
    """Read int16 as `BFLOAT16` or `FLOAT16`; the kind is a constant."""

    def build(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        halves = builder.load(_pointer(context, builder, signature, args, _HALF), align=2)
        floats, words = args[-1].type, ir.VectorType(_WORD, like.lanes)
        triple, _, features = context.codegen().magic_tuple()
        if kind.literal_value == BFLOAT16:
            return builder.bitcast(builder.shl(builder.zext(halves, words), words(16)), floats)
        if "+f16c" in features or triple.startswith("aarch64"):
            halves = builder.bitcast(halves, ir.VectorType(ir.HalfType(), like.lanes))
            return builder.fpext(halves, floats)
        # Its exponent counts from 15 instead of 127. The last two factors restore infinity.
        bits = builder.shl(builder.sext(halves, words), words(13))
        found = builder.bitcast(builder.and_(bits, words(~0x7000_0000)), floats)
        for factor in (2.0**112, 2.0**112, 2.0**-112):
            found = builder.fmul(found, floats(factor))
        return found

    return like(array, index, kind, like), build


@inlined
def load_kind(array: Any, index: int, kind: int, like: Any) -> Any:
    """Read values of one of the `KINDS`. A NaN in float16 may become infinite."""
    if kind == BFLOAT16:
        return _load_half(array, index, BFLOAT16, like)
    if kind == FLOAT16:
        return _load_half(array, index, FLOAT16, like)
    return load(array, index, like)


@intrinsic
def prefetch(_: Any, array: Any, index: Any, like: Any) -> Any:
    """Ask for the memory of a vector that will be read soon. It may lie beyond the array."""

    def build(context: Any, builder: Any, signature: Any, args: Any) -> None:
        first = _pointer(context, builder, signature, args, context.get_data_type(array.dtype))
        first = builder.bitcast(first, ir.IntType(8).as_pointer())
        kind = ir.FunctionType(ir.VoidType(), [first.type, _WORD, _WORD, _WORD])
        fetch = builder.module.declare_intrinsic("llvm.prefetch.p0", fnty=kind)
        for line in range(0, like.lanes * array.dtype.bitwidth // 8, 64):
            # To read, into all caches, as data.
            builder.call(fetch, [builder.gep(first, [_WORD(line)]), *map(_WORD, (0, 3, 1))])

    return types.void(array, index, like), build


@intrinsic
def store(_: Any, array: Any, index: Any, vector: Any) -> Any:
    """Write float32."""

    def build(context: Any, builder: Any, signature: Any, args: Any) -> None:
        builder.store(args[-1], _pointer(context, builder, signature, args, _FLOAT), align=4)

    return types.void(array, index, vector), build


@intrinsic
def times(_: Any, vector: Any, factor: Any) -> Any:
    """Multiply by a vector, or all lanes by a scalar."""

    def build(_context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        by = args[1] if factor == vector else _repeated(builder, args[1], vector.lanes)
        return builder.fmul(args[0], by, flags=["contract"])

    return vector(vector, factor if factor == vector else types.float32), build


@intrinsic
def plus(_: Any, vector: Any, other: Any) -> Any:
    """Add two vectors. LLVM fuses this with `times` where the processor can."""

    def build(_context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        return builder.fadd(*args, flags=["contract"])

    return vector(vector, other), build


@intrinsic
def total(_: Any, vector: Any) -> Any:
    """Add up the lanes."""

    def build(_context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        kind = ir.FunctionType(_FLOAT, [_FLOAT, args[0].type])
        name = f"llvm.vector.reduce.fadd.v{vector.lanes}f32"
        reduce = builder.module.declare_intrinsic(name, fnty=kind)
        return builder.call(reduce, [_FLOAT(-0.0), args[0]], fastmath=["reassoc"])

    return types.float32(vector), build
