"""Translates the settings and tensors of each architecture that pxd converts from GGUF.

Each function undoes what llama.cpp's `convert_hf_to_gguf.py` did, and returns config.json. Tensors
get the names and the layout of mlx-lm's copies, which all executors read. The names are listed
here because transformers' tables of them need PyTorch, and those of `gguf` lead only the other way.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from pxd.models.config import Config
from pxd.models.convert.gguf_contents import GgufMetadata, GgufTensor, Tensors
from pxd.models.errors import ModelError


def _feed_forward(suffix: str, module: str) -> dict[str, str]:
    return {f"ffn_{part}{suffix}": f"{module}.{part}_proj" for part in ("gate", "up", "down")}


_QKV = {f"attn_{part}": f"self_attn.{part}_proj" for part in "qkv"}
_OUTPUT = {"attn_output": "self_attn.o_proj"}
_QK_NORMS = {f"attn_{part}_norm": f"self_attn.{part}_norm" for part in "qk"}
_NORMS = {"attn_norm": "input_layernorm", "ffn_norm": "post_attention_layernorm"}
_POST_NORMS = {"attn_norm": "input_layernorm", "post_attention_norm": "post_attention_layernorm"}
_GEMMA_NORMS = _POST_NORMS | {
    "ffn_norm": "pre_feedforward_layernorm",
    "post_ffw_norm": "post_feedforward_layernorm",
}
_DENSE = _feed_forward("", "mlp")
_EXPERTS = {"ffn_gate_inp": "mlp.gate"} | _feed_forward("_exps", "mlp.switch_mlp")
_SIGMOID = 2
"""llama.cpp's number for this `expert_gating_func`."""


def translate(name: str, settings: GgufMetadata, tensors: Tensors) -> Config:
    """Return config.json, and fill `tensors.named`. Raises `ModelError` unless every setting and
    every tensor is understood."""
    blocks = settings["block_count"]
    if not 0 < _layers(settings) <= blocks <= len(tensors.left):
        raise ModelError("its number of layers does not fit its tensors")
    # No executor runs the layers that predict further tokens (MTP).
    tensors.drop([f"blk.{layer}." for layer in range(_layers(settings), blocks)])
    tied = "output.weight" not in tensors.left
    ends = {"token_embd": "model.embed_tokens", "output_norm": "model.norm"}
    tensors.rename(None, ends if tied else ends | {"output": "lm_head"})
    shared = {
        "vocab_size": settings["tokenizer.ggml.tokens"],
        "tie_word_embeddings": tied,
        "torch_dtype": "bfloat16",
        "eos_token_id": settings.get("tokenizer.ggml.eos_token_id"),
        "bos_token_id": settings.get("tokenizer.ggml.bos_token_id"),
    }
    settings.get("vocab_size")  # The list of tokens says it, too.
    config = ARCHITECTURES[name](settings, tensors) | shared
    settings.check_all_read()
    tensors.check_all_taken()
    if name not in _MULTIMODAL:
        return config
    tensors.named = {f"language_model.{key}": each for key, each in tensors.named.items()}
    outer = {"model_type": config["model_type"].removesuffix("_text"), "text_config": config}
    return outer | shared


def _layers(settings: GgufMetadata) -> int:
    return int(settings["block_count"] - settings.get("nextn_predict_layers", 0))


def _sizes(settings: GgufMetadata) -> Config:
    return {
        "max_position_embeddings": settings["context_length"],
        "hidden_size": settings["embedding_length"],
        "num_hidden_layers": _layers(settings),
        "num_attention_heads": settings["attention.head_count"],
        "rms_norm_eps": settings["attention.layer_norm_rms_epsilon"],
    }


