"""Counts bytes per weight, scales included, in each quantization."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from pxd.planning.cost.fields import ConfigFields

_MAX_GROUP = 1 << 20
_FLOAT8 = frozenset({"fp8", "fbgemm_fp8", "finegrained_fp8"})


class WeightStorage(NamedTuple):
    """The storage of one weight: its `bits`, and the `overhead` bytes of scales and zero points."""

    bits: float
    overhead: float = 0.0

    def num_bytes(self, elements: int) -> int:
        return math.ceil(elements * (self.bits / 8 + self.overhead))


class QuantizationScheme:
    """The formats of a model's weights.

    `default` applies to the layers, or just to their experts if `only_experts` is set. `embeddings`
    applies to the embedding and `lm_head`, and `unquantized` to everything that is not quantized.
    """

    def __init__(self, fields: ConfigFields) -> None:
        """Read the quantization config. Raises ValueError if it is invalid.

        An unknown method counts as unquantized, so that memory is not underestimated.
        """
        self.unquantized = WeightStorage(8 * fields.element_bytes)
        self.default = self.embeddings = self.unquantized
        self.only_experts = False
        self._overrides: Mapping[str, Any] = {}
        mlx_config = fields.get_mapping("quantization")
        hf_config = fields.get_mapping("quantization_config") or fields.get_mapping(
            "compression_config"
        )
        # MLX's settings may also be in `quantization_config`, where they name no method.
        if mlx_config or (hf_config and "quant_method" not in hf_config and "bits" in hf_config):
            self._read_mlx(mlx_config or hf_config)
        elif hf_config:
            self._read_transformers(hf_config)

    def bits_of(self, module: str) -> float:
        """Return the bits of a quantized module's weights. MLX may give each module its own."""
        override = self._overrides.get(module)
        has_bits = isinstance(override, Mapping) and "bits" in override
        return _read_bits(self._overrides[module], "bits") if has_bits else self.default.bits

    def _read_mlx(self, config: Mapping[str, Any]) -> None:
        self.default = self.embeddings = _parse_mlx_format(config)
        self._overrides = config

    def _read_transformers(self, config: Mapping[str, Any]) -> None:
        method = config.get("quant_method")
        if method == "mxfp4":
            # One byte of scale for 32 weights.
            self.default = WeightStorage(4, 1 / 32)
            self.only_experts = True
        elif method in ("compressed-tensors", "modelopt") and config.get("config_groups"):
            self._read_groups(config)
        else:
            self.default = _parse_method_format(method, config) or self.unquantized

    def _read_groups(self, config: Mapping[str, Any]) -> None:
        """Set `default` to the smallest format among the `config_groups`."""
        groups = config["config_groups"]
        if not isinstance(groups, Mapping):
            raise ValueError("config.json says config_groups, which is not an object")
        for group in groups.values():
            weights = group.get("weights") if isinstance(group, Mapping) else None
            if isinstance(weights, Mapping):
                size = _with_group_scales(_read_bits(weights, "num_bits"), weights, scale_bytes=2.0)
                self.default = min(self.default, size)


def _parse_mlx_format(config: Mapping[str, Any]) -> WeightStorage:
    mode = config.get("mode", "affine")
    # affine: a 16-bit scale and a 16-bit bias per group; the others: one byte of scale
    return _with_group_scales(
        _read_bits(config, "bits"), config, 4.0 if mode == "affine" else 1.0, default_group_size=64
    )


def _parse_method_format(method: Any, config: Mapping[str, Any]) -> WeightStorage | None:
    if method in ("gptq", "awq", "auto-round", "autoround", "intel/auto-round"):
        bits = _read_bits(config, "bits") if "bits" in config else _read_bits(config, "w_bit")
        # Each group has a 16-bit scale, and a zero point as wide as a weight.
        return _with_group_scales(bits, config, 2.0 + bits / 8, default_group_size=128)
    if method in _FLOAT8 or method == "eetq":
        block = config.get("weight_block_size")
        sides = block[:2] if isinstance(block, list | tuple) else ()
        area = math.prod(side for side in sides if isinstance(side, int) and 0 < side < _MAX_GROUP)
        # One float32 scale for each block.
        return WeightStorage(8, 4 / area if sides else 0.0)
    algorithm = str(config.get("quant_algo", ""))[:40].upper()
    if "FP4" in algorithm:
        # NVFP4 has one byte of scale for 16 weights.
        return WeightStorage(4, 1 / 16)
    if algorithm:
        return WeightStorage(4 if "W4" in algorithm else 8)
    return (
        _with_group_scales(_read_bits(config, "bits"), config, scale_bytes=4.0)
        if "bits" in config
        else None
    )


def _with_group_scales(
    bits: float, config: Mapping[str, Any], scale_bytes: float, default_group_size: int = 0
) -> WeightStorage:
    """Return a format with `scale_bytes` per group. Without groups, the scales are negligible."""
    group_size = config.get("group_size")
    group_size = default_group_size if group_size is None else group_size
    if not isinstance(group_size, int) or not -1 <= group_size <= _MAX_GROUP:
        raise ValueError("config.json says a quantization group_size that is invalid")
    if config.get("type") == "float" and bits == 4:
        scale_bytes = 1.0
    return WeightStorage(bits, scale_bytes / group_size) if group_size > 0 else WeightStorage(bits)


def _read_bits(config: Mapping[str, Any], name: str) -> float:
    bits = config.get(name)
    if isinstance(bits, bool) or not isinstance(bits, int | float) or not 1 <= bits <= 16:
        raise ValueError(f"config.json says a quantization {name} that is invalid")
    return float(bits)
