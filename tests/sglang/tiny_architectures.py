"""The tiny models with which `architecture_table.py` tries SGLang's architectures.

A model that differs from transformers only beyond some position still passes validation at load.
So every window and scaling threshold here is `THRESHOLD`: as in real models, that is longer than
validation's prompts. Settings also avoid their defaults, which would hide that SGLang ignores them.
"""

from tests.backends.families import FAMILIES, FURTHER, Family
from tests.support.tiny_configs import CONFIGS, FULL, SLIDING

THRESHOLD = 96
"""The tokens of every sliding window, and the position from which RoPE or attention is scaled."""
ROPE_THETA = 300_000.0

_WINDOW_NAMES = ("sliding_window", "sliding_window_size", "attention_chunk_size")
_SCALED = {"factor": 4.0, "original_max_position_embeddings": THRESHOLD}
_CONTEXT = {"max_position_embeddings": 4 * THRESHOLD}
_YARN = _SCALED | {"rope_type": "yarn"}
_WITH_YARN = _CONTEXT | {"rope_scaling": _YARN}
_DEEPSEEK_YARN = _CONTEXT | {
    "rope_scaling": _SCALED
    | {"type": "yarn", "beta_fast": 32, "beta_slow": 1, "mscale": 0.707, "mscale_all_dim": 0.707}
}
_LLAMA3 = _SCALED | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
_DEEPSEEK_V2 = _DEEPSEEK_YARN | {"scoring_func": "softmax", "n_shared_experts": 2}
_GROUPED = {"topk_method": "group_limited_greedy", "n_group": 2, "routed_scaling_factor": 16.0}
_MELLUM_ROPE = {
    FULL: _YARN | {"rope_theta": ROPE_THETA},
    SLIDING: {"rope_type": "default", "rope_theta": 50_000.0},
}
_MINIMAX = {"scoring_func": "sigmoid", "use_routing_bias": True, "qk_norm_type": "per_layer"}
_QWEN3_5_YARN = _YARN | {"rope_theta": ROPE_THETA, "partial_rotary_factor": 0.5}
_MINISTRAL_ROPE = _YARN | {"rope_theta": ROPE_THETA, "llama_4_scaling_beta": 0.1}

TINY_MODELS = {
    "arcee": [Family("llama", _WITH_YARN | {"model_type": "arcee", "hidden_act": "relu2"})],
    "deepseek_v2": [
        Family("deepseek_v2", _DEEPSEEK_V2 | _GROUPED),
        Family("deepseek_v2", _DEEPSEEK_V2 | {"q_lora_rank": None}),  # V2-Lite
    ],
    "deepseek_v3": [Family("deepseek_v3", _DEEPSEEK_YARN)],
    "gemma4_text": [
        Family("gemma4_text", FAMILIES[name].changes) for name in ("Gemma 4 31B", "Gemma 4 26B")
    ],
    "gpt_oss": [FAMILIES["gpt-oss"]],
    "kimi_linear": [FURTHER["Kimi Linear"]],
    "llama": [Family("llama", {"rope_scaling": _LLAMA3})],
    "mellum": [Family("mellum", _CONTEXT | {"rope_parameters": _MELLUM_ROPE})],
    "minimax_m2": [Family("minimax", FAMILIES["MiniMax M2"].changes | _MINIMAX)],
    "ministral3": [
        Family(
            "ministral3", _CONTEXT | {"sliding_window": None, "rope_parameters": _MINISTRAL_ROPE}
        )
    ],
    "mistral": [Family("llama", {"model_type": "mistral", "sliding_window": None})],
    "nemotron_h": [FAMILIES["Nemotron 3"]],
    "qwen3": [Family("qwen3", _WITH_YARN)],
    "qwen3_5_moe_text": [FAMILIES["Qwen3.5, 3.6 MoE"]],
    "qwen3_5_text": [
        Family("qwen3_5"),
        Family("qwen3_5", _CONTEXT | {"rope_parameters": _QWEN3_5_YARN}),
    ],
    "qwen3_next": [Family("qwen3_next"), Family("qwen3_next", _WITH_YARN)],
}
"""By `model_type`, the models of architectures for which `CONFIGS` is not enough."""


def get_tiny_models(model_type: str) -> list[Family]:
    """Return the models to try for a `model_type`; none if the tests have no configuration."""
    default = [Family(model_type)] if model_type in CONFIGS else []
    return [_with_thresholds(family) for family in TINY_MODELS.get(model_type, default)]


def has_window(family: Family) -> bool:
    return any(map((CONFIGS[family.architecture] | family.changes).get, _WINDOW_NAMES))


def _with_thresholds(family: Family) -> Family:
    config = CONFIGS[family.architecture] | family.changes
    changes = family.changes | {name: THRESHOLD for name in _WINDOW_NAMES if config.get(name)}
    if "rope_theta" in config:
        changes["rope_theta"] = ROPE_THETA
    return family._replace(changes=changes)
