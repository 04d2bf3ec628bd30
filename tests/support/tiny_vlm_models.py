"""Makes tiny models with random weights of the chat families that only mlx-vlm has.

mlx-vlm's own classes make the weights, which are laid out as in its conversions, but without the
encoders of images and sound. Windows and indexers' budgets are longer than the prompts that a stage
validates itself with, as in real models, and shorter than the prompts of the checks.
"""

import dataclasses
import json
from collections.abc import Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

from tests.support.tiny_configs import (
    BASE,
    CONFIGS,
    FULL,
    LINEAR,
    LINEAR_ATTENTION,
    MLA,
    SLIDING,
    THREE_KINDS,
    VOCABULARY,
    Config,
)
from tests.support.tiny_models import save_tokenizer

SIZES: Config = {
    **MLA,
    **BASE,
    **LINEAR_ATTENTION,
    "bos_token_id": 1,
    "pad_token_id": 0,
    "max_position_embeddings": 4096,
    "sliding_window": 24,
    "sliding_window_size": 24,
    "num_experts_per_token": 2,
    "hc_sinkhorn_iters": 2,
    "hc_lowrank": 8,
    # With few indexer heads, many positions would score 0, and any of them could be chosen.
    "index_n_heads": 32,
    "index_head_dim": 32,
    "index_topk": 16,
    "indexer_n_heads": 32,
    "indexer_head_dim": 32,
    "indexer_budget": 16,
    "indexer_kv_heads": 1,
    "indexer_compress_ratio": 4,
}
"""A language model gets those of these settings that its configuration class has."""
ENCODER_SIZES: Config = {
    "depth": 1,
    "num_hidden_layers": 1,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_heads": 2,
    "num_attention_heads": 2,
    "head_dim": 16,
    "out_hidden_size": 64,
    "image_size": 28,
    "patch_size": 14,
}
"""The same for a vision encoder."""
MAX_PARAMETERS = 20_000_000


def _seeing(text: Config, vision: Config | None = None, **outer: Any) -> Config:
    return {"text_config": text, "vision_config": vision or {}, **outer}


_MROPE: Config = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 1, 1]}
_HALF_ROTARY: Config = {"rope_parameters": _MROPE | {"partial_rotary_factor": 0.5}}
_QWEN4: Config = {"layer_types": [LINEAR, LINEAR, FULL] * 2, **_HALF_ROTARY}
_QWEN4_MOE: Config = {
    **_QWEN4,
    "ple_layer_ids": [4],
    "ple_embed_dim": 32,
    "heads_per_ngram": 2,
    "split_ngram_parts": 2,
    "ngram_vocab_size_base": 500,
}
_QWEN3_5: Config = {"model_type": "qwen3_5_text", "full_attention_interval": 3, **_HALF_ROTARY}
_GLM4V: Config = {"partial_rotary_factor": 0.5, **_HALF_ROTARY, "rope_scaling": _MROPE}
_LFM3: Config = {"layer_types": ["conv", SLIDING, FULL] * 2}
_LLAMA: Config = {"model_type": "llama"}
_QWEN2: Config = {"model_type": "qwen2"}
_QWEN3: Config = {"model_type": "qwen3"}
_CLIP: Config = {"model_type": "clip_vision_model"}
_SIGLIP: Config = {"model_type": "siglip_vision_model"}
_PIXTRAL: Config = {"model_type": "pixtral"}
_FULL_HEADS: Config = {"num_key_value_heads": 4}
_LFM3_VISION: Config = {"layer_types": ["conv"], "num_key_value_heads": 2}
_TEXT_SIZES: Config = BASE | {"max_position_embeddings": 4096}
"""For models that take their text settings from the top level, but do not list them there."""

