"""Parses the quantization settings in config.json that cannot be inferred from the tensors."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from pxd.models.formats.errors import ModelError

METHODS = ("awq", "compressed-tensors", "fbgemm_fp8", "fp8", "gptq", "modelopt")
"""The methods whose exact format can be told from a weight's tensors."""
GPTQ_BITS = (2, 3, 4, 8)
FLOAT_MODES = {"mxfp4": (4, 32), "mxfp8": (8, 32), "nvfp4": (4, 16)}
"""The bits and the group size of each microscaled float format."""


class QuantConfig(NamedTuple):
    """The settings that the readers need besides the tensors."""

    method: str
    """One of `METHODS`, or gpt-oss's "mxfp4"."""
    group_size: int = 0
    """For GPTQ and AWQ, the columns that share a scale; -1 for a whole row. 0 for other methods."""
    zero_offset: int = 0
    """Added to stored zero points: those of the original GPTQ format are one too small."""
    block: tuple[int, int] | None = None
    """The rows and columns of an FP8 weight that share a scale."""


def get_quant_method(settings: Mapping[str, Any]) -> str:
    """Return the method of a `quantization_config`. ModelOpt's own file does not name it."""
    if "quant_method" not in settings and "quantization" in settings:
        return "modelopt"
    return str(settings.get("quant_method"))


def parse_quant_config(settings: Mapping[str, Any]) -> QuantConfig:
    """Read transformers' `quantization_config`. Raises `ModelError` for what pxd cannot read."""
    method = get_quant_method(settings)
    if method not in (*METHODS, "mxfp4"):
        raise ModelError(
            f"it is quantized with {method}, which pxd cannot read; pull a GGUF version instead"
        )
    if settings.get("transform_config"):
        raise ModelError("its weights are rotated, which needs code that pxd lacks")
    if method not in ("gptq", "awq"):
        return QuantConfig(method, block=_read_block_size(settings))
    return _parse_gptq_or_awq(method, settings)


def _parse_gptq_or_awq(method: str, settings: Mapping[str, Any]) -> QuantConfig:
    if method == "awq":
        layout = str(settings.get("version", "gemm")).lower()
        valid_layouts = ["gemm"]
        valid_bits = [4]
    else:
        layout = str(settings.get("checkpoint_format", "gptq")).lower()
        valid_layouts = ["gptq", "gptq_v2"]
        valid_bits = list(GPTQ_BITS)
    if layout not in valid_layouts:
        raise ModelError(
            f"it is quantized with {method} in the format {layout}, which pxd does not support"
        )
    bits = settings.get("bits", settings.get("w_bit"))
    group = settings.get("group_size", 128)
    valid_group = isinstance(group, int) and (group > 0 or group == -1)
    if bits not in valid_bits or not valid_group:
        raise ModelError(
            f"it is quantized to {bits} bits in groups of {group}, which pxd does not support"
        )
    return QuantConfig(method, group, zero_offset=1 if layout == "gptq" else 0)


def _read_block_size(settings: Mapping[str, Any]) -> tuple[int, int] | None:
    """Return the rows and columns that share an FP8 scale, if given. Raises `ModelError`."""
    block = settings.get("weight_block_size")
    groups = settings.get("config_groups")
    for group in groups.values() if isinstance(groups, Mapping) else ():
        match group:
            case {"weights": {"block_structure": sides}}:
                block = block or sides
    match block:
        case None:
            return None
        case [int(rows), int(columns)] if rows > 0 and columns > 0:
            return rows, columns
    raise ModelError("config.json gives an invalid block size for quantized weights")
