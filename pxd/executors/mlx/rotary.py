"""Corrects a model's rotary embedding where mlx-lm does not follow the configuration.

Formulas and names are those of transformers' `modeling_rope_utils`.

For each RoPE module, `_expected_params` computes what the configuration asks for, and
`_current_params` reads what the module does. If they differ, a `Rotary` replaces it. Both give
`lengths`, the positions per radian of each pair of columns (MLX calls them `freqs`), and a `factor`
that scales the rotated columns. `text` is the language model's configuration, and `settings` its
rope parameters for one type of layer.
"""

import math
from typing import Any

import mlx.core as mx
import mlx.nn as nn
import numpy as np

from pxd.executors.mlx.config import rotary_of, text_of
from pxd.models.config import Config

_FULL = "full_attention"
_KINDS = frozenset({"default", "linear", "llama3", "yarn", "longrope", "proportional"})


class Rotary(nn.Module):
    """RoPE on the first `dims` columns of float ``(batch, heads, n, head_dim)``.

    Args:
        lengths: The positions per radian (1 / `inv_freq`) of each pair, float ``(dims / 2,)``.
        factor: The attention factor, which multiplies the rotated columns.
    """

    def __init__(self, lengths: np.ndarray, factor: float, *, traditional: bool) -> None:
        super().__init__()
        self.dims = 2 * len(lengths)
        self.traditional = traditional
        self.mscale = factor
        self._freqs = mx.array(lengths, mx.float32)

    def __call__(self, x: mx.array, offset: int | mx.array = 0) -> mx.array:
        """Rotate float ``(batch, heads, tokens, head_dim)``.

        `offset` is the first position: one for all rows, or int32 ``(batch,)``.
        """
        if self.mscale != 1.0:
            x = x.at[..., : self.dims].multiply(self.mscale)
        return mx.fast.rope(
            x,
            self.dims,
            traditional=self.traditional,
            base=None,
            scale=1.0,
            offset=offset,
            freqs=self._freqs,
        )


def set_rotary(model: nn.Module, config: Config) -> None:
    """Replace each RoPE module of the model's layers that does not follow `config`."""
    text = text_of(config)
    layer_types = text.get("layer_types") or ()
    for index, layer in enumerate(model.layers):
        layer_type = layer_types[index] if index < len(layer_types) else _FULL
        settings = rotary_of(text, layer_type)
        if settings is None or not isinstance(layer, nn.Module):
            continue
        for path, module in layer.named_modules():
            # mlx-lm's scaled variants are recognized by their `_freqs`.
            if isinstance(module, nn.RoPE) or "_freqs" in module:
                _correct(layer, path, module, settings, text)


def _correct(layer: nn.Module, path: str, rope: nn.Module, settings: Config, text: Config) -> None:
    """Replace `rope`, the module at `path` in `layer`, if it differs from `settings`."""
    rope_type = settings.get("rope_type") or settings.get("type") or "default"
    if rope_type not in _KINDS:
        return
    lengths, factor = _expected_params(
        rope_type, settings, _dims(rope, rope_type, settings, text), text
    )
    current, current_factor = _current_params(rope)
    has_same_lengths = current.shape == lengths.shape and np.allclose(current, lengths, rtol=1e-4)
    if has_same_lengths and current_factor == factor:
        return
    *parents, name = path.split(".")
    owner: Any = layer
    for parent in parents:
        owner = owner[int(parent)] if isinstance(owner, list) else owner[parent]
    owner[name] = Rotary(lengths, factor, traditional=getattr(rope, "traditional", False))


def _dims(rope: Any, rope_type: str, settings: Config, text: Config) -> int:
    """Return the number of columns that are rotated."""
    rotary_fraction = settings.get("partial_rotary_factor")
    num_heads = text.get("num_attention_heads")
    head_dim = text.get("head_dim") or None
    if head_dim is None and num_heads:
        head_dim = text["hidden_size"] // num_heads
    if rotary_fraction is None or head_dim is None or rope_type == "proportional":
        return 2 * rope._freqs.size if "_freqs" in rope else int(rope.dims)
    return int(head_dim * rotary_fraction)