CHANGES: dict[str, Config] = {
    "aya_vision": _seeing({"model_type": "cohere2", "sliding_window_pattern": 3}, _SIGLIP),
    "cohere2_moe": {
        "layer_types": [FULL, SLIDING, SLIDING] * 2,
        "prefix_dense_intermediate_size": 64,
        "expert_selection_fn": "sigmoid",
    },
    "cohere_compass": _seeing(
        {
            "layer_types": THREE_KINDS,
            "logit_scale": 0.25,
            "rms_norm_eps": None,
            "rope_parameters": {SLIDING: _MROPE | {"mrope_section": [3, 3, 2]}, FULL: None},
        }
    ),
    "deepseek_v4": {
        "num_key_value_heads": 1,
        "head_dim": 32,
        "partial_rotary_factor": 0.5,
        "o_groups": 2,
        "o_lora_rank": 16,
        "index_topk": 4,
        "index_block": 0,
        "intermediate_size": 32,
        "compress_ratios": [0, 4, 128] * 2,
        "num_hash_layers": 2,
        "scoring_func": "sqrtsoftplus",
    },
    "deepseek_vl_v2": _seeing(
        {"model_type": "deepseek_v2", "topk_method": "greedy", "scoring_func": "softmax"}
        | _FULL_HEADS,
        {"model_type": "vision", "layers": 1, "width": 32},
        projector_config={},
    ),
    "ergo": {
        "first_dense_intermediate_size": 64,
        "shared_intermediate_size": 32,
        "local_attention_window": 24,
        "global_attention_every_n_layers": 3,
    },
    "ernie4_5_moe_vl": {
        **_TEXT_SIZES,
        "moe_num_experts": [4, 4],
        "moe_intermediate_size": [32, 32],
        "moe_layer_start_index": [1, 1],
        "moe_layer_end_index": [5, 5],
        "rope_scaling": {"type": "default", "mrope_section": [3, 3, 2]},
        "vision_config": {},
    },
    "ernie5_5_moe": {
        "num_key_value_heads": 1,
        "head_dim": 32,
        "o_groups": 2,
        "o_lora_rank": 16,
        "moe_latent_size": 32,
        "vha_rank": 4,
        "compress_ratios": [8, 8, -2] * 2,
        "num_nextn_predict_layers": 0,
        "hybrid_mla_num_attention_heads": 4,
        **{f"hybrid_mla_{name}": MLA[name] for name in MLA if "lora" in name or "_dim" in name},
    },
    "fastvlm": {**_TEXT_SIZES, "mm_hidden_size": 32, "vision_config": {}},
    "flint": {"layer_types": THREE_KINDS, "no_rope_layer_indices": [2, 5]},
    "glm4v": _seeing(_GLM4V | {"attention_bias": True}, {"model_type": "glm4v"}),
    "glm4v_moe": _seeing(_GLM4V | {"use_qk_norm": False}, {"model_type": "glm4v_moe"}),
    "glm5_next": _seeing(
        {
            **_FULL_HEADS,
            "head_dim": 0,
            "qk_rope_head_dim": 0,
            "linear_head_dim": 16,
            "linear_num_heads": 4,
            "index_kpool": 4,
            "layer_types": [LINEAR, FULL, LINEAR, LINEAR, FULL, FULL],
            "indexer_types": ["full"] * 5 + ["shared"],
        },
        {"projection_intermediate_size": 32},
    ),
    "granite4_vision": _seeing(
        {"shared_intermediate_size": 96}, _SIGLIP | {"hidden_size": 64}, downsample_rate="1/2"
    ),
    "granite_vision": _seeing({"model_type": "granite"}, _SIGLIP),
    "hy_v4": {"num_key_value_heads": 1, "indexer_types": ["full", "shared"] * 3},
    "idefics2": _seeing(
        {"model_type": "mistral"},
        {"model_type": "idefics2"},
        perceiver_config={"model_type": "idefics2"},
    ),
    "inkling": {},
    "inkling2": {},
    "internvl": _seeing(_QWEN3, {"model_type": "internvl_vision"}),
    "internvl_chat": _seeing(_QWEN2, {"model_type": "intern_vit_6b"}),
    "jina_vlm": _seeing({}),
    "k2_horizon": {},
    "klear": CONFIGS["Klear"],
    "kolibri1": {"layer_types": THREE_KINDS},
    "lfm2_vl": _seeing(CONFIGS["lfm2"], {"model_type": "siglip2_vision_model"}),
    "lfm3": _LFM3,
    "lfm3_vl": _seeing(_LFM3, _LFM3_VISION),
    "lille_130m": CONFIGS["lille-130m"],
    "limite": {
        "hidden_size": 128,
        "head_dim": 32,
        "attn_gate_channels": 16,
        "ve_dim": 32,
        "ve_layers": [1, 4],
        "global_layers": [2, 5],
        "rope_n_pairs": 8,
        "mudd_layers": [4],
        "mudd_tap_idx": {"4": [0, 2, 4]},
        "xsa_layers": [1],
    },
    "llava_bunny": {**_TEXT_SIZES, "auto_map": {}, "mm_hidden_size": 32, "vision_config": _SIGLIP},
    "llava_next": _seeing(_LLAMA, _CLIP),
    "llava_onevision": _seeing(_QWEN2, _SIGLIP),
    "llmjpvl": _seeing(_LLAMA),
    "longcat_flash_sparse": {
        **_FULL_HEADS,
        "num_layers": 6,
        "ffn_hidden_size": 96,
        "expert_ffn_hidden_size": 32,
        "moe_topk": 2,
        "zero_expert_num": 2,
        "cli_factor": 2,
    },
    "mage_vl": _seeing(_QWEN3, {"hidden_size": 64}),
    "mimo_v2": _seeing(
        {
            "hybrid_layer_pattern": [0, 1, 1] * 2,
            "moe_layer_freq": [0] + [1] * 5,
            "swa_head_dim": 16,
            "swa_v_head_dim": 16,
            "swa_num_attention_heads": 4,
            "swa_num_key_value_heads": 2,
            "partial_rotary_factor": 0.5,
            "n_shared_experts": None,
        }
    ),
    "minicpm5_moe": {"use_gated_attention": True},
    "minicpmo": _seeing(_QWEN3, init_audio=False, init_tts=False),
    "minicpmv4_6": _seeing(_QWEN3_5),
    "minicpmv4_7": _seeing(_QWEN3_5),
    "minimax_m3": CONFIGS["minimax_m3_vl"].get("text_config", CONFIGS["minimax_m3_vl"]),
    "mistral5": _seeing(
        {
            "hybrid_layer_pattern": "M-ME*EMEME*E",
            "num_hidden_layers": 6,
            "num_key_value_heads": 1,
            "num_residuals": 2,
            "max_forget": 0.1,
            "gdp": {"n_qk_heads": 2, "n_v_heads": 2, "qk_head_dim": 32, "v_head_dim": 32}
            | {"num_householder": 2, "conv_kernel_size": 4, "decay": {"lower_bound": -5.0}},
            "dsa": {"n_heads": 32, "head_dim": 32, "norm_eps": 1e-6, "topk": 16},
            "moe": {"expert_latent_dim": 32, "expert_hidden_dim": 32, "num_experts": 4}
            | {"num_experts_per_tok": 2, "routed_scale": 1.0, "router_bias_space": "logit"},
        },
        _PIXTRAL,
    ),
    "mistral_large3": _seeing(_FULL_HEADS, _PIXTRAL),
    "mistral_large4": _seeing(_FULL_HEADS, _PIXTRAL),
    "molmo": _seeing(
        {"d_model": 64, "n_heads": 4, "n_kv_heads": 2, "n_layers": 6, "mlp_hidden_size": 96}
        | {"embedding_size": VOCABULARY}
    ),
    "molmo2": _seeing({}),
    "multi_modality": {},
    "muse_spark_open": CONFIGS["muse_spark"],
    "nemotron_h_nano_omni": _seeing(CONFIGS["nemotron_h"]),
    "nemotron_h_puzzle": CONFIGS["nemotron_h"],
    "nemotron_nas": CONFIGS["nemotron-nas"],
    "omoikane": {"dense_layer_indices": [0], "mla_layer_indices": [2, 5]},
    "oxr": _seeing(_QWEN3),
    "phi4_siglip": {**_TEXT_SIZES, "vision_config": {}},
    "plamo2vl": _seeing(CONFIGS["plamo2"]),
    "qwen4": _seeing(_QWEN4),
    "qwen4_exp": _seeing(_QWEN4_MOE),
    "qwen4_moe": _seeing(_QWEN4_MOE),
    "qwen4_moe_text": _QWEN4_MOE,
    "qwen4_text": _QWEN4,
    "raon1_mini": {"rda_config": {"rda_layers": [1, 2, 4, 5], "mla_layers": [3, 6]}},
    "ricursive": {"layer_types": THREE_KINDS, "use_valres": True},
    "sensenova_loop": _seeing(
        _QWEN3_5, loop_settings={"start": 1, "end": 4, "eval_count": 2, "counts": [2]}
    ),
    "step3p7": _seeing(CONFIGS["step3p5"]),
    "xing4_0": _FULL_HEADS,
    "youtu_vl": {**MLA, **_TEXT_SIZES, **_FULL_HEADS, "vision_config": {}},
    "z1t": {},
    "zaya1_vl": {
        **_TEXT_SIZES,
        "ffn_hidden_size": 64,
        "zaya_mlp_expansion": 16,
        "num_experts": 4,
        "vision_config": {},
    },
}
"""By `model_type`, what differs from `SIZES` and `ENCODER_SIZES`."""


