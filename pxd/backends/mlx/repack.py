"""Repacks quantized weights that mlx-lm cannot read (GPTQ, AWQ, FP8 and others) for MLX's kernels.

Integers in groups and MXFP4 keep their codes and bits. All else is requantized to 8 bits. Nothing
is computed here: `pxd.models.formats` decodes MLX's lazy arrays.

A quantized weight has integer *codes*, and a scale and a bias for each *group* of columns. A
model's `sanitize` renames, stacks and slices weights, but knows nothing of these formats. So
it is run four times: on the dequantized weights, and with their codes, scales and biases in their
place. Where those three still fit together afterward, they replace the dequantized weight, which
is then never evaluated.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import mlx.core as mx

from pxd.models.formats.quant_config import (
    METHODS,
    QuantConfig,
    get_quant_method,
    parse_quant_config,
)
from pxd.models.formats.quantized_weight import (
    MLX_BITS,
    MLX_GROUP_SIZES,
    QuantizedWeight,
    find_mlx_group_size,
)
from pxd.models.formats.reader import find_quantized
from pxd.models.formats.safetensors import TensorInfo
from pxd.models.formats.stored_weight import StoredWeight
from pxd.worker.loading.model_files import as_executor_error

log = logging.getLogger(__name__)

Weights = dict[str, mx.array]


class PackedWeight(NamedTuple):
    """A quantized weight in the layout of MLX's kernels."""

    codes: mx.array  # uint32 (rows, words)
    scales: mx.array  # (rows, groups)
    biases: mx.array  # (rows, groups). MXFP4 has none, and repeats its uint8 scales here.


class Repacked(NamedTuple):
    weights: Weights
    is_requantized: bool  # Some of them were rounded to 8-bit integers.


@as_executor_error()
def get_repack_format(config: Mapping[str, Any]) -> QuantConfig | None:
    """Return the format of weights that need repacking; None if they do not.

    Raises `ExecutorError` for a variant that pxd cannot read.
    """
    settings = config.get("quantization_config")
    # With `quantization`, the files are in MLX's own format already.
    if not isinstance(settings, Mapping) or isinstance(config.get("quantization"), Mapping):
        return None
    needs_repacking = get_quant_method(settings) in METHODS and not is_mxfp8(settings)
    return parse_quant_config(settings) if needs_repacking else None


def is_mxfp8(quantization: Mapping[str, Any]) -> bool:
    """Whether the weights are in the MXFP8 format, which mlx-lm reads itself."""
    block = quantization.get("weight_block_size")
    return quantization.get("scale_fmt") == "ue8m0" and block == [32, 32]


@as_executor_error()
def repack_weights(
    weights: Weights,
    infos: Mapping[str, TensorInfo],
    config: QuantConfig,
    dtype: mx.Dtype,
    sanitize: Callable[[Weights], Weights],
    quantizable: Collection[str],
) -> Repacked:
    """Repack a model's weights, and give them the names and the layout of its code.

    `quantizable` names the modules that can use packed weights; others get theirs dequantized
    to `dtype`. Raises `ExecutorError` if a tensor is not stored as the configuration says.
    """
    headers = {name: (infos[name].dtype, infos[name].shape) for name in weights if name in infos}
    quantized, unquantized_names = find_quantized(headers, weights.__getitem__, config)
    quantized_part_names = headers.keys() - {*unquantized_names}
    dense = {name: value for name, value in weights.items() if name not in quantized_part_names}
    packed: dict[str, PackedWeight] = {}
    num_requantized = 0
    for name, stored in quantized.items():
        weight = stored.decode(*(weights[part] for part in stored.parts))
        lossless = _pack_losslessly(stored, weight, dtype)
        if lossless is not None:
            values, packed[name] = lossless
        else:
            values = weight.dequantize()
            requantized = _requantize_to_8_bits(values, dtype)
            if requantized is not None:
                packed[name] = requantized
                num_requantized += 1
        dense[name] = values.astype(dtype)
    if num_requantized:
        log.info("%d weights have no kernel in MLX and are requantized to 8 bits", num_requantized)
    return Repacked(_sanitize_packed(dense, packed, sanitize, quantizable), num_requantized > 0)


