"""Reads weights in GPTQ's and AWQ's formats: packed by columns, with packed zero points.

A weight is a small number minus its group's zero point, times the group's scale.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import torch

from pxd.executors.protocol import ExecutorError
from pxd.executors.torch.weights import mlx
from pxd.executors.torch.weights.unread_tensors import (
    Apart,
    Computed,
    Grouped,
    Stored,
    Tensors,
    check,
    part_of,
    regrouped,
    spread_modules,
)

_BITS = (2, 3, 4, 8)
_ORDER = (0, 4, 1, 5, 2, 6, 3, 7)
"""The order in which AWQ's kernels expect the eight numbers of a word."""


class Format(NamedTuple):
    """`awq` packs columns into words, GPTQ packs rows. `add` is added to stored zero points."""

    awq: bool
    bits: int
    group: int
    add: int


def format_of(config: Mapping[str, Any]) -> Format:
    """Raises `ExecutorError` for a variant that this executor cannot read."""
    awq = config["quant_method"] == "awq"
    bits, group = config.get("bits", config.get("w_bit")), config.get("group_size", 128)
    form = config.get("version", "gemm") if awq else config.get("checkpoint_format", "gptq")
    form = str(form).lower()
    if form not in (("gemm",) if awq else ("gptq", "gptq_v2")):
        raise ExecutorError(f"it is quantised in the format {form}, which torch cannot read")
    if (
        bits not in ((4,) if awq else _BITS)
        or not isinstance(group, int)
        or group < -1
        or not group
    ):
        raise ExecutorError(f"it is quantised to {bits} bits, which the torch executor cannot read")
    # The original GPTQ format stores zero points that are one too small.
    return Format(awq, bits, group, add=int(not awq and form == "gptq"))


def dequantize(
    packed: torch.Tensor,
    zeros: torch.Tensor,
    scales: torch.Tensor,
    groups: torch.Tensor | None = None,
    *,
    form: Format,
) -> torch.Tensor:
    """Dequantise to ``(out, in)`` in float32. `groups` ``(in,)`` is the group of each input."""
    numbers, zeros = _unpacked(packed, zeros, form)
    if groups is None:
        groups = torch.arange(len(numbers)) // (form.group if form.group > 0 else len(numbers))
    groups = groups.long()
    return ((numbers - zeros[groups]).float() * scales.float()[groups]).t().contiguous()


def divide(
    packed: torch.Tensor, zeros: torch.Tensor, scales: torch.Tensor, *_: torch.Tensor, form: Format
) -> Apart:
    """Unpack the numbers of a matrix; see `Grouped.apart`."""
    numbers, zeros = _unpacked(packed, zeros, form)
    return numbers.t(), scales.t(), -(zeros * scales.float()).t()


def _unpacked(
    packed: torch.Tensor, zeros: torch.Tensor, form: Format
) -> tuple[torch.Tensor, torch.Tensor]:
    """Numbers ``(in, out)`` and zero points ``(groups, out)``."""
    numbers = _columns(packed, form) if form.awq else _columns(packed.t(), form).t()
    return numbers, (_columns(zeros, form) + form.add) & ((1 << form.bits) - 1)


def _columns(packed: torch.Tensor, form: Format) -> torch.Tensor:
    """Unpack words ``(rows, words)`` to small numbers ``(rows, n)``."""
    if not form.awq:
        return unpack(packed, form.bits)
    return (packed[..., None] >> torch.tensor(_ORDER) * form.bits & 15).flatten(-2)


def unpack(packed: torch.Tensor, bits: int) -> torch.Tensor:
    """Unpack words to small numbers. Each row is one stream of bits, as in MLX's format."""
    scales = torch.ones(len(packed), 1)
    packing = mlx.Packing(bits, packed.shape[1] * 32 // bits)
    return mlx.dequantize(packed, scales, 0 * scales, packing).int()


def dense(tensors: Tensors, dtype: torch.dtype, *, form: Format) -> dict[str, Stored]:
    """Dequantise the weights. Raises `ExecutorError` if their parts do not match."""
    return spread_modules(
        tensors,
        ("qweight", "qzeros", "scales", "g_idx"),
        "qweight",
        lambda module: _spread_out(module, tensors, form, dtype),
    )


def _spread_out(module: str, tensors: Tensors, form: Format, dtype: torch.dtype) -> Computed:
    packed, zeros, scales = (
        part_of(tensors, f"{module}.{part}") for part in ("qweight", "qzeros", "scales")
    )
    rows, columns = packed.get_shape()
    size, out = (rows, columns * 8) if form.awq else (rows * 32 // form.bits, columns)
    groups = scales.get_shape()[0]
    check(packed.get_dtype() == zeros.get_dtype() == "I32", f"{module}.qweight")
    wanted = 1 if form.group == -1 else -(-size // form.group)
    check(scales.get_shape() == [groups, out] and groups == wanted, f"{module}.scales")
    check(zeros.get_shape() == [groups, out * form.bits // 32], f"{module}.qzeros")
    parts: tuple[Stored, ...] = packed, zeros, scales
    order = tensors.get(f"{module}.g_idx")
    if order is not None:
        check(order.get_shape() == [size] and order.get_dtype() == "I32", f"{module}.g_idx")
        parts = *parts, order
    make, group = partial(dequantize, form=form), form.group if form.group > 0 else size
    plain = Computed(parts, [out, size], dtype, make)
    if size % group:
        return plain
    grouped = Grouped(
        parts, [out, size], dtype, make, bits=form.bits, group=group,
        divide=partial(divide, form=form),
    )  # fmt: skip
    return grouped if order is None else regrouped(grouped, order[...], group) or plain