def _import_package(name: str) -> Any:
    from pxd.backends.mlx import patches

    patches.postpone_vlm()
    from mlx_vlm.utils import MODEL_REMAPPING

    return patches.import_vlm_model(MODEL_REMAPPING.get(name, name))


def _select(config_class: Any, sizes: Config) -> Config:
    names = {field.name for field in dataclasses.fields(config_class)}
    return {name: value for name, value in sizes.items() if name in names}


def make_config(name: str) -> Config:
    """Return the config.json of a family's tiny model. Raises `ModuleNotFoundError`."""
    package = _import_package(name)
    config = deepcopy(CHANGES[name]) | {"model_type": name}
    if "text_config" in config:
        text = _select(package.TextConfig, SIZES | {"model_type": name})
        if isinstance(getattr(package.TextConfig, "model_type", None), str):
            text["model_type"] = package.TextConfig.model_type
        config["text_config"] = text | config["text_config"]
    else:
        config = _select(package.ModelConfig, SIZES) | config
    if "vision_config" in config and hasattr(package, "VisionConfig"):
        config["vision_config"] = (
            _select(package.VisionConfig, ENCODER_SIZES) | config["vision_config"]
        )
    return config


def build_reference(config: Config) -> Any:
    """Build mlx-vlm's whole model, with none of pxd's code."""
    package = _import_package(config["model_type"])
    from mlx_vlm.utils import update_module_configs

    config = deepcopy(config)
    args = package.ModelConfig.from_dict(config)
    parts = ("text", "vision", "perceiver", "projector", "audio")
    return package.Model(update_module_configs(args, package, config, parts))