def _usual(settings: GgufMetadata, tensors: Tensors, rotary: int | None = None) -> Config:
    """The settings of a model whose layers all have the same grouped-query attention. `rotary`
    dimensions of a head are rotated; all, if it is None."""
    config = _sizes(settings)
    heads = config["num_attention_heads"]
    head = settings.get("attention.key_length", config["hidden_size"] // heads)
    settings.expect("attention.value_length", head)
    settings.expect("rope.dimension_count", rotary or head)
    config |= {
        "intermediate_size": settings["feed_forward_length"],
        "num_key_value_heads": settings.get("attention.head_count_kv", heads),
        "head_dim": head,
        "hidden_act": "silu",
        "rope_theta": settings.get("rope.freq_base", 10000.0),
    }
    scaling = _scaling(settings)
    if (factors := tensors.left.pop("rope_freqs.weight", None)) is not None:
        if scaling:
            raise ModelError("its rotary embedding is scaled twice")
        scaling = _llama3_scaling(factors, config)
    return config | ({"rope_scaling": scaling} if scaling else {})


def _scaling(settings: GgufMetadata) -> Config:
    """The RoPE scaling; empty if there is none."""
    kind, factor = settings.get("rope.scaling.type", "none"), settings.get("rope.scaling.factor")
    length = settings.get("rope.scaling.original_context_length")
    settings.get("rope.scaling.finetuned")  # It changes nothing.
    if kind == "none":
        return {}
    if kind == "linear" and factor:
        return {"rope_type": kind, "factor": factor}
    if kind == "yarn" and factor and length:
        keys = ("beta_fast", "beta_slow")
        given = {key: settings.get(f"rope.scaling.yarn_{key}") for key in keys}
        scaling = {"rope_type": kind, "factor": factor, "original_max_position_embeddings": length}
        return scaling | {key: value for key, value in given.items() if value is not None}
    raise ModelError(f"its RoPE scaling is {kind!r}, which pxd cannot convert")


def _llama3_scaling(stored: GgufTensor, config: Config) -> Config:
    """The file has only the resulting factors; the settings are known if they give the same."""
    factors = np.array(stored.stored.data, np.float32)
    half = config["head_dim"] // 2
    wavelengths = 2 * np.pi * config["rope_theta"] ** (np.arange(half) / half)
    factor_max, original = float(factors.max()), 8192
    smooth = np.clip((original / wavelengths - 1) / 3, 0, 1)
    expected = 1 / ((1 - smooth) / factor_max + smooth)
    if factors.shape != (half,) or not np.allclose(factors, expected, 1e-3):
        raise ModelError("its rotary embedding has factors that are not Llama 3's")
    return {
        "rope_type": "llama3",
        "factor": factor_max,
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": original,
    }


def _experts(
    settings: GgufMetadata, tensors: Tensors, layer: int, names: dict[str, str] = _EXPERTS
) -> None:
    halves = dict.fromkeys(("ffn_gate_exps", "ffn_up_exps"), settings["expert_feed_forward_length"])
    tensors.unfuse(layer, "ffn_gate_up_exps", halves)
    tensors.rename(layer, names)


def _dense(
    model_type: str, modules: dict[str, str], settings: GgufMetadata, tensors: Tensors
) -> Config:
    """A model without experts, all of whose layers have `modules`."""
    for key in ("expert_count", "expert_used_count"):
        settings.expect(key, 0)
    for layer in range(_layers(settings)):
        tensors.rename(layer, modules)
    return _usual(settings, tensors) | {"model_type": model_type}


def _llama(settings: GgufMetadata, tensors: Tensors) -> Config:
    settings.expect("attention.sliding_window", 0)
    config = _dense("llama", _NORMS | _QKV | _OUTPUT | _DENSE, settings, tensors)
    heads = {"q": config["num_attention_heads"], "k": config["num_key_value_heads"]}
    for part, count in heads.items():
        # llama.cpp puts the two halves of each head's rows together in pairs.
        order = np.arange(count * config["head_dim"]).reshape(count, -1, 2).swapaxes(1, 2).ravel()
        for layer in range(_layers(settings)):
            name = f"model.layers.{layer}.self_attn.{part}_proj.weight"
            tensors.named[name] = tensors.named[name].with_rows(order)
    return config


def _qwen2(settings: GgufMetadata, tensors: Tensors) -> Config:
    settings.expect("attention.sliding_window", 0)
    for layer in range(_layers(settings)):
        tensors.rename(layer, _QKV, ".bias")
    return _dense("qwen2", _NORMS | _QKV | _OUTPUT | _DENSE, settings, tensors)


def _qwen3(settings: GgufMetadata, tensors: Tensors) -> Config:
    settings.expect("attention.sliding_window", 0)
    return _dense("qwen3", _NORMS | _QKV | _OUTPUT | _QK_NORMS | _DENSE, settings, tensors)


def _qwen3_moe(settings: GgufMetadata, tensors: Tensors) -> Config:
    settings.expect("attention.sliding_window", 0)
    for layer in range(_layers(settings)):
        tensors.rename(layer, _NORMS | _QKV | _OUTPUT | _QK_NORMS)
        _experts(settings, tensors, layer)
    return _usual(settings, tensors) | {
        "model_type": "qwen3_moe",
        "num_experts": settings["expert_count"],
        "num_experts_per_tok": settings["expert_used_count"],
        "moe_intermediate_size": settings["expert_feed_forward_length"],
        "norm_topk_prob": True,
        "decoder_sparse_step": 1,
        "mlp_only_layers": [],
    }


def _phi3(settings: GgufMetadata, tensors: Tensors) -> Config:
    fused = {
        "attn_qkv": "self_attn.qkv_proj",
        "ffn_up": "mlp.gate_up_proj",
        "ffn_down": "mlp.down_proj",
    }
    config = _dense("phi3", _NORMS | _OUTPUT | fused, settings, tensors)
    window = settings.get("attention.sliding_window") or None
    return config | {"sliding_window": window, "pad_token_id": None}


def _gemma3(settings: GgufMetadata, tensors: Tensors) -> Config:
    modules = _GEMMA_NORMS | _QKV | _OUTPUT | _QK_NORMS | _DENSE
    config = _dense("gemma3_text", modules, settings, tensors)
    for name, tensor in tensors.named.items():
        if "norm" in name:
            tensors.named[name] = tensor._replace(restore=lambda values: values - 1)
    if not (window := settings.get("attention.sliding_window")):
        raise ModelError("pxd cannot convert Gemma 3 without sliding-window attention")
    # llama.cpp knows the rest without a setting.
    largest = config["num_hidden_layers"] == 62
    scalar = config["hidden_size"] // config["num_attention_heads"] if largest else None
    return config | {
        "sliding_window": window,
        "sliding_window_pattern": 6,
        "rope_local_base_freq": settings.get("rope.freq_base_swa", 10000.0),
        "query_pre_attn_scalar": scalar or config["head_dim"],
        "hidden_act": "gelu_pytorch_tanh",
        "hidden_activation": "gelu_pytorch_tanh",
    }


def _qwen3_5(settings: GgufMetadata, tensors: Tensors) -> Config:
    """Its norms keep the 1 that llama.cpp adds, since mlx-lm adds it, too."""
    from transformers.integrations.gguf.gguf_config_mapping import get_gguf_config

    metadata: Any = settings
    config: Config = get_gguf_config(metadata, ())
    del config["architectures"]
    settings.expect("attention.value_length", config["head_dim"])
    config["rope_parameters"] |= _scaling(settings) or {"rope_type": "default"}
    layers, interval = _layers(settings), config["full_attention_interval"]
    recurrent = [(layer + 1) % interval != 0 for layer in range(layers)]
    key = "attention.recurrent_layers"
    if settings.has(key) and settings.each(key, layers) != recurrent:
        raise ModelError("its recurrent layers do not follow its full_attention_interval")
    for layer in range(layers):
        tensors.rename(layer, _POST_NORMS)
        if recurrent[layer]:
            _delta_rule(config, tensors, layer)
        else:
            tensors.rename(layer, _QKV | _OUTPUT | _QK_NORMS)
        if "num_experts" not in config:
            tensors.rename(layer, _DENSE)
            continue
        _experts(settings, tensors, layer)
        gate = f"blk.{layer}.ffn_gate_inp_shexp.weight"
        tensors.change(gate, lambda row: row._replace(shape=(1, *row.shape[-1:])))
        tensors.rename(layer, {"ffn_gate_inp_shexp": "mlp.shared_expert_gate"})
        tensors.rename(layer, _feed_forward("_shexp", "mlp.shared_expert"))
    kinds = ["linear_attention" if each else "full_attention" for each in recurrent]
    return config | {"layer_types": kinds}


def _delta_rule(config: Config, tensors: Tensors, layer: int) -> None:
    """llama.cpp stores the first value head of each key head, then the second of each, and so on.
    The model has those of one key head together."""
    key_heads, value_heads = config["linear_num_key_heads"], config["linear_num_value_heads"]
    keys = 2 * key_heads * config["linear_key_head_dim"]  # the rows of queries and keys
    size = config["linear_value_head_dim"]
    heads = np.arange(value_heads).reshape(-1, key_heads).T.ravel()
    values = (heads[:, None] * size + np.arange(size)).ravel()
    channels = np.concatenate([np.arange(keys), keys + values])
    tensors.unfuse(layer, "attn_qkv_gate", {"attn_qkv": len(channels), "attn_gate": len(values)})
    tensors.unfuse(layer, "ssm_beta_alpha", {"ssm_beta": value_heads, "ssm_alpha": value_heads})

    def take(key: str) -> GgufTensor:
        return tensors.take(f"blk.{layer}.{key}")

    convolution = take("ssm_conv1d.weight").with_rows(channels)
    made = {
        "in_proj_qkv.weight": take("attn_qkv.weight").with_rows(channels),
        "in_proj_z.weight": take("attn_gate.weight").with_rows(values),
        "in_proj_a.weight": take("ssm_alpha.weight").with_rows(heads),
        "in_proj_b.weight": take("ssm_beta.weight").with_rows(heads),
        "conv1d.weight": convolution._replace(shape=(*convolution.shape, 1)),
        "norm.weight": take("ssm_norm.weight"),
        "out_proj.weight": take("ssm_out.weight")._replace(columns=heads),
        "dt_bias": take("ssm_dt.bias")._replace(columns=heads),
        "A_log": take("ssm_a")._replace(columns=heads, restore=lambda a: np.log(-a), float32=True),
    }
    tensors.named |= {f"model.layers.{layer}.linear_attn.{k}": each for k, each in made.items()}


def _gpt_oss(settings: GgufMetadata, tensors: Tensors) -> Config:
    config, layers = _usual(settings, tensors), _layers(settings)
    settings.expect("expert_feed_forward_length", config["intermediate_size"])
    if config.get("rope_scaling", {}).get("rope_type") == "yarn":
        # Only recent files say so.
        config["rope_scaling"]["truncate"] = settings.get("rope.scaling.yarn_truncate", False)
    experts = {"ffn_gate_inp": "mlp.router"} | _feed_forward("_exps", "mlp.experts")
    for layer in range(layers):
        tensors.rename(layer, _POST_NORMS | _QKV | _OUTPUT)
        _experts(settings, tensors, layer, experts)
        tensors.rename(layer, _QKV | _OUTPUT | experts, ".bias")
        tensors.rename(layer, {"attn_sinks.weight": "self_attn.sinks"}, "")
    return config | {
        "model_type": "gpt_oss",
        "num_local_experts": settings["expert_count"],
        "num_experts_per_tok": settings["expert_used_count"],
        "sliding_window": settings["attention.sliding_window"],
        "layer_types": _layer_types([layer % 2 == 0 for layer in range(layers)]),
        "attention_bias": True,
    }


def _layer_types(sliding: list[bool]) -> list[str]:
    return ["sliding_attention" if each else "full_attention" for each in sliding]


def _gemma4(settings: GgufMetadata, tensors: Tensors) -> Config:
    config = _gemma4_config(settings, tensors)
    layers = _layers(settings)
    if config["hidden_size_per_layer_input"]:
        ends = {
            "per_layer_token_embd": "model.embed_tokens_per_layer",
            "per_layer_model_proj": "model.per_layer_model_projection",
            "per_layer_proj_norm": "model.per_layer_projection_norm",
        }
        tensors.rename(None, ends)
    for layer, kind in enumerate(config["layer_types"]):
        modules = _GEMMA_NORMS | _QKV | _OUTPUT | _QK_NORMS | _DENSE
        if layer >= layers - config["num_kv_shared_layers"]:
            # Some files have these although the layer reads another one's keys and values.
            unused = ("attn_k", "attn_v", "attn_k_norm")
            tensors.drop([f"blk.{layer}.{key}.weight" for key in unused])
            modules = {key: name for key, name in modules.items() if key not in unused}
        elif kind == "full_attention" and config["attention_k_eq_v"]:
            del modules["attn_v"]
        if config["hidden_size_per_layer_input"]:
            modules |= _PER_LAYER_INPUT
        tensors.rename(layer, modules)
        tensors.rename(layer, {"layer_output_scale.weight": "layer_scalar"}, "")
        if config["enable_moe_block"]:
            _experts(settings, tensors, layer, _GEMMA_EXPERTS)
            tensors.rename(layer, _GEMMA_ROUTER, "")
    return config


_PER_LAYER_INPUT = {
    "inp_gate": "per_layer_input_gate",
    "proj": "per_layer_projection",
    "post_norm": "post_per_layer_input_norm",
}
_GEMMA_EXPERTS = _feed_forward("_exps", "experts.switch_glu") | {
    "ffn_gate_inp": "router.proj",
    "pre_ffw_norm_2": "pre_feedforward_layernorm_2",
    "post_ffw_norm_1": "post_feedforward_layernorm_1",
    "post_ffw_norm_2": "post_feedforward_layernorm_2",
}
_GEMMA_ROUTER = {
    "ffn_gate_inp.scale": "router.scale",
    "ffn_down_exps.scale": "router.per_expert_scale",
}


def _gemma4_config(settings: GgufMetadata, tensors: Tensors) -> Config:
    layers = _layers(settings)
    sliding = settings.each("attention.sliding_window_pattern", layers)
    if {*sliding} != {True, False} or sliding[-1]:
        raise ModelError("its sliding_window_pattern is not one of Gemma 4")
    full, local = settings["attention.key_length"], settings["attention.key_length_swa"]
    for key in ("attention.value_length", "rope.dimension_count"):
        settings.expect(key, full)
        settings.expect(f"{key}_swa", local)
    # A huge factor stops the rotation of a pair.
    factors = np.array(tensors.take("rope_freqs.weight").stored.data, np.float32)
    rotated = int((factors == 1).sum())
    if factors.shape != (full // 2,) or not (factors[rotated:] > 1e20).all():
        raise ModelError("its rotary embedding has factors that are not Gemma 4's")
    first_full = sliding.index(False)
    keys_are_values = f"blk.{first_full}.attn_v.weight" not in tensors.left
    heads = settings.each("attention.head_count_kv", layers)
    local_heads = heads[sliding.index(True)]
    full_heads = heads[first_full] if keys_are_values else local_heads
    widths = settings.each("feed_forward_length", layers)
    shared, doubled = settings.get("attention.shared_kv_layers", 0), widths[-1] != widths[0]
    if heads != [local_heads if each else full_heads for each in sliding] or widths != [
        widths[0] * (2 if doubled and layer >= layers - shared else 1) for layer in range(layers)
    ]:
        raise ModelError("its layers differ from each other in a way that Gemma 4's do not")
    experts = settings.get("expert_count") or None
    return _sizes(settings) | {
        "model_type": "gemma4_text",
        "hidden_activation": "gelu_pytorch_tanh",
        "intermediate_size": widths[0],
        "use_double_wide_mlp": doubled,
        "layer_types": _layer_types(sliding),
        "sliding_window": settings["attention.sliding_window"],
        "head_dim": local,
        "global_head_dim": full,
        "num_key_value_heads": local_heads,
        "num_global_key_value_heads": full_heads,
        "attention_k_eq_v": keys_are_values,
        "num_kv_shared_layers": shared,
        "hidden_size_per_layer_input": settings.get("embedding_length_per_layer_input", 0),
        "vocab_size_per_layer_input": settings["tokenizer.ggml.tokens"],
        "final_logit_softcapping": settings["final_logit_softcapping"],
        "enable_moe_block": bool(experts),
        "num_experts": experts,
        "top_k_experts": settings.get("expert_used_count") or None,
        "moe_intermediate_size": settings.get("expert_feed_forward_length") or None,
        "rope_parameters": {
            "full_attention": {
                "rope_type": "proportional",
                "rope_theta": settings["rope.freq_base"],
                "partial_rotary_factor": 2 * rotated / full,
            },
            "sliding_attention": {
                "rope_type": "default",
                "rope_theta": settings.get("rope.freq_base_swa", 10000.0),
            },
        },
    }


def _deepseek_experts(settings: GgufMetadata, tensors: Tensors) -> Config:
    """The feed-forward layers of DeepSeek V3, which GLM has, too."""
    settings.expect("expert_gating_func", _SIGMOID)
    dense, shared = settings.get("leading_dense_block_count", 0), settings["expert_shared_count"]
    width = settings["expert_feed_forward_length"]
    settings.expect("expert_shared_feed_forward_length", shared * width)
    for layer in range(_layers(settings)):
        if layer < dense:
            tensors.rename(layer, _DENSE)
            continue
        _experts(settings, tensors, layer)
        tensors.rename(layer, _feed_forward("_shexp", "mlp.shared_experts"))
        # These are large beside their differences, which choose the experts.
        tensors.change(f"blk.{layer}.exp_probs_b.bias", lambda bias: bias._replace(float32=True))
        tensors.rename(layer, {"exp_probs_b.bias": "mlp.gate.e_score_correction_bias"}, "")
    return {
        "first_k_dense_replace": dense,
        "moe_layer_freq": 1,
        "moe_intermediate_size": width,
        "n_routed_experts": settings["expert_count"],
        "n_shared_experts": shared,
        "num_experts_per_tok": settings["expert_used_count"],
        "n_group": settings.get("expert_group_count") or 1,
        "topk_group": settings.get("expert_group_used_count") or 1,
        "routed_scaling_factor": settings.get("expert_weights_scale") or 1.0,
        "norm_topk_prob": settings.get("expert_weights_norm", False),
        "scoring_func": "sigmoid",
        "topk_method": "noaux_tc",
    }


def _glm4_moe(settings: GgufMetadata, tensors: Tensors) -> Config:
    rotary = settings["rope.dimension_count"]
    config = _usual(settings, tensors, rotary) | _deepseek_experts(settings, tensors)
    biases, norms = (
        f"blk.0.{key}" in tensors.left for key in ("attn_q.bias", "attn_q_norm.weight")
    )
    for layer in range(_layers(settings)):
        tensors.rename(layer, _POST_NORMS | _QKV | _OUTPUT | (_QK_NORMS if norms else {}))
        tensors.rename(layer, _QKV if biases else {}, ".bias")
    return config | {
        "model_type": "glm4_moe",
        "attention_bias": biases,
        "use_qk_norm": norms,
        "partial_rotary_factor": rotary / config["head_dim"],
    }


_LATENT = {
    "attn_q_a": "self_attn.q_a_proj",
    "attn_q_a_norm": "self_attn.q_a_layernorm",
    "attn_q_b": "self_attn.q_b_proj",
    "attn_kv_a_mqa": "self_attn.kv_a_proj_with_mqa",
    "attn_kv_a_norm": "self_attn.kv_a_layernorm",
    # mlx-lm splits `kv_b_proj` just as llama.cpp does.
    "attn_k_b": "self_attn.embed_q",
    "attn_v_b": "self_attn.unembed_out",
}
_INDEXER = {
    "indexer.attn_q_b": "self_attn.indexer.wq_b",
    "indexer.attn_k": "self_attn.indexer.wk",
    "indexer.proj": "self_attn.indexer.weights_proj",
}
_INDEXER_NORM = {"indexer.k_norm": "self_attn.indexer.k_norm"}


def _deepseek_v3(settings: GgufMetadata, tensors: Tensors) -> Config:
    config = _sizes(settings) | _deepseek_experts(settings, tensors)
    rank, rotary = settings["attention.kv_lora_rank"], settings["rope.dimension_count"]
    config |= {
        "model_type": "deepseek_v3",
        "intermediate_size": settings["feed_forward_length"],
        "num_key_value_heads": config["num_attention_heads"],
        "attention_bias": False,
        "q_lora_rank": settings["attention.q_lora_rank"],
        "kv_lora_rank": rank,
        "qk_rope_head_dim": rotary,
        "qk_nope_head_dim": settings["attention.key_length_mla"] - rotary,
        "v_head_dim": settings["attention.value_length_mla"],
        "rope_theta": settings.get("rope.freq_base", 10000.0),
    }
    settings.expect("attention.head_count_kv", 1)
    settings.expect("attention.key_length", rank + rotary)
    settings.expect("attention.value_length", rank)
    if scaling := _scaling(settings):
        # The file has a tenth of `mscale_all_dim`, and llama.cpp takes `mscale` to be the same.
        if tenth := settings.get("rope.scaling.yarn_log_multiplier"):
            scaling |= dict.fromkeys(("mscale", "mscale_all_dim"), round(10 * tenth, 6))
        config["rope_scaling"] = scaling
    for layer in range(_layers(settings)):
        tensors.rename(layer, _NORMS | _LATENT | _OUTPUT)
    return config


def _sparse(model_type: str, settings: GgufMetadata, tensors: Tensors) -> Config:
    """DeepSeek V3 with indexers, which choose the positions to attend to."""
    layers = _layers(settings)
    config, own = _deepseek_v3(settings, tensors), [True] * layers
    if model_type == "glm_moe_dsa":
        # llama.cpp tells early files of GLM-5.2 by their context.
        if not settings.has("attention.indexer.types") and settings["context_length"] >= 1 << 20:
            raise ModelError("it does not say which layers share an indexer; use a newer file")
        own = settings.each("attention.indexer.types", layers, default=True)
        config["indexer_types"] = ["full" if each else "shared" for each in own]
    for layer in range(layers):
        if own[layer]:
            tensors.rename(layer, _INDEXER | _INDEXER_NORM)
            tensors.rename(layer, _INDEXER_NORM, ".bias")
        else:  # Some files repeat the shared indexer.
            tensors.drop([f"blk.{layer}.indexer."])
    return config | {
        "model_type": model_type,
        "index_n_heads": settings["attention.indexer.head_count"],
        "index_head_dim": settings["attention.indexer.key_length"],
        "index_topk": settings["attention.indexer.top_k"],
    }


ARCHITECTURES: dict[str, Callable[[GgufMetadata, Tensors], Config]] = {
    "llama": _llama,
    "qwen2": _qwen2,
    "qwen3": _qwen3,
    "qwen3moe": _qwen3_moe,
    "qwen35": _qwen3_5,
    "qwen35moe": _qwen3_5,
    "phi3": _phi3,
    "gemma3": _gemma3,
    "gemma4": _gemma4,
    "gpt-oss": _gpt_oss,
    "glm4moe": _glm4_moe,
    "glm-dsa": partial(_sparse, "glm_moe_dsa"),
    "deepseek2": _deepseek_v3,
    "deepseek32": partial(_sparse, "deepseek_v32"),
}
_MULTIMODAL = {"qwen35", "qwen35moe", "gemma4"}
"""Their language model is a part of a larger one, also in copies without the other parts."""
