"""Corrects a model's rotary embedding where mlx-lm does not follow the configuration.

Formulas and names are those of transformers' `modeling_rope_utils`.

Each RoPE module is compared with what the configuration asks for, and replaced if they differ.
As in `mx.fast.rope`, `freqs` is the reciprocal of transformers' `inv_freq`.
"""

import math
from typing import Any

import mlx.core as mx
import mlx.nn as nn
import numpy as np
from transformers import CONFIG_MAPPING

from pxd.backends.mlx.config import get_rope_parameters, get_text_config
from pxd.models.config import Config

_DEFAULT_LAYER_TYPE = "full_attention"
_KNOWN_ROPE_TYPES = frozenset({"default", "linear", "llama3", "yarn", "longrope", "proportional"})


class ScaledRoPE(nn.Module):
    """RoPE on the first `dims` columns of float ``(batch, heads, n, head_dim)``.

    Args:
        freqs: The positions per radian (1 / `inv_freq`) of each pair, float ``(dims / 2,)``.
        attention_factor: Multiplies the rotated columns.
    """

    def __init__(self, freqs: np.ndarray, attention_factor: float, *, traditional: bool) -> None:
        super().__init__()
        self.dims = 2 * len(freqs)
        self.traditional = traditional
        self.mscale = attention_factor
        self._freqs = mx.array(freqs, mx.float32)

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


def correct_rope_modules(model: nn.Module, config: Config) -> None:
    """Replace each RoPE module of the model's layers that does not follow `config`."""
    text_config = get_text_config(config)
    layer_types = text_config.get("layer_types") or ()
    is_interleaved = _read_interleaving(text_config)
    for index, layer in enumerate(model.layers):
        layer_type = layer_types[index] if index < len(layer_types) else _DEFAULT_LAYER_TYPE
        rope_params = get_rope_parameters(text_config, layer_type)
        if not isinstance(layer, nn.Module):
            continue
        for path, module in layer.named_modules():
            # mlx-lm's scaled variants are recognized by their `_freqs`.
            if not (isinstance(module, nn.RoPE) or "_freqs" in module):
                continue
            if is_interleaved is not None and "indexer" not in path:
                module.traditional = is_interleaved
            if rope_params is not None:
                _replace_if_different(layer, path, module, rope_params, text_config)


def _read_interleaving(text_config: Config) -> bool | None:
    """Return whether neighboring columns form a pair; None if transformers has no such setting."""
    model_type = text_config.get("model_type")
    if "rope_interleave" not in text_config or model_type not in CONFIG_MAPPING:
        return None
    is_known = hasattr(CONFIG_MAPPING[model_type], "rope_interleave")
    return bool(text_config["rope_interleave"]) if is_known else None


def has_scaled_rope(model: nn.Module, rope_params: Config, text_config: Config) -> bool:
    """Whether any module of `model` turns its columns as the scaling in `rope_params` asks.

    If pxd does not know the formula, or transformers the model, any scaling counts.
    """
    rope_type = rope_params.get("rope_type") or rope_params.get("type")
    # A few rotary embeddings are plain objects, which a module keeps apart from its children.
    parts = (part for module in model.modules() for part in (module, *vars(module).values()))
    for freqs in map(_read_freqs, parts):
        if freqs is None or len(freqs) < 2:
            continue
        if rope_type in _KNOWN_ROPE_TYPES and "rope_parameters" in text_config:
            dims = 2 * len(freqs)
            expected, _ = _compute_expected_params(rope_type, rope_params, dims, text_config)
            if np.allclose(freqs, expected, rtol=1e-3):
                return True
        elif not _is_unscaled(np.sort(freqs)):  # ERNIE keeps them in another order.
            return True
    return False


def _is_unscaled(freqs: np.ndarray) -> bool:
    """Whatever their base is, unscaled `freqs` are the powers of one number."""
    return bool(np.allclose(freqs, freqs[1] ** np.arange(len(freqs)), rtol=1e-3))


def _read_freqs(module: Any) -> Any:
    """Return the `freqs` of any library's rotary module, float ``(dims / 2,)``; else None."""
    if isinstance(freqs := getattr(module, "_freqs", None), mx.array):
        return np.array(freqs)
    if isinstance(module, nn.RoPE):
        return _read_current_params(module)[0]
    for name in ("inv_freq", "_inv_freq"):
        inverse = getattr(module, name, None)
        if isinstance(inverse, mx.array) and inverse.ndim == 1:
            return np.array(1 / inverse.astype(mx.float32))
    return None


def _replace_if_different(
    layer: nn.Module, path: str, rope: nn.Module, rope_params: Config, text_config: Config
) -> None:
    """Replace `rope`, the module at `path` in `layer`, if it differs from `rope_params`."""
    rope_type = rope_params.get("rope_type") or rope_params.get("type") or "default"
    if rope_type not in _KNOWN_ROPE_TYPES:
        return
    freqs, attention_factor = _compute_expected_params(
        rope_type,
        rope_params,
        _get_rotary_dim(rope, rope_type, rope_params, text_config),
        text_config,
    )
    current, current_factor = _read_current_params(rope)
    has_same_freqs = current.shape == freqs.shape and np.allclose(current, freqs, rtol=1e-4)
    if has_same_freqs and current_factor == attention_factor:
        return
    *parents, name = path.split(".")
    owner: Any = layer
    for parent in parents:
        owner = owner[int(parent)] if isinstance(owner, list) else owner[parent]
    owner[name] = ScaledRoPE(
        freqs, attention_factor, traditional=getattr(rope, "traditional", False)
    )