def make_vlm_model(name: str, directory: Path, **changes: Any) -> Any:
    """Save a model in `directory`, and return mlx-vlm's. `changes` are to its text settings."""
    import mlx.core as mx
    from mlx.utils import tree_flatten, tree_map

    config = make_config(name) | {"dtype": "float32"}
    text_config = config.get("text_config", config)
    text_config |= changes
    mx.random.seed(0)
    model = build_reference(config)
    # Write the defaults too, as a real file does: transformers has others than mlx-vlm.
    args = model.config.text_config if "text_config" in config else model.config
    for key, value in dataclasses.asdict(args).items():
        if value is not None and not key.endswith("_config"):
            text_config.setdefault(key, value)

    def disturb(array: mx.array) -> mx.array:
        """The output must depend on every layer, and on every norm's weights."""
        if not mx.issubdtype(array.dtype, mx.floating):
            return array
        return array.astype(mx.float32) + 0.1 * mx.random.normal(array.shape)

    language_model = model["language_model"]
    num_parameters = sum(array.size for _, array in tree_flatten(language_model.parameters()))
    assert num_parameters < MAX_PARAMETERS, f"{name} has kept a size of its real model"
    language_model.update(tree_map(disturb, language_model.parameters()))
    weights = dict(tree_flatten(language_model.parameters(), prefix=".language_model"))
    directory.mkdir(parents=True, exist_ok=True)
    mx.save_safetensors(str(directory / "model.safetensors"), weights, metadata={"format": "mlx"})
    (directory / "config.json").write_text(json.dumps(config))
    save_tokenizer(directory)
    return model.eval()


def compute_reference_logits(model: Any, tokens: Sequence[int]) -> Any:
    """Return the logits ``(n, vocab)`` of a prompt, computed as in mlx-vlm's `generate_step`."""
    import mlx.core as mx
    from mlx_vlm.models.cache import make_prompt_cache

    prompt = mx.array([tokens])
    embedded = model.get_input_embeddings(prompt, None, mask=None).to_dict()
    options = {name: value for name, value in embedded.items() if value is not None}
    caches = make_prompt_cache(model.language_model)
    return model.language_model(prompt, cache=caches, **options).logits[0]
