"""Converts a model's config.json into the form that mlx-lm expects.

transformers knows the names that each release gave a setting, and the defaults for missing ones;
mlx-lm knows only some names, and has its own defaults.

So `read_config` lets transformers read the file, merges the result back, and then copies settings
to the names that mlx-lm reads.
"""

import json
from pathlib import Path
from typing import Any

from mlx_lm.utils import load_config
from transformers import CONFIG_MAPPING

from pxd.backends.mlx.repack import get_repack_format, is_mxfp8
from pxd.executors.protocol import ExecutorError
from pxd.models.config import Config
from pxd.models.rope_scaling import Yarn
from pxd.worker.loading.config_errors import CONFIG_PARSE_ERRORS

_QUANT_CONFIG_FILE = "hf_quant_config.json"
_SETTINGS_WITHOUT_DEFAULT = frozenset(
    {
        "num_hidden_layers",
        "hidden_size",
        "vocab_size",
        "intermediate_size",
        "num_attention_heads",
    }
)
"""A file without a model's sizes is damaged, so these never get default values."""

_VERBATIM_SETTINGS = frozenset(
    {"architectures", "eos_token_id", "quantization", "quantization_config"}
)
"""Settings that keep the file's value, whatever transformers makes of them."""


def read_config(path: Path, *, tied: bool = True, yarn: Yarn | None = None) -> Config:
    """Read the config of the model in `path`, for mlx-lm's classes. Raises `ExecutorError`.

    Args:
        tied: False if the files have a separate `lm_head`, whatever the config says.
        yarn: The rope scaling for a longer context than the model's own, if one was asked for.
    """
    config = load_config(path)
    # mlx-lm has taken generation_config.json's, but some models' n-grams end at config.json's.
    config.pop("eos_token_id", None)
    saved = json.loads((path / "config.json").read_bytes())
    if "eos_token_id" in saved:
        config["eos_token_id"] = saved["eos_token_id"]
    if config.get("model_file") is not None:
        raise ExecutorError(f"{path} needs its own code, which pxd never runs")
    quantization = config.get("quantization_config") or get_text_config(config).get(
        "quantization_config"
    )
    if quantization is None and (path / _QUANT_CONFIG_FILE).is_file():
        quantization = json.loads((path / _QUANT_CONFIG_FILE).read_text(encoding="utf-8"))
    _fix_model_quirks(config)
    resolved = _resolve_with_transformers(config)
    config = _merge_resolved(config, resolved) if resolved else config
    if yarn is not None:
        if "rope_parameters" not in get_text_config(config):
            raise ExecutorError(f"mlx cannot scale the rope of {config.get('model_type')} models")
        get_text_config(config).update(yarn.settings(get_text_config(config)["rope_parameters"]))
    config = _add_mlx_lm_names(config)
    text_config = get_text_config(config)
    if config.get("model_type") in ("gemma3", "gemma4") and "vocab_size" in text_config:
        config["vocab_size"] = text_config["vocab_size"]  # In mlx-lm, the outer one wins.
    if not tied:
        text_config["tie_word_embeddings"] = False
    elif resolved and "tie_word_embeddings" in config:
        # For a multimodal model, the outer setting counts.
        text_config["tie_word_embeddings"] = config["tie_word_embeddings"]
    if quantization is not None:
        config["quantization_config"] = quantization
        _check_quantization(config)
    return config


def _fix_model_quirks(config: Config) -> None:
    """Correct, in place, the configs that transformers would otherwise misread."""
    if config.get("model_type") == "muse_glimmer" and "text_config" not in config:
        # MLX conversions have these settings at the top, where transformers would not look.
        text_settings = {
            name: value for name, value in config.items() if name not in _VERBATIM_SETTINGS
        }
        config["text_config"] = text_settings | {"model_type": "muse_glimmer_text"}


def _check_quantization(config: Config) -> None:
    """Raise `ExecutorError` for quantized weights that neither mlx-lm nor pxd can read."""
    quantization = config["quantization_config"]
    # Accept MLX's own format, and those that pxd repacks.
    if isinstance(config.get("quantization"), dict) or get_repack_format(config) is not None:
        return
    method = quantization.get("quant_method") if isinstance(quantization, dict) else quantization
    if method not in _MLX_LM_QUANT_METHODS and not is_mxfp8(quantization):
        raise ExecutorError(
            f"it is quantized with {method}, which the mlx engine cannot read; "
            "pull a GGUF or MLX version instead"
        )


_MLX_LM_QUANT_METHODS = frozenset({"bitnet", "mxfp4", "mxfp8"})


_WINDOW_SETTINGS = frozenset({"sliding_window", "layer_types"})
"""Settings that transformers leaves unread if it does not know them, while mlx-lm may read them."""


def get_text_config(config: Config) -> Config:
    """Return the part of a configuration that describes the language model."""
    text_config = config.get("text_config")
    return text_config if isinstance(text_config, dict) else config


def _resolve_with_transformers(config: Config) -> Config | None:
    """Fill in what the file leaves out; None for a model that transformers does not know."""
    model_type = config.get("model_type")
    if model_type not in CONFIG_MAPPING:
        return None
    # As in `AutoConfig`, a Mistral whose layers differ is a Ministral.
    is_ministral = model_type == "mistral" and "layer_types" in config
    try:
        hf_config = CONFIG_MAPPING["ministral" if is_ministral else model_type].from_dict(config)
        resolved = _to_dict_with_aliases(hf_config)
        return resolved | {"model_type": model_type} if is_ministral else resolved
    except CONFIG_PARSE_ERRORS as error:
        lines = str(error).strip().splitlines()
        reason = lines[-1].strip() if lines else type(error).__name__
        raise ExecutorError(
            f"config.json describes no {model_type} model: {reason[:300]}"
        ) from error