def _sanitize_packed(
    dense: Weights,
    packed: Mapping[str, PackedWeight],
    sanitize: Callable[[Weights], Weights],
    quantizable: Collection[str],
) -> Weights:
    """Sanitize `dense`, and replace each weight with its `packed` parts where those survive."""
    # Code that renames, stacks and cuts rows does the same to each part of a quantized weight.
    converted = sanitize(dict(dense))
    codes = sanitize(dense | {name: weight.codes for name, weight in packed.items()})
    scales = sanitize(dense | {name: weight.scales for name, weight in packed.items()})
    biases = sanitize(dense | {name: weight.biases for name, weight in packed.items()})
    for name, value in list(converted.items()):
        module = name.removesuffix(".weight")
        if module in quantizable and _are_parts_consistent(
            value, codes.get(name), scales.get(name), biases.get(name)
        ):
            converted[name] = codes[name]
            converted[f"{module}.scales"] = scales[name]
            if biases[name].dtype != mx.uint8:  # MXFP4 has no biases; see `PackedWeight`.
                converted[f"{module}.biases"] = biases[name]
    return converted


def _pack_losslessly(
    stored: StoredWeight, weight: QuantizedWeight, dtype: mx.Dtype
) -> tuple[mx.array, PackedWeight] | None:
    """Return the dequantized and the packed weight, if MLX has a kernel for its codes."""
    group_size = find_mlx_group_size(weight.group_size)
    # MLX computes code * scale + bias over consecutive columns. That rules out a lookup `table`,
    # GPTQ's reordered columns (`g_idx`), and groups of unequal size (no `stored.group_size`).
    is_affine = weight.table is None and weight.g_idx is None and stored.group_size
    if group_size is None or not (is_affine or stored.format == "mxfp4"):
        return None
    codes = mx.contiguous(weight.codes).view(mx.uint32)
    if not is_affine:  # Only MXFP4 is left.
        # MXFP4's scales are powers of two. Drop float32's 23 mantissa bits to get the exponents.
        exponents = (weight.scales.view(mx.uint32) >> 23).astype(mx.uint8)
        return mx.dequantize(codes, exponents, mode="mxfp4"), PackedWeight(
            codes, exponents, exponents
        )
    # If MLX's groups are smaller than the file's, repeat each scale and bias.
    scales, biases = (
        mx.repeat(part, weight.group_size // group_size, axis=-1)
        for part in (weight.scales, weight.affine_biases())
    )
    values = mx.dequantize(codes, scales, biases, group_size, weight.bits)
    return values, PackedWeight(codes, scales.astype(dtype), biases.astype(dtype))


def _requantize_to_8_bits(values: mx.array, dtype: mx.Dtype) -> PackedWeight | None:
    """Quantize float32 ``(rows, columns)`` to 8 bits; None for other shapes or odd columns."""
    if values.ndim != 2 or values.shape[-1] % 32 != 0:
        return None
    group_size = 64 if values.shape[-1] % 64 == 0 else 32
    codes, scales, biases = mx.quantize(values, group_size=group_size, bits=8)
    return PackedWeight(codes, scales.astype(dtype), biases.astype(dtype))


def _are_parts_consistent(dense: mx.array, codes: Any, scales: Any, biases: Any) -> bool:
    """Whether the parts of a weight still fit together, after a model's code changed each."""
    if codes is None or codes.dtype != mx.uint32 or scales.shape != biases.shape:
        return False
    rows, columns = dense.shape[:-1], dense.shape[-1]
    return (
        codes.shape[:-1] == scales.shape[:-1] == rows
        and any(scales.shape[-1] * group_size == columns for group_size in MLX_GROUP_SIZES)
        # Each word of codes has 32 bits.
        and any(codes.shape[-1] * 32 == columns * bits for bits in MLX_BITS)
    )
