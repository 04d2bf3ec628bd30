"""Reads weights in mlx-lm's format.

A quantised weight is its group's scale times a small number, plus the group's bias. mlx-lm stores a
layer's experts in one tensor; here each gets its own, as in the makers' files.
"""

import math
import re
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch

from pxd.executors.protocol import ExecutorError
from pxd.executors.torch.weights.floats import MODES, Floats, spread_out
from pxd.executors.torch.weights.unread_tensors import (
    PIECE,
    Apart,
    Computed,
    Grouped,
    Stored,
    Tensors,
    check,
    dtype_of,
    expert_of,
    part_of,
    spread_modules,
)

_BITS = (2, 3, 4, 5, 6, 8)
_GROUPS = (32, 64, 128)
_STACKED = re.compile(r"(.*\.)(?:switch_mlp|experts)\.(gate_proj|up_proj|down_proj)\.weight")
_OLDER = {"gate_proj": "w1", "down_proj": "w2", "up_proj": "w3"}


class Packing(NamedTuple):
    """The bits per weight, and the number of weights that share a scale and a bias."""

    bits: int
    group: int


class Packings:
    """MLX's quantisation settings from config.json, by module name."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        """Raises `ExecutorError` for settings that this executor does not support."""
        self._own = {
            name: _packing(value) for name, value in config.items() if isinstance(value, Mapping)
        }
        self._usual = _packing(config)

    def of(self, module: str) -> Packing | Floats:
        return self._own.get(module, self._usual)


def _packing(config: Mapping[str, Any]) -> Packing | Floats:
    mode, bits, group = config.get("mode", "affine"), config.get("bits"), config.get("group_size")
    if mode in MODES:
        return MODES[mode]
    if mode != "affine" or bits not in _BITS or group not in _GROUPS:
        raise ExecutorError(f"MLX has no {mode} quantisation of {bits} bits in groups of {group}")
    return Packing(bits, group)


def dequantize(
    packed: torch.Tensor, scales: torch.Tensor, biases: torch.Tensor, packing: Packing
) -> torch.Tensor:
    """Unpack 32-bit words to ``(..., n)``, in the type of `scales` ``(..., n / group)``.

    Rounds once, as precisely as MLX's products do; `mlx.core.dequantize` also rounds in between.
    """
    size = scales.shape[-1] * packing.group
    rows = [tensor.reshape(-1, tensor.shape[-1]) for tensor in (packed, scales, biases)]
    out = scales.new_empty(*scales.shape[:-1], size)
    step = max(1, PIECE // size)
    for place, *parts in zip(*(t.split(step) for t in (out.view(-1, size), *rows)), strict=True):
        numbers = _unpacked(parts[0], packing.bits).unflatten(-1, (-1, packing.group))
        scale, bias = (part[..., None].float() for part in parts[1:])
        place[:] = (numbers.float() * scale + bias).flatten(-2)
    return out


def divide(
    packed: torch.Tensor, scales: torch.Tensor, biases: torch.Tensor, packing: Packing
) -> Apart:
    """Unpack the numbers of a matrix; see `Grouped.apart`."""
    numbers = torch.empty(len(scales), scales.shape[1] * packing.group, dtype=torch.uint8)
    step = max(1, PIECE // numbers.shape[1])
    for place, part in zip(numbers.split(step), packed.split(step), strict=True):
        place[:] = _unpacked(part, packing.bits)
    return numbers, scales, biases


def _unpacked(packed: torch.Tensor, bits: int) -> torch.Tensor:
    """Unpack rows of words. Each row is one stream of bits, the lowest first."""
    period = math.lcm(8, bits)
    width = period // 8
    stream = packed.contiguous().view(torch.uint8)
    if width > 1:
        read = stream.unflatten(-1, (-1, width)).long()
        stream = (read << 8 * torch.arange(width)).sum(-1)
    shifts = range(0, period, bits)
    mask = (1 << bits) - 1
    return torch.stack([stream >> shift & mask for shift in shifts], dim=-1).flatten(-2)


def dense(
    tensors: Tensors, packings: Packings, dtype: torch.dtype = torch.float32
) -> dict[str, Stored]:
    """Dequantise the weights; those without a type of their own become `dtype`. Raises
    `ExecutorError` if their parts do not match."""

    def spread(module: str) -> Stored:
        packing, name = packings.of(module), f"{module}.weight"
        if isinstance(packing, Floats):
            return spread_out(name, tensors[name], tensors[f"{module}.scales"], packing, dtype)
        return _spread_out(module, tensors, packing)

    return spread_modules(tensors, ("weight", "scales", "biases"), "scales", spread)


def _spread_out(module: str, tensors: Tensors, packing: Packing) -> Computed:
    name = f"{module}.weight"
    weight, scales = tensors[name], tensors[f"{module}.scales"]
    biases = part_of(tensors, f"{module}.biases")
    *rows, groups = scales.get_shape()
    *same, words = weight.get_shape()
    fits = words * 32 == groups * packing.group * packing.bits and rows == same
    check(fits and weight.get_dtype() == "U32", name)
    check(biases.get_shape() == scales.get_shape(), f"{module}.biases")
    shape = [*rows, groups * packing.group]
    parts = weight, scales, biases
    dtype, make = dtype_of(scales, f"{module}.scales"), partial(dequantize, packing=packing)
    return Grouped(
        parts, shape, dtype, make, **packing._asdict(), divide=partial(divide, packing=packing)
    )


def one_by_one(tensors: Tensors) -> dict[str, Stored]:
    """Divide tensors that hold all experts of a layer into one tensor for each expert.

    Models with a `block_sparse_moe` get the older names, as in their makers' files.
    """
    made: dict[str, Stored] = {}
    for name, tensor in tensors.items():
        match = _STACKED.fullmatch(name)
        made |= dict(_experts(match, tensor) if match else [(name, tensor)])
    return made


def _experts(match: re.Match[str], stacked: Stored) -> Iterator[tuple[str, Stored]]:
    place, kind = match.groups()
    kind = _OLDER[kind] if place.endswith(".block_sparse_moe.") else kind
    for number in range(stacked.get_shape()[0]):
        yield f"{place}experts.{number}.{kind}.weight", expert_of(stacked, number)