def _current_params(rope: Any) -> tuple[np.ndarray, float]:
    """Return the `lengths` and `factor` with which `Rotary` would do the same as `rope`."""
    factor = float(getattr(rope, "mscale", None) or getattr(rope, "_scale", None) or 1.0)
    if "_freqs" in rope:
        return np.array(rope._freqs), factor
    return _unscaled_lengths(rope.base, rope.dims) / rope.scale, factor


def _unscaled_lengths(theta: float, dims: int) -> np.ndarray:
    return np.asarray(theta ** (np.arange(0, dims, 2) / dims))


def _expected_params(
    rope_type: str, settings: Config, dims: int, text: Config
) -> tuple[np.ndarray, float]:
    """Return the `lengths` and `factor` for `Rotary` that the config specifies."""
    theta = settings.get("rope_theta", 10000.0)
    scale = settings.get("factor") or 1.0
    max_positions = text.get("max_position_embeddings") or 0
    trained_length = settings.get("original_max_position_embeddings") or max_positions
    lengths = _unscaled_lengths(theta, dims)
    factor = settings.get("attention_factor")
    if rope_type == "linear":
        return lengths * scale, 1.0
    if rope_type == "proportional":
        num_rotated = int(settings.get("partial_rotary_factor", 1.0) * dims // 2)
        # An infinite length leaves a pair unrotated.
        return np.where(np.arange(dims // 2) < num_rotated, lengths * scale, np.inf), 1.0
    if rope_type == "llama3":
        low, high = settings["low_freq_factor"], settings["high_freq_factor"]
        # 0 for frequencies that are fully stretched, 1 for those that stay.
        smooth = np.clip((trained_length / (2 * np.pi * lengths) - low) / (high - low), 0, 1)
        return lengths / ((1 - smooth) / scale + smooth), 1.0
    if rope_type == "yarn":
        lengths = _yarn_lengths(settings, dims, trained_length)
        if factor is None:
            factor = _yarn_factor(settings)
        return lengths, factor
    if rope_type == "longrope":
        scale = settings.get("factor") or max_positions / trained_length
        if factor is None:
            factor = math.sqrt(1 + math.log(scale) / math.log(trained_length)) if scale > 1 else 1.0
        # Use one factor for all positions: results must not depend on how long a request gets.
        key = "long_factor" if max_positions > trained_length else "short_factor"
        return lengths * np.array(settings[key]), factor
    return lengths, 1.0


def _yarn_lengths(settings: Config, dims: int, trained_length: int) -> np.ndarray:
    theta = settings["rope_theta"]
    lengths = _unscaled_lengths(theta, dims)

    def correction_dim(turns: float) -> float:
        """Return the index of the pair that makes this many turns within the trained length."""
        return dims * math.log(trained_length / (turns * 2 * math.pi)) / (2 * math.log(theta))

    low = correction_dim(settings.get("beta_fast") or 32)
    high = correction_dim(settings.get("beta_slow") or 1)
    if settings.get("truncate", True):
        low, high = math.floor(low), math.ceil(high)
    low, high = max(low, 0), min(high, dims - 1)
    # A ramp from 0 for pairs that turn fast to 1 for slow ones. 0.001 avoids a division by zero.
    stretched = np.clip((np.arange(dims // 2) - low) / ((high - low) or 0.001), 0, 1)
    return np.asarray(lengths / (stretched / settings["factor"] + 1 - stretched))


def _yarn_factor(settings: Config) -> float:
    scale = settings["factor"]

    def get_mscale(mscale: float) -> float:
        return 0.1 * mscale * math.log(scale) + 1.0 if scale > 1 else 1.0

    mscale = settings.get("mscale")
    mscale_all_dim = settings.get("mscale_all_dim")
    if mscale and mscale_all_dim:
        return get_mscale(mscale) / get_mscale(mscale_all_dim)
    return get_mscale(1)
