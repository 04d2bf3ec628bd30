"""Reads and validates model config fields, whose names vary between model families."""

from collections.abc import Mapping
from typing import Any

MAX_LAYERS = 2000
MAX_SIZE = 1 << 24
MAX_VOCABULARY = 1 << 26
MAX_POSITIONS = 1 << 40

_TEXT_CONFIGS = ("text_config", "llm_config", "language_config", "language_model")
# The other names of each field. The key stands for all of them in errors.
_ALIASES: dict[str, tuple[str, ...]] = {
    "num_hidden_layers": ("n_layers", "n_layer", "num_layers", "num_transformer_layers"),
    "hidden_size": ("n_embd", "d_model", "model_dim", "dim"),
    "vocab_size": ("padded_vocab_size",),
    "num_attention_heads": ("n_head", "n_heads", "num_heads"),
    "num_key_value_heads": ("n_kv_heads", "num_kv_heads", "num_attention_groups"),
    "head_dim": ("kv_channels", "attention_head_dim"),
    "intermediate_size": ("block_ff_dim", "n_inner", "ffn_hidden_size", "ffn_dim", "d_ff"),
    "max_position_embeddings": (
        "n_positions", "max_seq_len", "seq_length", "max_sequence_length", "max_context_length",
        "model_max_length", "n_ctx",
    ),
    "sliding_window": ("attention_window_size", "attention_chunk_size"),
    "sliding_window_pattern": ("_sliding_window_pattern",),
    "layer_types": ("layers_block_type", "block_types", "_block_types"),
    "full_attention_interval": ("attn_layer_period",),
    "hidden_act": ("mlp_hidden_act", "activation_function"),
    "num_experts": ("n_routed_experts", "num_local_experts", "moe_num_experts"),
    "num_experts_per_tok": (
        "num_experts_per_token", "experts_per_token", "moe_k", "moe_topk", "top_k_experts",
    ),
    "moe_intermediate_size": ("moe_ffn_hidden_size", "expert_ffn_hidden_size"),
    "n_shared_experts": ("num_shared_experts", "moe_num_shared_experts", "num_shared_expert"),
    "shared_expert_intermediate_size": (
        "moe_shared_expert_intermediate_size", "shared_intermediate_size",
    ),
    "first_k_dense_replace": ("num_dense_layers", "moe_layer_start_index"),
    "decoder_sparse_step": (
        "interleave_moe_layer_step", "moe_layer_interval", "expert_layer_period",
    ),
}  # fmt: skip
# What the configurations of some families leave out, by `model_type` without `_text`.
_FAMILY_DEFAULTS: dict[str, dict[str, int]] = {
    "gemma2": {"sliding_window_pattern": 2},
    "gemma3": {
        "num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 256, "vocab_size": 262208,
        "sliding_window_pattern": 6, "max_position_embeddings": 131072,
    },
    "llama4": {"sliding_window_pattern": 4, "n_shared_experts": 1},
    "qwen3_next": {"full_attention_interval": 4},
}  # fmt: skip
_LIMITS = {
    "num_hidden_layers": MAX_LAYERS,
    "vocab_size": MAX_VOCABULARY,
    "max_position_embeddings": MAX_POSITIONS,
    "sliding_window": MAX_POSITIONS,
}