def _to_dict_with_aliases(hf_config: Any) -> Config:
    """Return all settings, under every name that transformers has for them."""
    resolved: Config = hf_config.to_dict()
    # Drop the window settings that a default configuration of this type does not have.
    for name in _WINDOW_SETTINGS - type(hf_config)().to_dict().keys():
        resolved.pop(name, None)
    for alias, name in type(hf_config).attribute_map.items():
        resolved.setdefault(alias, resolved.get(name))
    text_config = getattr(hf_config, "text_config", None)
    if text_config is not None and text_config is not hf_config and hasattr(text_config, "to_dict"):
        resolved["text_config"] = _to_dict_with_aliases(text_config)
    return resolved


def _merge_resolved(config: Config, resolved: Config) -> Config:
    """Return the file's settings as transformers reads them, plus the defaults that it fills in."""
    # Drop the window settings that transformers ignores, so that mlx-lm ignores them too.
    merged = {
        key: value
        for key, value in config.items()
        if key in resolved or key not in _WINDOW_SETTINGS
    }
    for name, value in resolved.items():
        if name == "text_config" and isinstance(config.get(name), dict):
            merged[name] = _merge_resolved(config[name], value)
        elif name in config and name not in _VERBATIM_SETTINGS:
            merged[name] = value  # transformers' reading wins over the file's.
        elif name not in _SETTINGS_WITHOUT_DEFAULT:
            merged.setdefault(name, value)  # It only fills a gap.
    return merged


def _add_mlx_lm_names(config: Config) -> Config:
    """Return a copy of `config` that has its settings under the names that mlx-lm reads."""
    config = dict(config)
    layer_types = config.get("layer_types") or ()
    # mlx-lm wants the period with which full attention recurs, not a list of layers.
    if {"linear_attention", "full_attention"} == set(layer_types):
        config["full_attention_interval"] = layer_types.index("full_attention") + 1
    if {"sliding_attention", "full_attention"} == set(layer_types):
        # If the list begins with full attention, a period of 1 would hide that the code cannot
        # follow it. With any other, `add_missing_sliding_windows` sees its windows, and refuses.
        first_full = layer_types.index("full_attention")
        config["sliding_window_pattern"] = first_full + 1 if first_full else len(layer_types)
    if {"full_attention"} == set(layer_types):
        config["sliding_window_pattern"] = 1
    if config.get("model_type") == "exaone4" and layer_types:
        letters = {"sliding_attention": "L", "full_attention": "G"}  # local, global
        config["sliding_window_pattern"] = "".join(letters[kind] for kind in layer_types)
    if config.get("model_type") == "gemma4_text" and "per_layer_config" in config:
        # It lists what differs in layers of full attention, so the first entry stands for all.
        # A model for which that is wrong is refused later, for the shapes of its weights.
        overrides = list((config["per_layer_config"] or {}).values())
        full_attention = (config | overrides[0]) if overrides else config
        config["global_head_dim"] = full_attention["head_dim"]
        config["num_global_key_value_heads"] = full_attention["num_key_value_heads"]
    if config.get("model_type") == "granitemoehybrid":
        config["layer_types"] = [_GRANITE_TYPES.get(kind, kind) for kind in layer_types]
        config["position_embedding_type"] = config.get("position_embedding_type") or "nope"
    if isinstance(config.get("text_config"), dict):
        config["text_config"] = _add_mlx_lm_names(config["text_config"])
    _add_rope_aliases(config)
    return config


def _add_rope_aliases(config: Config) -> None:
    """Copy `rope_parameters` to all the places where mlx-lm's models look for them."""
    rotary = config.get("rope_parameters")
    if not isinstance(rotary, dict) or not rotary:
        return
    if not any(isinstance(value, dict) for value in rotary.values()):
        # Some models look under the layer type even if all layers are alike.
        config["rope_parameters"] = rotary | dict.fromkeys(config.get("layer_types") or (), rotary)
    global_rope = get_rope_parameters(config, "full_attention") or rotary
    rope_type = global_rope.get("rope_type") or global_rope.get("type") or "default"
    config["rope_scaling"] = None if rope_type == "default" else {**global_rope, "type": rope_type}
    for names, setting in _ROPE_ALIASES.items():
        if global_rope.get(setting) is not None:
            config |= dict.fromkeys(names, global_rope[setting])
    local_rope = get_rope_parameters(config, "sliding_attention") or {}
    if "rope_theta" in local_rope:
        config["rope_local_base_freq"] = local_rope["rope_theta"]


_GRANITE_TYPES = {"linear_attention": "mamba", "full_attention": "attention"}

# {names that mlx-lm's models read: the setting in `rope_parameters`}
_ROPE_ALIASES = {
    ("rope_theta", "rotary_emb_base"): "rope_theta",
    ("partial_rotary_factor", "rotary_pct"): "partial_rotary_factor",
}


def get_rope_parameters(config: Config, layer_type: str) -> Config | None:
    """Return the rotary settings for layers of this type; None if they have none."""
    rotary = config.get("rope_parameters")
    if not isinstance(rotary, dict):
        return None
    if any(isinstance(value, dict) for value in rotary.values()):
        settings = rotary.get(layer_type)
        return settings if isinstance(settings, dict) else None
    return rotary
