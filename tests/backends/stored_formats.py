"""Stores a model's projections as other libraries do, and says which values that stands for."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

Tensors = dict[str, Any]
Change = Callable[[Any], tuple[Tensors, Any]]
"""Takes a weight ``(out, in)``. Returns the tensors to store, by the rest of their names, and the
values that they stand for."""

FLOAT8, GREATEST = torch.float8_e4m3fn, 448.0
FLOAT4 = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6, 0, -0.5, -1, -1.5, -2, -3, -4, -6])
_AWQ_ORDER = [0, 2, 4, 6, 1, 3, 5, 7]


class Format(NamedTuple):
    change: Change
    said: dict[str, Any]
    """What config.json says of it."""


def packed(codes: Any, bits: int) -> Any:
    """Rows of codes as one stream of bits for each row, in words of 32 bits."""
    stream = np.unpackbits(
        codes.numpy().astype(np.uint8)[..., None], axis=-1, count=bits, bitorder="little"
    )
    rows = np.packbits(stream.reshape(len(codes), -1), axis=-1, bitorder="little")
    return torch.from_numpy(np.ascontiguousarray(rows).view(np.int32).copy())


class Grid(NamedTuple):
    """Values ``(codes - zeros) * scales``; each group of a row has its own zero and scale."""

    codes: Any
    zeros: Any
    scales: Any
    meant: Any


def grid(weight: Any, bits: int, group: int, *, symmetric: bool, groups: Any = None) -> Grid:
    """Round to a grid. `groups` is the group of each column, if they are not in order."""
    out, size = weight.shape
    if groups is None:
        groups = torch.arange(size) // group
    order = torch.argsort(groups, stable=True)
    parts = weight[:, order].reshape(out, -1, group)
    most = (1 << bits) - 1
    if symmetric:
        scales = parts.abs().amax(-1) * 2 / most
        zeros = torch.full_like(scales, 1 << (bits - 1))
    else:
        scales = (parts.amax(-1) - parts.amin(-1)) / most
        zeros = (-parts.amin(-1) / scales).round().clamp(1, most)
    scales = scales.half()
    wide, offsets = scales.float()[:, groups], zeros[:, groups]
    codes = (weight / wide + offsets).round().clamp(0, most)
    return Grid(codes.int(), zeros.int(), scales, (codes - offsets) * wide)


def gptq(
    weight: Any, bits: int, *, old: bool = True, ordered: bool = False, symmetric: bool = False
) -> tuple[Tensors, Any]:
    size, group = weight.shape[1], 32
    groups = torch.arange(size) // group
    if ordered:
        groups = groups[torch.randperm(size, generator=torch.Generator().manual_seed(size))]
    made = grid(weight, bits, group, symmetric=symmetric, groups=groups)
    stored = {
        "qweight": packed(made.codes, bits).t(),
        "qzeros": packed(made.zeros.t() - int(old), bits),
        "scales": made.scales.t(),
        "g_idx": groups.int(),
    }
    return stored, made.meant


def awq(weight: Any) -> tuple[Tensors, Any]:
    made = grid(weight, 4, 32, symmetric=False)

    def words(values: Any) -> Any:
        return packed(values.unflatten(-1, (-1, 8))[..., _AWQ_ORDER].flatten(-2), 4)

    stored = {
        "qweight": words(made.codes.t()),
        "qzeros": words(made.zeros.t()),
        "scales": made.scales.t(),
    }
    return stored, made.meant


def packed_integers(
    weight: Any, bits: int, group: int, *, symmetric: bool, old: bool, groups: Any = None
) -> tuple[Tensors, Any]:
    """`old` releases do not pack zero points."""
    made = grid(weight, bits, group or weight.shape[1], symmetric=symmetric, groups=groups)
    stored = {
        "weight_packed": packed(made.codes, bits),
        "weight_scale": made.scales,
        "weight_shape": torch.tensor(weight.shape),
    }
    if not symmetric and old:
        stored["weight_zero_point"] = (made.zeros - (1 << (bits - 1))).to(torch.int8)
    elif not symmetric:
        stored["weight_zero_point"] = packed(made.zeros.t(), bits).t()
    return stored, made.meant


def reordered_integers(weight: Any) -> tuple[Tensors, Any]:
    groups = torch.arange(weight.shape[1]) * 37 % weight.shape[1] // 32
    stored, meant = packed_integers(weight, 4, 32, symmetric=True, old=False, groups=groups)
    return stored | {"weight_g_idx": groups.int()}, meant


def plain_integers(weight: Any) -> tuple[Tensors, Any]:
    made = grid(weight, 8, weight.shape[1], symmetric=True)
    return {"weight": (made.codes - 128).to(torch.int8), "weight_scale": made.scales}, made.meant


def float8(weight: Any, form: str, scale: str = "weight_scale", *extra: str) -> tuple[Tensors, Any]:
    """`form` is what shares a scale: all, a row or a block."""
    rows, columns = weight.shape
    if form == "block":
        blocks = weight.reshape(rows // 64, 64, columns // 128, 128)
        scales = blocks.abs().amax((1, 3)) / GREATEST
        wide = scales.repeat_interleave(64, 0).repeat_interleave(128, 1)
    else:
        wide = scales = (
            weight.abs().amax(1, keepdim=True) if form == "row" else weight.abs().max()
        ) / GREATEST
    stored = (weight / wide).to(FLOAT8)
    made = {"weight": stored, scale: scales} | {name: torch.ones(1) for name in extra}
    return made, stored.float() * wide


def float4(weight: Any, scales: Any, *, low_first: bool = True) -> tuple[Any, Any]:
    """Two codes in each byte, and what they stand for with `scales` for groups of columns."""
    wide = scales.repeat_interleave(weight.shape[1] // scales.shape[1], 1)
    codes = (weight[..., None] / wide[..., None] - FLOAT4).abs().argmin(-1).to(torch.uint8)
    first, second = codes[:, ::2], codes[:, 1::2]
    halves = (first | second << 4) if low_first else (first << 4 | second)
    return halves, FLOAT4[codes.int()] * wide


def nvfp4(weight: Any, names: tuple[str, str, str], *, divided: bool) -> tuple[Tensors, Any]:
    greatest = weight.unflatten(-1, (-1, 16)).abs().amax(-1)
    overall = greatest.max() / (6 * GREATEST)
    scales = (greatest / 6 / overall).to(FLOAT8)
    halves, meant = float4(weight, scales.float() * overall)
    overall = (1 / overall if divided else overall).reshape(1)
    return dict(zip(names, (halves, scales, overall), strict=True)), meant


def mxfp4(weight: Any) -> tuple[Tensors, Any]:
    exponents = (weight.unflatten(-1, (-1, 32)).abs().amax(-1) / 6).log2().ceil()
    halves, meant = float4(weight, 2.0**exponents)
    return {"weight_packed": halves, "weight_scale": (exponents + 127).to(torch.uint8)}, meant


def _gptq(
    bits: int, name: str = "gptq", *, ordered: bool = False, symmetric: bool = False
) -> Format:
    change = partial(gptq, bits=bits, old=name == "gptq", ordered=ordered, symmetric=symmetric)
    said = {"bits": bits, "group_size": 32, "desc_act": ordered, "sym": symmetric}
    return Format(change, {"quant_method": "gptq", "checkpoint_format": name, **said})


def _compressed(name: str, change: Change, **weights: Any) -> Format:
    groups = {"group_0": {"targets": ["Linear"], "weights": weights}}
    said = {"quant_method": "compressed-tensors", "format": name, "config_groups": groups}
    return Format(change, {**said, "quantization_status": "compressed", "ignore": ["lm_head"]})


def _packed(bits: int, group: int, *, symmetric: bool = True, old: bool = False) -> Format:
    return _compressed(
        "pack-quantized",
        partial(packed_integers, bits=bits, group=group, symmetric=symmetric, old=old),
        num_bits=bits, type="int", symmetric=symmetric,
        strategy="group" if group else "channel", group_size=group or None,
    )  # fmt: skip


_OF_FLOAT8 = {"num_bits": 8, "type": "float", "symmetric": True}
_OF_FLOAT4 = {"num_bits": 4, "type": "float", "symmetric": True}

_POINT8 = "float-quantized"

FORMATS = {
    "FP8, with a scale for all, for each row or for blocks": [
        Format(
            partial(float8, form="all", scale="weight_scale_inv"),
            {"quant_method": "fp8", "activation_scheme": "dynamic"},
        ),
        Format(
            lambda weight: float8(weight, "all", "weight_scale_inv", "activation_scale"),
            {"quant_method": "fp8", "activation_scheme": "static", "weight_block_size": None},
        ),
        Format(
            partial(float8, form="block", scale="weight_scale_inv"),
            {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [64, 128]},
        ),
        Format(partial(float8, form="row"), {"quant_method": "fbgemm_fp8"}),
        Format(
            lambda weight: float8(weight, "all", "weight_scale", "input_scale"),
            {"quant_method": "modelopt", "quant_algo": "FP8"},
        ),
        _compressed(_POINT8, partial(float8, form="all"), strategy="tensor", **_OF_FLOAT8),
        _compressed(_POINT8, partial(float8, form="row"), strategy="channel", **_OF_FLOAT8),
        _compressed(
            _POINT8,
            partial(float8, form="block"),
            strategy="block",
            block_structure=[64, 128],
            **_OF_FLOAT8,
        ),
    ],
    "GPTQ: 2, 3, 4 and 8 bits": [
        *(_gptq(bits) for bits in (2, 3, 4, 8)),
        _gptq(4, "gptq_v2"),
        _gptq(4, symmetric=True),
    ],
    "GPTQ with `desc_act`": [_gptq(4, ordered=True)],
    "AWQ": [
        Format(
            awq,
            {"quant_method": "awq", "bits": 4, "group_size": 32, "version": "gemm"},
        )
    ],
    "compressed-tensors: integers": [
        _packed(4, 32),
        _packed(4, 32, symmetric=False),
        _packed(4, 0, symmetric=False, old=True),
        _packed(8, 32),
        _compressed(
            "int-quantized",
            plain_integers,
            num_bits=8,
            type="int",
            symmetric=True,
            strategy="channel",
        ),
    ],
    "compressed-tensors with `actorder`": [
        _compressed(
            "pack-quantized",
            reordered_integers,
            num_bits=4,
            type="int",
            symmetric=True,
            strategy="group",
            group_size=32,
            actorder="group",
        )
    ],
    "NVFP4 of compressed-tensors and ModelOpt": [
        _compressed(
            "nvfp4-pack-quantized",
            partial(
                nvfp4, names=("weight_packed", "weight_scale", "weight_global_scale"), divided=True
            ),
            strategy="tensor_group",
            group_size=16,
            **_OF_FLOAT4,
        ),
        Format(
            partial(nvfp4, names=("weight", "weight_scale", "weight_scale_2"), divided=False),
            {"quant_method": "modelopt", "quant_algo": "NVFP4", "group_size": 16},
        ),
    ],
    "MXFP4 of compressed-tensors": [
        _compressed("mxfp4-pack-quantized", mxfp4, strategy="group", group_size=32, **_OF_FLOAT4),
    ],
}
"""By their rows in the table."""