class ConfigFields:
    """Reads fields of a config.json by their standard names.

    A field is looked up in the nested text config, then in the outer config, then in the defaults
    of the model's family. A count may be a list with one value per layer: `for_layer` selects the
    layer. Invalid values raise a one-line ValueError that names the
    field.
    """

    def __init__(self, config: Mapping[str, Any], layer: int | None = None) -> None:
        self._config = config
        self._layer = layer
        text_config = _find_text_config(config)
        self._sources = (text_config, config, _find_family_defaults(text_config, config))

    def for_layer(self, layer: int) -> "ConfigFields":
        """Return a reader that takes this layer's entry from per-layer lists."""
        return ConfigFields(self._config, layer)

    def get(self, name: str) -> Any:
        """Return the first value that is not null, by any of the field's names."""
        return self._find(name)[1]

    def optional_int(self, name: str) -> int | None:
        """Return a count of zero or more; None where the configuration does not say."""
        key, value = self._find(name)
        if isinstance(value, list | tuple) and self._layer is not None:
            if self._layer >= len(value):
                raise ValueError(f"config.json lists {key} for {len(value)} layers only")
            value = value[self._layer]
        return None if value is None else _check_count(key, value, _LIMITS.get(name, MAX_SIZE))

    def positive_int(self, name: str, default: int | None = None) -> int:
        """Return a count of one or more."""
        value = self.optional_int(name)
        if value is None:
            value = default
        if value is None:
            raise ValueError(f"config.json does not specify {name}")
        if value < 1:
            raise _field_error(self._find(name)[0], value)
        return value

    def get_bool(self, name: str, default: bool = False) -> bool:
        value = self._get_typed(name, bool, "which is not true or false")
        return default if value is None else bool(value)

    def get_strings(self, name: str) -> tuple[str, ...]:
        """Return a list of strings; empty where there is none."""
        value = (
            self._get_typed(name, list | tuple, "which is not a list of names, one per layer") or ()
        )
        if not all(isinstance(item, str) for item in value):
            raise _field_error(name, value, "which is not a list of names, one per layer")
        return tuple(value)

    def get_mapping(self, name: str) -> Mapping[str, Any]:
        return self._get_typed(name, Mapping, "which is not an object") or {}

    def _get_typed(self, name: str, expected_type: Any, error_suffix: str) -> Any:
        """Return a field of type `expected_type`, or None if absent. `error_suffix` ends the error
        message."""
        key, value = self._find(name)
        is_too_long = isinstance(value, list | tuple) and len(value) > 2 * MAX_LAYERS
        if is_too_long or not isinstance(value, expected_type | None):
            raise _field_error(key, value, error_suffix)
        return value

    def _find(self, name: str) -> tuple[str, Any]:
        """Return the key under which a field was found, and its value; None as value if absent."""
        for source in self._sources:
            for alias in (name, *_ALIASES.get(name, ())):
                value = source.get(alias)
                if value is not None:
                    return alias, value
        return name, None

    @property
    def element_bytes(self) -> int:
        """Bytes of an element that is not quantized."""
        return 4 if dtype_of(self._config, *self._sources) == "float32" else 2


def _find_text_config(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the language model's section of a multimodal config; empty if there is none."""
    for key in _TEXT_CONFIGS:
        section = config.get(key)
        if isinstance(section, Mapping):
            return section
    return {}


def _find_family_defaults(*configs: Mapping[str, Any]) -> Mapping[str, Any]:
    for config in configs:
        family = _str_or_empty(config.get("model_type")).removesuffix("_text")
        if family in _FAMILY_DEFAULTS:
            return _FAMILY_DEFAULTS[family]
    return {}


def dtype_of(*configs: Mapping[str, Any]) -> str:
    """Return bfloat16, float16 or float32, from the first of `configs` that names a dtype.

    In transformers, the whole model's dtype overrides that of its language model.
    """
    for config in configs:
        dtype = config.get("dtype") or config.get("torch_dtype")
        if dtype:
            name = _str_or_empty(dtype).removeprefix("torch.")
            return name if name in ("float16", "float32") else "bfloat16"
    return "bfloat16"


def _check_count(name: str, value: Any, limit: int) -> int:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if not isinstance(value, int) or isinstance(value, bool):
        raise _field_error(name, value, "which is not a whole number")
    if not 0 <= value <= limit:
        raise _field_error(name, value)
    return value


def _field_error(name: str, value: Any, why: str = "which is invalid") -> ValueError:
    return ValueError(f"config.json says {name} = {_abbreviate(value)}, {why}")


def _str_or_empty(value: Any) -> str:
    """Return a name, cut short because it is looked at again for each layer."""
    return value[:100] if isinstance(value, str) else ""


def _abbreviate(value: Any) -> str:
    """Format a value for an error in at most 40 characters. A huge int cannot even be printed."""
    if isinstance(value, int) and value.bit_length() > 100:
        return "a number of more than 30 digits"
    if isinstance(value, Mapping):
        return f"an object of {len(value)}"
    if isinstance(value, list | tuple):
        return f"a list of {len(value)}"
    text = repr(value[:40] if isinstance(value, str) else value)
    return text[:40]
