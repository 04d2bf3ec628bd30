"""Corrects a model's rotary embedding where mlx-lm does not follow the configuration.

Formulas and names are those of transformers' `modeling_rope_utils`.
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
    """RoPE on the first `dims` columns of float ``(batch, heads, n, head_dim)``. `lengths`, float
    ``(dims / 2,)``, are the positions per radian of each pair; `factor` multiplies these
    columns."""

    def __init__(self, lengths: np.ndarray, factor: float, *, traditional: bool) -> None:
        super().__init__()
        self.dims, self.traditional = 2 * len(lengths), traditional
        self.mscale = factor
        self._freqs = mx.array(lengths, mx.float32)

    def __call__(self, x: mx.array, offset: int | mx.array = 0) -> mx.array:
        """Rotate float ``(batch, heads, tokens, head_dim)``. `offset` is the first position, for
        all or as int32 ``(batch,)``."""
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
    text = text_of(config)
    types = text.get("layer_types") or ()
    for number, layer in enumerate(model.layers):
        kind = types[number] if number < len(types) else _FULL
        settings = rotary_of(text, kind)
        if settings is None or not isinstance(layer, nn.Module):
            continue
        for path, module in layer.named_modules():
            if isinstance(module, nn.RoPE) or "_freqs" in module:
                _correct(layer, path, module, settings, text)


def _correct(layer: nn.Module, path: str, built: nn.Module, settings: Config, text: Config) -> None:
    kind = settings.get("rope_type") or settings.get("type") or "default"
    if kind not in _KINDS:
        return
    lengths, factor = _expected_params(kind, settings, _dims(built, kind, settings, text), text)
    had, had_factor = _current_params(built)
    if had.shape == lengths.shape and np.allclose(had, lengths, 1e-4) and had_factor == factor:
        return
    *parents, name = path.split(".")
    owner: Any = layer
    for parent in parents:
        owner = owner[int(parent)] if isinstance(owner, list) else owner[parent]
    owner[name] = Rotary(lengths, factor, traditional=getattr(built, "traditional", False))


def _dims(built: Any, kind: str, settings: Config, text: Config) -> int:
    """The number of columns that are rotated."""
    part, heads = settings.get("partial_rotary_factor"), text.get("num_attention_heads")
    size = text.get("head_dim") or (text["hidden_size"] // heads if heads else None)
    if part is None or size is None or kind == "proportional":
        return 2 * built._freqs.size if "_freqs" in built else int(built.dims)
    return int(size * part)


def _current_params(built: Any) -> tuple[np.ndarray, float]:
    """The arguments with which `Rotary` would do the same."""
    factor = float(getattr(built, "mscale", None) or getattr(built, "_scale", None) or 1.0)
    if "_freqs" in built:
        return np.array(built._freqs), factor
    return _plain(built.base, built.dims) / built.scale, factor


def _plain(theta: float, dims: int) -> np.ndarray:
    return np.asarray(theta ** (np.arange(0, dims, 2) / dims))


def _expected_params(
    kind: str, settings: Config, dims: int, text: Config
) -> tuple[np.ndarray, float]:
    theta, scale = settings.get("rope_theta", 10000.0), settings.get("factor") or 1.0
    max_positions = text.get("max_position_embeddings") or 0
    trained = settings.get("original_max_position_embeddings") or max_positions
    lengths, factor = _plain(theta, dims), settings.get("attention_factor")
    if kind == "linear":
        return lengths * scale, 1.0
    if kind == "proportional":
        turned = int(settings.get("partial_rotary_factor", 1.0) * dims // 2)
        return np.where(np.arange(dims // 2) < turned, lengths * scale, np.inf), 1.0
    if kind == "llama3":
        low, high = settings["low_freq_factor"], settings["high_freq_factor"]
        # 0 for frequencies that are fully stretched, 1 for those that stay.
        part = np.clip((trained / (2 * np.pi * lengths) - low) / (high - low), 0, 1)
        return lengths / ((1 - part) / scale + part), 1.0
    if kind == "yarn":
        return _yarn(settings, dims, trained), _yarn_factor(settings) if factor is None else factor
    if kind == "longrope":
        scale = settings.get("factor") or max_positions / trained
        if factor is None:
            factor = math.sqrt(1 + math.log(scale) / math.log(trained)) if scale > 1 else 1.0
        # Use one factor for all positions: results must not depend on how long a request gets.
        return lengths * np.array(
            settings["long_factor" if max_positions > trained else "short_factor"]
        ), factor
    return lengths, 1.0


def _yarn(settings: Config, dims: int, trained: int) -> np.ndarray:
    theta, lengths = settings["rope_theta"], _plain(settings["rope_theta"], dims)

    def correction_dim(turns: float) -> float:
        """The index of the pair that makes this many turns within the trained length."""
        return dims * math.log(trained / (turns * 2 * math.pi)) / (2 * math.log(theta))

    low, high = (
        correction_dim(settings.get("beta_fast") or 32),
        correction_dim(settings.get("beta_slow") or 1),
    )
    if settings.get("truncate", True):
        low, high = math.floor(low), math.ceil(high)
    low, high = max(low, 0), min(high, dims - 1)
    stretched = np.clip((np.arange(dims // 2) - low) / ((high - low) or 0.001), 0, 1)
    return np.asarray(lengths / (stretched / settings["factor"] + 1 - stretched))


def _yarn_factor(settings: Config) -> float:
    scale = settings["factor"]

    def grown(part: float) -> float:
        return 0.1 * part * math.log(scale) + 1.0 if scale > 1 else 1.0

    part, whole = settings.get("mscale"), settings.get("mscale_all_dim")
    return grown(part) / grown(whole) if part and whole else grown(1)
