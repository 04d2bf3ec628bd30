"""Reads floating-point numbers of 4 or 8 bits in groups that share a scale: MXFP4, MXFP8, NVFP4."""

from functools import partial
from typing import NamedTuple

import torch

from pxd.executors.torch.weights.unread_tensors import (
    Apart,
    Computed,
    Grouped,
    Stored,
    Tensors,
    check,
    part_of,
)

_NUMBERS = (0, 0.5, 1, 1.5, 2, 3, 4, 6, 0, -0.5, -1, -1.5, -2, -3, -4, -6)
"""What the 16 numbers of 4 bits stand for."""


class Floats(NamedTuple):
    """`powers` says that scales are powers of two, not floating-point numbers of 8 bits."""

    bits: int
    group: int
    powers: bool


MODES = {"mxfp4": Floats(4, 32, True), "mxfp8": Floats(8, 32, True), "nvfp4": Floats(4, 16, False)}


def divide(
    packed: torch.Tensor, scales: torch.Tensor, overall: torch.Tensor | None = None, *, form: Floats
) -> Apart:
    """See `Grouped.apart`. `overall` is another scale, for all of a weight."""
    codes = packed.contiguous().view(torch.uint8)
    if form.bits == 8:
        table = torch.arange(256).byte().view(torch.float8_e4m3fn).float()
    else:
        codes = torch.stack([codes & 15, codes >> 4], dim=-1).flatten(-2)
        table = torch.tensor(_NUMBERS)
    if form.powers:
        factors = torch.exp2(scales.view(torch.uint8).float() - 127)
    else:
        factors = scales.view(torch.float8_e4m3fn)
    # Both kinds of scales fit into bfloat16 exactly.
    return codes, factors.bfloat16(), table if overall is None else table * overall.item()


def dequantize(*parts: torch.Tensor, form: Floats) -> torch.Tensor:
    """Return ``(..., n)`` in float32, from what `divide` takes."""
    codes, factors, table = divide(*parts, form=form)
    return (table[codes.int()].unflatten(-1, (-1, form.group)) * factors[..., None]).flatten(-2)


def spread_out(
    name: str,
    packed: Stored,
    scales: Stored,
    form: Floats,
    dtype: torch.dtype,
    overall: Stored | None = None,
) -> Computed:
    """The plain weight `name`. Raises `ExecutorError` if its parts do not match."""
    *rows, groups = scales.get_shape()
    *same, words = packed.get_shape()
    fits = words * (32 if packed.get_dtype() == "U32" else 8) == groups * form.group * form.bits
    check(fits and rows == same, name)
    parts = (packed, scales) if overall is None else (packed, scales, overall)
    make = partial(dequantize, form=form)
    shape = [*rows, groups * form.group]
    if form.bits == 8:
        return Computed(parts, shape, dtype, make)
    return Grouped(
        parts, shape, dtype, make, bits=4, group=form.group,
        divide=partial(divide, form=form), has_table=True,
    )  # fmt: skip


class Transposed(Computed):
    """The experts in `stored`, as ``(experts, in, out)``."""

    def __init__(self, stored: Computed, dtype: torch.dtype) -> None:
        count, rows, columns = stored.get_shape()
        super().__init__((stored,), [count, columns, rows], dtype, lambda own: own.mT.contiguous())
        self.stored = stored


def of_gpt_oss(tensors: Tensors, dtype: torch.dtype) -> dict[str, Stored]:
    """Read gpt-oss's experts in MXFP4. Raises `ExecutorError` if their parts do not match."""
    made, form = dict(tensors), MODES["mxfp4"]
    for name in (name.removesuffix("_blocks") for name in tensors if name.endswith("_blocks")):
        blocks, scales = made.pop(f"{name}_blocks"), part_of(made, f"{name}_scales")
        del made[f"{name}_scales"]
        *rows, groups = scales.get_shape()
        check(len(rows) == 2 and blocks.get_shape() == [*rows, groups, form.group // 2], name)
        check(blocks.get_dtype() == "U8", name)
        stored = Grouped(
            (blocks, scales), [*rows, groups * form.group], dtype,
            lambda codes, powers: dequantize(codes.flatten(-2), powers, form=form),
            bits=4, group=form.group, has_table=True,
            divide=lambda codes, powers: divide(codes.flatten(-2), powers, form=form),
        )  # fmt: skip
        made[name] = Transposed(stored, dtype)
    return made
