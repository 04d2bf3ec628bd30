"""Converts quantised weights (GPTQ, AWQ, FP8 and others) to the closest MLX format.

GPTQ, AWQ and packed integers are small numbers with a scale and a zero point for each group. MLX
stores the same, so they keep their numbers and bits. All else, such as FP8, gets 8 bits.

What is stored for a module tells its format; only a few details are in config.json.
"""

import json
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import mlx.core as mx
import numpy as np

from pxd.executors.checkpoints import block_sides
from pxd.executors.protocol import ExecutorError

log = logging.getLogger("pxd.executors")

Weights = dict[str, mx.array]
Packed = tuple[mx.array, mx.array, mx.array]
"""MLX's quantised weight, its scales and its biases; for MXFP4, the scales again instead."""

_GROUPS = (128, 64, 32)
_BITS = (2, 3, 4, 5, 6, 8)
_METHODS = frozenset(
    {"awq", "bitsandbytes", "compressed-tensors", "fbgemm_fp8", "fp8", "gptq", "modelopt"}
)
_AWQ_ORDER = (0, 4, 1, 5, 2, 6, 3, 7)
"""The place in a word that each of eight columns has."""
_SCALES = ("_scale_inv", "_scale")
_STATES = tuple(f"quant_state.bitsandbytes__{kind}" for kind in ("nf4", "fp4"))


class Format(NamedTuple):
    """What only the configuration tells."""

    awq: bool
    add: int  # to stored zero points
    block: tuple[int, int] | None  # rows and columns of an FP8 weight that share a scale


class _Read(NamedTuple):
    plain: mx.array
    packed: Packed | None
    rounded: bool = False


def format_of(config: Mapping[str, Any]) -> Format | None:
    """None for a model whose weights mlx-lm reads itself. Raises `ExecutorError` for a variant that
    nobody here can read."""
    said = config.get("quantization_config")
    if not isinstance(said, Mapping) or isinstance(config.get("quantization"), Mapping):
        return None
    # ModelOpt may have a file of its own, without its name.
    method = said.get("quant_method", "modelopt" if "quantization" in said else None)
    if method not in _METHODS or is_mxfp8(said):
        return None
    awq = method == "awq"
    form = said.get("version", "gemm") if awq else said.get("checkpoint_format", "gptq")
    form = str(form).lower()
    if form not in (("gemm",) if awq else ("gptq", "gptq_v2")):
        raise ExecutorError(f"it is quantised with {method} in the format {form}, which pxd lacks")
    if said.get("transform_config"):
        raise ExecutorError("its weights are rotated, which needs code that pxd lacks")
    block = said.get("weight_block_size")
    for group in (said.get("config_groups") or {}).values():
        weights = group.get("weights") if isinstance(group, Mapping) else None
        block = block or (weights or {}).get("block_structure")
    # The original GPTQ format stores zero points that are one too small.
    return Format(awq, int(not awq and form == "gptq"), block_sides(block))


def is_mxfp8(quantization: Mapping[str, Any]) -> bool:
    """Whether the weights are in the MXFP8 format, which MLX can compute with."""
    block = quantization.get("weight_block_size")
    return quantization.get("scale_fmt") == "ue8m0" and block == [32, 32]


