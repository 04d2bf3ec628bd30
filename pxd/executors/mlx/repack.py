"""Repacks quantized weights that mlx-lm cannot read (GPTQ, AWQ, FP8 and others) for MLX's kernels.

Integers in groups and MXFP4 keep their codes and bits. All else is requantized to 8 bits. Nothing
is computed here: `pxd.weights` decodes MLX's lazy arrays.

A quantized weight has integer *codes*, and a scale and a bias for each *group* of columns. A
model's `sanitize` renames, stacks and slices weights, but knows nothing of these formats. So
`convert` runs it four times: on the dequantized weights, and with their codes, scales and biases in
their place. Where those three still fit together afterward, they replace the dequantized weight,
which is then never evaluated.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from typing import Any

import mlx.core as mx

from pxd.executors.loading.model_files import as_executor_error
from pxd.weights.quant_config import METHODS, QuantConfig, hub_config, method_of
from pxd.weights.quantized_weight import MLX_BITS, MLX_GROUP_SIZES, QuantizedWeight, mlx_group_size
from pxd.weights.reader import find_quantized
from pxd.weights.safetensors import TensorInfo
from pxd.weights.stored_weight import StoredWeight

log = logging.getLogger("pxd.executors")

Weights = dict[str, mx.array]
Packed = tuple[mx.array, mx.array, mx.array]
"""MLX's codes, uint32 ``(rows, words)``, and its scales and biases ``(rows, groups)``. MXFP4 has
its uint8 scales again in place of biases."""


@as_executor_error()
def format_of(config: Mapping[str, Any]) -> QuantConfig | None:
    """Return the format of weights that need repacking; None if they do not.

    Raises `ExecutorError` for a variant that pxd cannot read.
    """
    settings = config.get("quantization_config")
    # With `quantization`, the files are in MLX's own format already.
    if not isinstance(settings, Mapping) or isinstance(config.get("quantization"), Mapping):
        return None
    needed = method_of(settings) in METHODS and not is_mxfp8(settings)
    return hub_config(settings) if needed else None


def is_mxfp8(quantization: Mapping[str, Any]) -> bool:
    """Whether the weights are in the MXFP8 format, which mlx-lm reads itself."""
    block = quantization.get("weight_block_size")
    return quantization.get("scale_fmt") == "ue8m0" and block == [32, 32]


@as_executor_error()
def convert(
    weights: Weights,
    infos: Mapping[str, TensorInfo],
    config: QuantConfig,
    dtype: mx.Dtype,
    sanitize: Callable[[Weights], Weights],
    packable: Collection[str],
) -> Weights:
    """Repack a model's weights, and give them the names and the layout of its code.

    `packable` names the modules that can compute with packed weights; others get theirs dequantized
    to `dtype`. Raises `ExecutorError` if a tensor is not stored as the configuration says.
    """
    headers = {name: (infos[name].dtype, infos[name].shape) for name in weights if name in infos}
    quantized, unquantized_names = find_quantized(headers, weights.__getitem__, config)
    quantized_part_names = headers.keys() - {*unquantized_names}
    plain = {name: value for name, value in weights.items() if name not in quantized_part_names}
    packed: list[Weights] = [{}, {}, {}]  # codes, scales and biases
    num_requantized = 0
    for name, stored in quantized.items():
        weight = stored.decode(*(weights[part] for part in stored.parts))
        values, parts = _lossless(stored, weight, dtype) or (weight.dequantize(), None)
        if parts is None:
            parts = _requantized(values, dtype)
            if parts is not None:
                num_requantized += 1
        plain[name] = values.astype(dtype)
        for parts_by_name, part in zip(packed, parts or (), strict=False):
            parts_by_name[name] = part
    if num_requantized:
        log.info("%d weights have no kernel in MLX and are requantized to 8 bits", num_requantized)
    # Code that renames, stacks and cuts rows does the same to each part of a quantized weight.
    converted, codes, scales, biases = (
        sanitize({**plain, **overrides}) for overrides in ({}, *packed)
    )
    for name, value in list(converted.items()):
        module = name.removesuffix(".weight")
        if module in packable and _parts_fit(
            value, codes.get(name), scales.get(name), biases.get(name)
        ):
            converted[name] = codes[name]
            converted[f"{module}.scales"] = scales[name]
            if biases[name].dtype != mx.uint8:  # MXFP4 has no biases; see `Packed`.
                converted[f"{module}.biases"] = biases[name]
    return converted


def _lossless(
    stored: StoredWeight, weight: QuantizedWeight, dtype: mx.Dtype
) -> tuple[mx.array, Packed] | None:
    """Return the dequantized and the packed weight, if MLX has a kernel for its codes."""
    size = mlx_group_size(weight.group_size)
    # MLX computes code * scale + bias over consecutive columns. That rules out a lookup `table`,
    # and GPTQ's reordered columns (`g_idx`).
    affine = weight.table is None and weight.g_idx is None and stored.group_size
    if size is None or not (affine or stored.format == "mxfp4"):
        return None
    codes = mx.contiguous(weight.codes).view(mx.uint32)
    if not affine:
        # MXFP4's scales are powers of two. Drop float32's 23 mantissa bits to get the exponents.
        exponents = (weight.scales.view(mx.uint32) >> 23).astype(mx.uint8)
        return mx.dequantize(codes, exponents, mode="mxfp4"), (codes, exponents, exponents)
    # If MLX's groups are smaller than the file's, repeat each scale and bias.
    scales, biases = (
        mx.repeat(part, weight.group_size // size, axis=-1)
        for part in (weight.scales, weight.affine_biases())
    )
    values = mx.dequantize(codes, scales, biases, size, weight.bits)
    return values, (codes, scales.astype(dtype), biases.astype(dtype))


def _requantized(values: mx.array, dtype: mx.Dtype) -> Packed | None:
    """Quantize float32 ``(rows, columns)`` to 8 bits; None for other shapes or odd columns."""
    size = next((size for size in (64, 32) if values.shape[-1] % size == 0), None)
    if size is None or values.ndim != 2:
        return None
    codes, scales, biases = mx.quantize(values, group_size=size, bits=8)
    return codes, scales.astype(dtype), biases.astype(dtype)


def _parts_fit(plain: mx.array, codes: Any, scales: Any, biases: Any) -> bool:
    """Whether the parts of a weight still fit together, after a model's code changed each."""
    if codes is None or codes.dtype != mx.uint32 or scales.shape != biases.shape:
        return False
    rows, columns = plain.shape[:-1], plain.shape[-1]
    return (
        codes.shape[:-1] == scales.shape[:-1] == rows
        and any(scales.shape[-1] * size == columns for size in MLX_GROUP_SIZES)
        # Each word of codes has 32 bits.
        and any(codes.shape[-1] * 32 == columns * bits for bits in MLX_BITS)
    )