def _get_rotary_dim(rope: Any, rope_type: str, rope_params: Config, text_config: Config) -> int:
    """Return the number of columns that are rotated."""
    rotary_fraction = rope_params.get("partial_rotary_factor")
    num_heads = text_config.get("num_attention_heads")
    head_dim = text_config.get("head_dim") or None
    if head_dim is None and num_heads:
        head_dim = text_config["hidden_size"] // num_heads
    if rotary_fraction is None or head_dim is None or rope_type == "proportional":
        return 2 * rope._freqs.size if "_freqs" in rope else int(rope.dims)
    return int(head_dim * rotary_fraction)


def _read_current_params(rope: Any) -> tuple[np.ndarray, float]:
    """Return the `freqs` and the attention factor that a RoPE module uses."""
    attention_factor = float(getattr(rope, "mscale", None) or getattr(rope, "_scale", None) or 1.0)
    if "_freqs" in rope:
        return np.array(rope._freqs), attention_factor
    return _compute_base_freqs(rope.base, rope.dims) / rope.scale, attention_factor


def _compute_base_freqs(theta: float, dims: int) -> np.ndarray:
    return np.asarray(theta ** (np.arange(0, dims, 2) / dims))


def _compute_expected_params(
    rope_type: str, rope_params: Config, dims: int, text_config: Config
) -> tuple[np.ndarray, float]:
    """Return the `freqs` and `attention_factor` for `ScaledRoPE` that the config specifies."""
    theta = rope_params.get("rope_theta", 10000.0)
    scale = rope_params.get("factor") or 1.0
    max_positions = text_config.get("max_position_embeddings") or 0
    trained_length = rope_params.get("original_max_position_embeddings") or max_positions
    freqs = _compute_base_freqs(theta, dims)
    attention_factor = rope_params.get("attention_factor")
    if rope_type == "linear":
        return freqs * scale, 1.0
    if rope_type == "proportional":
        num_rotated = int(rope_params.get("partial_rotary_factor", 1.0) * dims // 2)
        # Infinity leaves a pair unrotated.
        return np.where(np.arange(dims // 2) < num_rotated, freqs * scale, np.inf), 1.0
    if rope_type == "llama3":
        low, high = rope_params["low_freq_factor"], rope_params["high_freq_factor"]
        # 0 for frequencies that are fully stretched, 1 for those that stay.
        smooth = np.clip((trained_length / (2 * np.pi * freqs) - low) / (high - low), 0, 1)
        return freqs / ((1 - smooth) / scale + smooth), 1.0
    if rope_type == "yarn":
        freqs = _compute_yarn_freqs(rope_params, dims, trained_length)
        if attention_factor is None:
            attention_factor = _compute_yarn_attention_factor(rope_params)
        return freqs, attention_factor
    if rope_type == "longrope":
        scale = rope_params.get("factor") or max_positions / trained_length
        if attention_factor is None:
            attention_factor = (
                math.sqrt(1 + math.log(scale) / math.log(trained_length)) if scale > 1 else 1.0
            )
        # Use one factor for all positions: results must not depend on how long a request gets.
        key = "long_factor" if max_positions > trained_length else "short_factor"
        return freqs * np.array(rope_params[key]), attention_factor
    return freqs, 1.0


def _compute_yarn_freqs(rope_params: Config, dims: int, trained_length: int) -> np.ndarray:
    theta = rope_params["rope_theta"]
    freqs = _compute_base_freqs(theta, dims)

    def correction_dim(turns: float) -> float:
        """Return the index of the pair that makes this many turns within the trained length."""
        return dims * math.log(trained_length / (turns * 2 * math.pi)) / (2 * math.log(theta))

    low = correction_dim(rope_params.get("beta_fast") or 32)
    high = correction_dim(rope_params.get("beta_slow") or 1)
    if rope_params.get("truncate", True):
        low, high = math.floor(low), math.ceil(high)
    low, high = max(low, 0), min(high, dims - 1)
    # A ramp from 0 for pairs that turn fast to 1 for slow ones. 0.001 avoids a division by zero.
    stretched = np.clip((np.arange(dims // 2) - low) / ((high - low) or 0.001), 0, 1)
    return np.asarray(freqs / (stretched / rope_params["factor"] + 1 - stretched))


def _compute_yarn_attention_factor(rope_params: Config) -> float:
    scale = rope_params["factor"]

    def get_mscale(mscale: float) -> float:
        return 0.1 * mscale * math.log(scale) + 1.0 if scale > 1 else 1.0

    mscale = rope_params.get("mscale")
    mscale_all_dim = rope_params.get("mscale_all_dim")
    if mscale and mscale_all_dim:
        return get_mscale(mscale) / get_mscale(mscale_all_dim)
    return get_mscale(1)