def convert(
    weights: Weights,
    types: Mapping[str, str],
    form: Format,
    dtype: mx.Dtype,
    sanitize: Callable[[Weights], Weights],
    packable: Collection[str],
) -> Weights:
    """Convert a model's weights, and give them the names and the layout of its code.

    `types` names the types in the files, `packable` the modules that can compute with packed
    weights. Raises `ExecutorError` if a tensor is not stored as the configuration says.
    """
    modules: defaultdict[str, Weights] = defaultdict(dict)
    for name, value in weights.items():
        module, found, part = name.rpartition(".weight.")
        if not found:
            module, _, part = name.rpartition(".")
        modules[module][f"weight.{part}" if found else part] = value
    plain: Weights = {}
    packed: list[Weights] = [{}, {}, {}]
    rounded = 0
    for module, parts in modules.items():
        read = _read(module, parts, types, form, dtype)
        plain |= {f"{module}.{part}" if module else part: value for part, value in parts.items()}
        if read is not None:
            rounded += read.rounded
            name = f"{module}.weight"
            plain[name] = read.plain.astype(dtype)
            for place, each in zip(packed, read.packed or (), strict=False):
                place[name] = each
    if rounded:
        log.info("MLX cannot compute with %d weights as they are stored: they get 8 bits", rounded)
    # Code that renames, stacks and cuts rows does the same to each part of a quantised weight.
    made, codes, scales, biases = (sanitize({**plain, **each}) for each in ({}, *packed))
    for name, value in list(made.items()):
        module = name.removesuffix(".weight")
        if module in packable and _belong(
            value, *(part.get(name) for part in (codes, scales, biases))
        ):
            made[name], made[f"{module}.scales"] = codes[name], scales[name]
            if biases[name].dtype != mx.uint8:
                made[f"{module}.biases"] = biases[name]
    return made


def _belong(plain: mx.array, codes: Any, scales: Any, biases: Any) -> bool:
    """Whether the parts of a weight still fit together, after a model's code changed each."""
    if codes is None or codes.dtype != mx.uint32 or scales.shape != biases.shape:
        return False
    rows, size = plain.shape[:-1], plain.shape[-1]
    same = codes.shape[:-1] == scales.shape[:-1] == rows
    return (
        same
        and any(scales.shape[-1] * group == size for group in _GROUPS)
        and any(codes.shape[-1] * 32 == size * bits for bits in _BITS)
    )


def _read(
    module: str, parts: Weights, types: Mapping[str, str], form: Format, dtype: mx.Dtype
) -> _Read | None:
    """Take a quantised weight out of a module's tensors; None if there is none."""
    kind = types.get(f"{module}.weight", "")
    try:
        if "qweight" in parts:
            return _of_columns(parts, form, dtype)
        if "weight_packed" in parts:
            halves = types.get(f"{module}.weight_packed") == "U8"
            return _of_halves(parts, "weight_packed", dtype) if halves else _of_words(parts, dtype)
        if "SCB" in parts:
            parts.pop("weight_format", None)
            factors = parts.pop("SCB").astype(mx.float32)[:, None] / 127
            return _of_bytes(parts.pop("weight"), factors, mx.zeros((1, 1)), dtype)
        if kind == "I8":
            zeros = parts.pop("weight_zero_point", mx.zeros((1, 1))).astype(mx.float32)
            factors = _of_rows(parts.pop("weight_scale"))
            return _of_bytes(parts.pop("weight"), factors, _of_rows(zeros), dtype)
        if kind == "U8" and "weight_scale_2" in parts:
            return _of_halves(parts, "weight", dtype)
        if kind == "U8":
            return _of_table(parts, dtype)
        if kind.startswith("F8"):
            return _nearest(_of_float8(f"{module}.weight", parts, "weight", kind, form), dtype)
        for part in [part for part in parts if types.get(f"{module}.{part}") == "F8_E4M3"]:
            # Experts in one tensor whose name does not end in "weight".
            if not part.endswith(_SCALES):
                name = f"{module}.{part}"
                parts[part] = _of_float8(name, parts, part, "F8_E4M3", form).astype(dtype)
        return None
    except (KeyError, ValueError, IndexError, StopIteration) as error:
        raise ExecutorError(f"{module} is not quantised as config.json says") from error


def _nearest(plain: mx.array, dtype: mx.Dtype) -> _Read:
    """Quantise a weight anew with 8 bits, if its rows are in groups."""
    group = next((size for size in (64, 32) if plain.shape[-1] % size == 0), None)
    if group is None or plain.ndim != 2:
        return _Read(plain, None)
    codes, *rest = mx.quantize(plain, group_size=group, bits=8)
    scales, biases = (part.astype(dtype) for part in rest)
    return _Read(plain, (codes, scales, biases), rounded=True)


