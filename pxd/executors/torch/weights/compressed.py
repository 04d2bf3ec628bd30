"""Reads the formats of compressed-tensors and ModelOpt. What is stored for a weight tells which one
it has. Integers become MLX's, which have scales and biases, too."""

from functools import partial
from typing import Any

import torch

from pxd.executors.torch.weights import fp8, mlx
from pxd.executors.torch.weights.floats import MODES, spread_out
from pxd.executors.torch.weights.gptq_awq import unpack
from pxd.executors.torch.weights.unread_tensors import (
    Computed,
    Stored,
    Tensors,
    check,
    part_of,
    regrouped,
)

_GROUPS = (128, 64, 32)


def dense(
    tensors: Tensors, dtype: torch.dtype, *, block: tuple[int, int] | None
) -> dict[str, Stored]:
    """Dequantise the weights. Raises `ExecutorError` if their parts do not match."""
    made = dict(tensors)
    packings: dict[str, Any] = {"bits": 8, "group_size": 32}
    for name, tensor in tensors.items():
        module, _, part = name.rpartition(".")
        kind = tensor.get_dtype()
        if part not in ("weight", "weight_packed") or kind not in ("I8", "I32", "U8"):
            continue
        scales = part_of(made, f"{module}.weight_scale")
        del made[name], made[f"{module}.weight_scale"]
        if kind == "U8":
            made[f"{module}.weight"] = _floats(f"{module}.weight", tensor, scales, made, dtype)
        else:
            packings[module] = _integers(module, tensor, scales, made, dtype)
    read: dict[str, Any] = mlx.dense(made, mlx.Packings(packings))
    for name in (f"{module}.weight" for module in packings):
        if (groups := read.pop(f"{name}_g_idx", None)) is not None:
            size = read[name].get_shape()[1] // tensors[f"{name}_scale"].get_shape()[-1]
            read[name] = regrouped(read[name], groups[...], size)
            check(read[name] is not None, f"{name}_g_idx")
    return fp8.dense(read, dtype, block=block)


def _floats(
    name: str, packed: Stored, scales: Stored, made: dict[str, Stored], dtype: torch.dtype
) -> Computed:
    divisor, factor = (made.pop(f"{name}_{end}", None) for end in ("global_scale", "scale_2"))
    if divisor is not None:
        factor = Computed((divisor,), divisor.get_shape(), torch.float32, torch.reciprocal)
    form = MODES["mxfp4" if scales.get_dtype() in ("U8", "F8_E8M0") else "nvfp4"]
    return spread_out(name, packed, scales, form, dtype, factor)


def _integers(
    module: str, codes: Stored, scales: Stored, made: dict[str, Stored], dtype: torch.dtype
) -> dict[str, int]:
    """Store a weight of integers as MLX does, and return its packing."""
    name = f"{module}.weight"
    zeros = made.pop(f"{name}_zero_point", None)
    rows, columns = codes.get_shape()
    bits = 8
    if codes.get_dtype() == "I32":
        words, columns = columns, int(part_of(made, f"{name}_shape")[...][1])
        del made[f"{name}_shape"]
        bits = words * 32 // columns
    shape = scales.get_shape()
    groups = shape[1] if len(shape) == 2 else 1
    check(shape in ([], [1], [rows], [rows, groups]) and columns % groups == 0, f"{name}_scale")
    fit = next((size for size in _GROUPS if columns // groups % size == 0), 0)
    check(fit > 0, name)
    made[name] = _Words(codes, [rows, columns * bits // 32])
    parts = (scales,) if zeros is None else (scales, zeros)
    sizes = {"rows": rows, "groups": groups, "times": columns // groups // fit}
    for part, make in (("scales", _scales), ("biases", partial(_biases, bits=bits))):
        make = partial(make, **sizes)
        made[f"{module}.{part}"] = Computed(parts, [rows, columns // fit], dtype, make)
    return {"bits": bits, "group_size": fit}


class _Words:
    """Packed integers as MLX stores them: those of 8 bits begin at -128 in the file, here at 0."""

    def __init__(self, codes: Stored, shape: list[int]) -> None:
        self._codes, self._shape = codes, shape

    def get_shape(self) -> list[int]:
        return self._shape

    def get_dtype(self) -> str:
        return "U32"

    def __getitem__(self, index: Any) -> torch.Tensor:
        codes = self._codes[index]
        return codes if codes.dtype == torch.int32 else codes.view(torch.uint8) ^ 128


def _scales(
    scales: torch.Tensor, _: torch.Tensor | None = None, *, rows: int, groups: int, times: int
) -> torch.Tensor:
    wide = scales.float().reshape(-1, groups).expand(rows, groups)
    return wide.repeat_interleave(times, dim=1)


def _biases(
    scales: torch.Tensor,
    zeros: torch.Tensor | None = None,
    *,
    bits: int,
    rows: int,
    groups: int,
    times: int,
) -> torch.Tensor:
    wide = _scales(scales, rows=rows, groups=groups, times=times)
    half = 1 << (bits - 1)
    if zeros is None:
        return -half * wide
    if zeros.dtype == torch.int32:  # packed along the rows
        found = unpack(zeros.t(), bits).t()[:rows]
    else:
        found = zeros.float() + half
    return -_scales(found, rows=rows, groups=groups, times=times) * wide