def _affine(
    codes: mx.array, bits: int, zeros: mx.array, scales: mx.array, order: Any, dtype: mx.Dtype
) -> _Read:
    """A weight of packed rows ``(out, words)``, with zeros and scales ``(out, groups)``. `order` is
    the group of each column, if they are not in order."""
    codes, scales = mx.contiguous(codes).view(mx.uint32), scales.astype(mx.float32)
    size = codes.shape[-1] * 32 // bits
    group = -(-size // scales.shape[-1])
    columns = mx.arange(size) // group
    if order is not None and not mx.array_equal(order, columns).item():
        if not ((order >= 0) & (order < scales.shape[-1])).all().item():
            raise ValueError("its g_idx names groups that have no scale")
        columns = order
    fit = next((each for each in _GROUPS if group % each == 0), None)
    biases = -zeros * scales
    if columns is order or fit is None:
        shape = len(codes), size // 32
        numbers = mx.dequantize(codes, mx.ones(shape), mx.zeros(shape), 32, bits)
        wide, offsets = (mx.take(part, columns, axis=1) for part in (scales, biases))
        return _nearest(numbers * wide + offsets, dtype)
    scales, biases = (mx.repeat(part, group // fit, axis=-1) for part in (scales, biases))
    plain = mx.dequantize(codes, scales, biases, fit, bits)
    return _Read(plain, (codes, scales.astype(dtype), biases.astype(dtype)))


def _of_columns(parts: Weights, form: Format, dtype: mx.Dtype) -> _Read:
    """GPTQ and AWQ, which store each column of a weight as a row."""
    codes, scales = parts.pop("qweight"), parts.pop("scales")
    zeros, order = parts.pop("qzeros"), parts.pop("g_idx", None)
    out = scales.shape[-1]
    bits = zeros.shape[-1] * 32 // out
    if form.awq:
        codes = _numbers(codes, 4, _AWQ_ORDER).T.reshape(out, -1, 8)
        packed = (codes << mx.arange(0, 32, 4, mx.uint32)).sum(-1)
        offsets = _numbers(zeros, 4, _AWQ_ORDER)
    else:
        packed = codes.T
        offsets = (_numbers(zeros, bits) + form.add) & ((1 << bits) - 1)
    return _affine(packed, bits, offsets.T.astype(mx.float32), scales.T, order, dtype)


def _numbers(words: mx.array, bits: int, order: tuple[int, ...] = ()) -> mx.array:
    """Unpack rows of words, each of which is one stream of bits, the lowest first."""
    words = mx.contiguous(words).view(mx.uint32)
    if order:
        places = mx.array(order, mx.uint32) * bits
        return ((words[..., None] >> places) & ((1 << bits) - 1)).flatten(-2)
    stream = ((words[..., None] >> mx.arange(32, dtype=mx.uint32)) & 1).flatten(-2)
    return (stream.reshape(*words.shape[:-1], -1, bits) << mx.arange(bits, dtype=mx.uint32)).sum(-1)


def _of_words(parts: Weights, dtype: mx.Dtype) -> _Read:
    """compressed-tensors' packed integers."""
    codes, scales = parts.pop("weight_packed"), _of_rows(parts.pop("weight_scale"))
    size: Any = parts.pop("weight_shape")[-1].item()
    # Data of other stages' layers may be absent; their weights are only looked at.
    bits = codes.shape[-1] * 32 // size if size else 4
    zeros, order = parts.pop("weight_zero_point", None), parts.pop("weight_g_idx", None)
    half = float(1 << (bits - 1))
    if zeros is None:
        offsets = mx.full(scales.shape, half)
    elif zeros.dtype == mx.int32:  # packed along the rows
        offsets = _numbers(zeros.T, bits)[..., : len(codes)].T.astype(mx.float32)
    else:
        offsets = _of_rows(zeros.astype(mx.float32)) + half
    return _affine(codes, bits, offsets, _all_rows(scales, codes), order, dtype)


def _of_rows(scales: mx.array) -> mx.array:
    return scales.astype(mx.float32).reshape(-1, 1) if scales.ndim < 2 else scales


def _all_rows(scales: mx.array, codes: mx.array) -> mx.array:
    return mx.broadcast_to(scales, (len(codes), scales.shape[-1]))


def _of_bytes(weight: mx.array, scales: mx.array, zeros: mx.array, dtype: mx.Dtype) -> _Read:
    """Integers of 8 bits with a scale for each row."""
    codes = mx.contiguous(weight.view(mx.uint8) ^ 128).view(mx.uint32)
    scales, zeros = _all_rows(scales, codes), _all_rows(zeros + 128, codes)
    return _affine(codes, 8, zeros, scales, None, dtype)


def _of_halves(parts: Weights, name: str, dtype: mx.Dtype) -> _Read:
    """MXFP4, which MLX computes with, and NVFP4, which has another scale for all of a weight."""
    codes, scales = parts.pop(name).view(mx.uint32), parts.pop("weight_scale")
    if codes.shape[-1] * 8 == scales.shape[-1] * 32:
        return _Read(mx.dequantize(codes, scales, mode="mxfp4"), (codes, scales, scales))
    if "weight_scale_2" in parts:
        overall = parts.pop("weight_scale_2").astype(mx.float32)
    else:
        overall = 1 / parts.pop("weight_global_scale").astype(mx.float32)
    return _nearest(mx.dequantize(codes, scales, mode="nvfp4").astype(mx.float32) * overall, dtype)


def _of_float8(name: str, parts: Weights, part: str, kind: str, form: Format) -> mx.array:
    scale = next(part + end for end in _SCALES if part + end in parts)
    if kind != "F8_E4M3":
        raise ExecutorError(f"{name} is not quantised as config.json says")
    weight, scales = parts.pop(part), parts.pop(scale)
    powers = scales.dtype == mx.uint8
    scales = scales.astype(mx.float32)
    scales = mx.power(2.0, scales - 127) if powers else scales
    factors = _factors(scales, weight.shape, form.block, name)
    return mx.from_fp8(weight, mx.float32) * factors


def _factors(
    scales: mx.array, shape: tuple[int, ...], block: tuple[int, int] | None, name: str
) -> mx.array:
    """Reshape `scales` so that they multiply a weight of `shape`."""
    *others, rows, columns = shape
    if scales.size == 1:
        return scales.reshape(1)
    if scales.shape in ((*others, rows), (*others, rows, 1)):
        return scales.reshape(*others, rows, 1)
    if scales.shape == (*others, 1, 1):
        return scales
    if block is None and scales.shape[:-1] == (*others, rows):
        block = 1, columns // scales.shape[-1]
    if block is not None:
        found = (*others, -(-rows // block[0]), -(-columns // block[1]))
        if scales.shape == found:
            wide = mx.repeat(scales, block[1], axis=-1)[..., :columns]
            return mx.repeat(wide, block[0], axis=-2)[..., :rows, :]
    raise ExecutorError(f"the scales of {name} are not as config.json says")


def _of_table(parts: Weights, dtype: mx.Dtype) -> _Read:
    """bitsandbytes' 4 bits: one of 16 numbers times a block's scale. Scales may be stored alike."""
    said = next(parts.pop(f"weight.{state}") for state in _STATES if f"weight.{state}" in parts)
    codes = parts.pop("weight").flatten()
    # Data of other stages' layers may be absent; their weights are only looked at.
    state = json.loads(np.array(said).tobytes().strip(b"\0") or b"{}")
    size = int(state.get("blocksize", 64))
    scales, numbers = parts.pop("weight.absmax"), parts.pop("weight.quant_map")
    if "weight.nested_absmax" in parts:
        own, nested = parts.pop("weight.nested_quant_map"), parts.pop("weight.nested_absmax")
        wide = mx.repeat(nested, int(state.get("nested_blocksize", 256)))[: scales.size]
        scales = own[scales] * wide + float(state.get("nested_offset", 0.0))
    halves = mx.stack([codes >> 4, codes & 15], axis=-1).reshape(-1, size)
    plain = numbers[halves] * scales[:, None]
    return _nearest(plain.reshape(state.get("shape", (1, -1))), dtype)
