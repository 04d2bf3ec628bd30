"""Configurations of tiny models, one of every architecture that mlx-lm has.

Six layers each, unless the pattern of layer types has another period; windows and chunks are
shorter than the prompts of the checks, and nothing is left at a size of a real model.
"""

from typing import Any

Config = dict[str, Any]

VOCABULARY = 288

SLIDING, FULL, LINEAR = "sliding_attention", "full_attention", "linear_attention"
THREE_KINDS = [SLIDING, SLIDING, FULL] * 2

BASE: Config = {
    "vocab_size": VOCABULARY,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 6,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "rms_norm_eps": 1e-6,
    "rope_theta": 10000.0,
    "max_position_embeddings": 1024,
    "tie_word_embeddings": False,
    "eos_token_id": 257,
}
BIASES: Config = {"attention_bias": False, "mlp_bias": False}
QWEN_EXPERTS: Config = {
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 32,
    "norm_topk_prob": True,
    "decoder_sparse_step": 1,
    "mlp_only_layers": [],
}
# Every alias of each setting; a model reads only its own.
EXPERTS: Config = {
    **QWEN_EXPERTS,
    "num_local_experts": 4,
    "n_routed_experts": 4,
    "num_shared_experts": 1,
    "n_shared_experts": 1,
    "routed_scaling_factor": 1.0,
    "first_k_dense_replace": 1,
    "moe_layer_freq": 1,
    "n_group": 1,
    "topk_group": 1,
}
MLA: Config = {
    **EXPERTS,
    "num_key_value_heads": 4,
    "kv_lora_rank": 32,
    "q_lora_rank": 32,
    "qk_rope_head_dim": 16,
    "qk_nope_head_dim": 16,
    "v_head_dim": 16,
    "attention_bias": False,
    "topk_method": "noaux_tc",
    "scoring_func": "sigmoid",
}
YARN: Config = {
    "type": "yarn",
    "rope_theta": 10000.0,
    "factor": 4,
    "original_max_position_embeddings": 256,
    "beta_fast": 32,
    "beta_slow": 1,
    "mscale": 0.707,
    "mscale_all_dim": 0.707,
}
LINEAR_ATTENTION: Config = {
    "linear_num_value_heads": 4,
    "linear_num_key_heads": 2,
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
    "linear_conv_kernel_dim": 4,
}
KDA: Config = {
    "num_heads": 4,
    "head_dim": 16,
    "short_conv_kernel_size": 4,
    "kda_layers": [1, 2, 4, 5],
    "full_attn_layers": [3, 6],
}
GPT: Config = {
    "vocab_size": VOCABULARY,
    "n_embd": 64,
    "n_layer": 6,
    "n_head": 4,
    "n_inner": 96,
    "n_ctx": 1024,
    "n_positions": 1024,
    "layer_norm_epsilon": 1e-5,
    "eos_token_id": 257,
}
GRANITE: Config = {
    **BIASES,
    "logits_scaling": 2.0,
    "attention_multiplier": 0.25,
    "embedding_multiplier": 2.0,
    "residual_multiplier": 0.5,
}
LFM2: Config = {
    "norm_eps": 1e-5,
    "conv_bias": False,
    "conv_L_cache": 3,
    "block_dim": 64,
    "block_ff_dim": 96,
    "block_multiple_of": 4,
    "block_ffn_dim_multiplier": 1.0,
    "block_auto_adjust_ff_dim": True,
    "layer_types": ["conv", "conv", FULL] * 2,
}
MINICPM: Config = {"dim_model_base": 32, "scale_depth": 1.4, "scale_emb": 2.0}
GEMMA3: Config = {
    "query_pre_attn_scalar": 16,
    "sliding_window": 8,
    "sliding_window_pattern": 3,
    "rope_local_base_freq": 10000.0,
    "rope_global_base_freq": 1000000.0,
    "rope_traditional": False,
    "tie_word_embeddings": True,
}
LONGCAT: Config = {
    "attention_method": "MLA",
    "zero_expert_type": "identity",
    "ffn_hidden_size": 96,
    "moe_topk": 2,
    "expert_ffn_hidden_size": 32,
    "zero_expert_num": 2,
    "num_layers": 6,
    "mla_scale_q_lora": True,
    "mla_scale_kv_lora": True,
}
QWEN3_5: Config = {
    **LINEAR_ATTENTION,
    "full_attention_interval": 3,
    "attention_bias": False,
    "rope_parameters": {
        "type": "default",
        "mrope_section": [1, 1, 2],
        "rope_theta": 100000,
        "partial_rotary_factor": 0.5,
    },
}
GEMMA4: Config = {
    "global_head_dim": 16,
    "vocab_size_per_layer_input": VOCABULARY,
    "num_kv_shared_layers": 2,
    "hidden_size_per_layer_input": 16,
    "sliding_window": 8,
    "layer_types": [SLIDING, FULL] * 3,
    "use_double_wide_mlp": False,
    "tie_word_embeddings": True,
}
MUSE: Config = {
    "post_norm_eps": 1e-8,
    "sliding_window": 8,
    "layer_types": THREE_KINDS,
    "layer_rope_theta": [10000.0, 10000.0, 0.0] * 2,
    "rope_parameters": {"rope_theta": 10000.0, "rope_type": "default"},
    "final_logit_softcapping": 20.0,
    "output_multiplier": 0.5,
}


def wrapped(text: Config) -> Config:
    """A vision-language model, whose language model has a configuration of its own."""
    return {"vocab_size": VOCABULARY, "eos_token_id": 257, "text_config": {**BASE, **text}}


_CHANGES: dict[str, Config] = {
    "Klear": {**EXPERTS, **BIASES, "decoder_sparse_step": 2, "mlp_only_layers": [0]},
    "afm7": {
        "hidden_dim": 64,
        "num_layers": 6,
        "num_kv_reuse_layers": 2,
        "num_heads": 4,
        "num_kv_heads": 2,
        "hidden_dim_scale_factor": 2.0,
    },
    "afmoe": {
        **EXPERTS,
        "layer_types": THREE_KINDS,
        "sliding_window": 8,
        "num_dense_layers": 1,
    },
    "apertus": {**BIASES, "post_norm": True, "qk_norm": True},
    "baichuan_m1": {"sliding_window": 8, "sliding_window_layers": [0, 2, 4], "conv_window": 2},
    "bailing_hybrid": {**MLA, "layer_group_size": 3, "group_norm_size": 1},
    "bailing_moe": EXPERTS,
    "bailing_moe_linear": {
        **EXPERTS,
        "num_key_value_heads": 4,
        "layer_group_size": 3,
        "group_norm_size": 1,
    },
    "bailing_moe_v3": {
        **MLA,
        "architectures": ["BailingMoeV3ForCausalLM"],
        "layer_group_size": 3,
        "moe_shared_expert_intermediate_size": 32,
    },
    "bitnet": {"num_key_value_heads": 4},
    "cohere": {"logit_scale": 1.0, "layer_norm_eps": 1e-5},
    "cohere2": {"logit_scale": 1.0, "sliding_window": 8, "sliding_window_pattern": 3},
    "dbrx": {
        "d_model": 64,
        "n_layers": 6,
        "n_heads": 4,
        "ffn_config": {"ffn_hidden_size": 96, "moe_num_experts": 4, "moe_top_k": 2},
        "attn_config": {"kv_n_heads": 2, "clip_qkv": 8.0, "rope_theta": 10000.0},
    },
    "deepseek": EXPERTS,
    "deepseek_v2": {**MLA, "topk_method": "greedy", "norm_topk_prob": False, "rope_scaling": YARN},
    "deepseek_v3": MLA,
    "deepseek_v32": {**MLA, "index_head_dim": 32, "index_n_heads": 2, "index_topk": 8},
    "deepseek_v41": {
        **MLA,
        "head_dim": 32,
        "o_groups": 2,
        "o_lora_rank": 16,
        "sliding_window": 8,
        "compress_ratios": [0, 2, 2, 0, 2, 2],
        "kv_source_layer_ids": [1, 4],
        "index_source_layer_ids": [1, 4],
        "index_n_heads": 2,
        "index_head_dim": 32,
        "index_topk": 4,
        "candidate_source_layer_id": 1,
        "candidate_topk_blocks": 3,
        "candidate_block_size": 2,
        "rope_scaling": YARN,
        "hc_mult": 2,
        "hc_sinkhorn_iters": 3,
    },
    "dots1": {**EXPERTS, "scoring_func": "noaux_tc"},
    "ernie4_5": {"use_bias": False, "tie_word_embeddings": True},
    "ernie4_5_moe": {
        "use_bias": False,
        "moe_num_experts": 4,
        "moe_k": 2,
        "moe_intermediate_size": 32,
        "moe_num_shared_experts": 1,
        "moe_layer_start_index": 1,
    },
    "exaone": {"num_layers": 6, "layer_norm_epsilon": 1e-5, "tie_word_embeddings": True},
    "exaone4": {
        "rope_scaling": None,
        "sliding_window": 8,
        "sliding_window_pattern": "LLG",
        "layer_types": THREE_KINDS,
    },
    "exaone_moe": {
        **EXPERTS,
        "sliding_window": 8,
        "layer_types": THREE_KINDS,
        "is_moe_layer": [False, True, True, True, True, True],
    },
    "falcon_h1": {
        **BIASES,
        "mamba_d_ssm": 64,
        "mamba_d_head": 16,
        "mamba_d_state": 16,
        "mamba_n_heads": 4,
        "tie_word_embeddings": True,
    },
    "gear": {
        **GEMMA3,
        "layer_types": [SLIDING, "conv_mixer", FULL] * 2,
        "attn_logit_softcapping": 50.0,
        "final_logit_softcapping": 30.0,
    },
    "gemma": {"tie_word_embeddings": True},
    "gemma2": {
        "query_pre_attn_scalar": 16,
        "attn_logit_softcapping": 50.0,
        "final_logit_softcapping": 30.0,
        "tie_word_embeddings": True,
    },
    "gemma3": wrapped({**GEMMA3, "model_type": "gemma3_text"}),
    "gemma3_text": GEMMA3,
    "gemma3n": wrapped(
        {
            "model_type": "gemma3n_text",
            "num_kv_shared_layers": 2,
            "vocab_size_per_layer_input": VOCABULARY,
            "sliding_window": 8,
            "rope_local_base_freq": 10000.0,
            "final_logit_softcapping": 30.0,
            "layer_types": [SLIDING, FULL] * 3,
            "activation_sparsity_pattern": [0.5] * 6,
            "hidden_size_per_layer_input": 16,
            "altup_num_inputs": 2,
            "altup_coef_clip": 1.0,
            "altup_correct_scale": True,
            "altup_active_idx": 0,
            "laurel_rank": 8,
        }
    ),
    "gemma4": wrapped({**GEMMA4, "model_type": "gemma4_text"}),
    "gemma4_text": GEMMA4,
    "glm": {"attention_bias": True},
    "glm4": {"attention_bias": True, "partial_rotary_factor": 0.5},
    "glm4_moe": {
        **EXPERTS,
        "attention_bias": False,
        "partial_rotary_factor": 0.5,
        "rope_scaling": None,
        "use_qk_norm": True,
    },
    "glm4_moe_lite": MLA,
    "glm_moe_dsa": {
        **MLA,
        "index_head_dim": 32,
        "index_n_heads": 2,
        "index_topk": 8,
        "rope_parameters": {"rope_theta": 10000.0, "rope_type": "default"},
    },
    "gpt2": GPT,
    "gpt_bigcode": GPT,
    "gpt_neox": {"layer_norm_eps": 1e-5, "rotary_emb_base": 10000, "rotary_pct": 0.25},
    "gpt_oss": {
        **EXPERTS,
        "sliding_window": 8,
        "rope_scaling": None,
        "layer_types": [SLIDING, FULL] * 3,
    },
    "gptj": {**GPT, "rotary_dim": 8},
    "granite": {**GRANITE, "tie_word_embeddings": True},
    "granitemoe": {**GRANITE, **EXPERTS},
    "granitemoehybrid": {
        **GRANITE,
        **EXPERTS,
        "layer_types": ["mamba", "mamba", "attention"] * 2,
        "shared_intermediate_size": 32,
        "mamba_n_heads": 4,
        "mamba_d_head": 16,
        "mamba_d_state": 16,
        "mamba_d_conv": 4,
        "mamba_n_groups": 1,
        "mamba_expand": 1,
        "mamba_conv_bias": False,
        "mamba_proj_bias": False,
    },
    "helium": BIASES,
    "hunyuan": {
        **EXPERTS,
        "attention_bias": False,
        "moe_topk": 2,
        "num_shared_expert": 1,
        "use_mixed_mlp_moe": True,
        "use_qk_norm": True,
        "use_cla": True,
        "cla_share_factor": 2,
        "rope_scaling": {"alpha": 1000.0, "factor": 1.0, "type": "dynamic"},
    },
    "hunyuan_v1_dense": {
        "rope_scaling": {"alpha": 1000.0, "factor": 1.0, "type": "dynamic"},
        "use_qk_norm": True,
    },
    "internlm2": {"bias": False},
    "internlm3": {"bias": False, "qkv_bias": False},
    "iquestloopcoder": {"loop_num": 2, "loop_window_size": 8},
    "jamba": {
        **EXPERTS,
        "attn_layer_offset": 2,
        "attn_layer_period": 3,
        "expert_layer_offset": 1,
        "expert_layer_period": 2,
        "mamba_d_conv": 4,
        "mamba_d_state": 16,
        "mamba_expand": 2,
    },
    "kimi_k25": wrapped({**MLA, "model_type": "deepseek_v3"}),
    "kimi_k3": wrapped(
        {
            **MLA,
            "model_type": "kimi_linear",
            "linear_attn_config": KDA,
            "num_experts_per_token": 2,
            "hidden_act": "situ",
            "activation_situ_beta": 1.0,
            "attn_res_block_size": 3,
        }
    ),
    "kimi_linear": {
        **MLA,
        "linear_attn_config": KDA,
        "model_max_length": 1024,
        "num_experts_per_token": 2,
    },
    "kimi_vl": wrapped({**MLA, "model_type": "deepseek_v3"}),
    "laguna": {
        **EXPERTS,
        "sliding_window": 8,
        "layer_types": THREE_KINDS,
        "mlp_layer_types": ["dense"] + ["sparse"] * 5,
    },
    "lfm2": {**LFM2, "tie_word_embeddings": True},
    "lfm2-vl": wrapped({**LFM2, "model_type": "lfm2", "tie_word_embeddings": True}),
    "lfm2_moe": {
        **LFM2,
        **EXPERTS,
        "num_dense_layers": 1,
        "use_expert_bias": True,
        "tie_word_embeddings": True,
    },
    "lille-130m": {
        "block_size": 1024,
        "layer_norm_eps": 1e-5,
        "n_embd": 64,
        "n_head": 4,
        "n_kv_heads": 2,
        "n_layer": 6,
        "tie_word_embeddings": True,
    },
    "llama": {},
    "llama4": wrapped(
        {
            **EXPERTS,
            "model_type": "llama4_text",
            "attention_bias": False,
            "attention_chunk_size": 8,
            "interleave_moe_layer_step": 2,
            "intermediate_size_mlp": 96,
            "num_experts_per_tok": 1,
            "rope_scaling": None,
            "use_qk_norm": True,
        }
    ),
    "llama4_text": {
        "intermediate_size_mlp": 96,
        "no_rope_layers": [1, 1, 0] * 2,
        "use_qk_norm": True,
    },
    "longcat_flash": {**MLA, **LONGCAT},
    "longcat_flash_ngram": {
        **MLA,
        **LONGCAT,
        "ngram_vocab_size_ratio": 2,
        "emb_neighbor_num": 2,
        "emb_split_num": 2,
    },
    "mamba": {
        "state_size": 16,
        "conv_kernel": 4,
        "use_bias": False,
        "use_conv_bias": True,
        "time_step_rank": 4,
        "intermediate_size": 128,
        "tie_word_embeddings": True,
    },
    "mamba2": {
        "num_heads": 8,
        "state_size": 16,
        "layer_norm_epsilon": 1e-5,
        "conv_kernel": 4,
        "n_groups": 1,
        "use_bias": False,
        "use_conv_bias": True,
        "intermediate_size": 128,
        "time_step_limit": [0.001, 100.0],
        "time_step_rank": 4,
        "tie_word_embeddings": True,
    },
    "mellum": {
        **EXPERTS,
        "sliding_window": 8,
        "layer_types": THREE_KINDS,
        "rope_parameters": {kind: {"rope_theta": 10000.0} for kind in (SLIDING, FULL)},
    },
    "mimo": {},
    "mimo_v2_flash": {
        **EXPERTS,
        "hybrid_layer_pattern": [0, 1, 1] * 2,
        "layer_types": [FULL, SLIDING, SLIDING] * 2,
        "moe_layer_freq": [0, 1, 1, 1, 1, 1],
        "add_swa_attention_sink_bias": True,
        "add_full_attention_sink_bias": False,
        "sliding_window_size": 8,
        "topk_method": "noaux_tc",
        "scoring_func": "sigmoid",
        "layernorm_epsilon": 1e-5,
        "swa_rope_theta": 10000.0,
        "swa_num_attention_heads": 4,
        "swa_num_key_value_heads": 2,
        "swa_head_dim": 16,
        "v_head_dim": 16,
        "swa_v_head_dim": 16,
        "partial_rotary_factor": 0.5,
        "rope_parameters": {
            kind: {"rope_theta": 10000.0, "partial_rotary_factor": 0.5} for kind in (SLIDING, FULL)
        },
    },
    "minicpm": MINICPM,
    "minicpm3": {
        **MLA,
        **MINICPM,
        "rope_scaling": {
            "type": "longrope",
            "long_factor": [1.0] * 8,
            "short_factor": [1.0] * 8,
            "original_max_position_embeddings": 256,
        },
    },
    "minimax": {**EXPERTS, "rotary_dim": 8, "shared_intermediate_size": 32},
    "minimax_m3_vl": wrapped(
        {
            **EXPERTS,
            "model_type": "minimax_m3",
            "rotary_dim": 8,
            "dense_intermediate_size": 96,
            "shared_intermediate_size": 32,
            "moe_layer_freq": [0, 1, 1, 1, 1, 1],
            "partial_rotary_factor": 0.5,
            "sparse_attention_config": {"sparse_attention_freq": [0, 0, 1, 1, 1, 1]},
            "index_n_heads": 2,
            "index_head_dim": 16,
            "index_block_size": 4,
            "index_topk_blocks": 2,
        }
    ),
    "ministral3": {
        "sliding_window": 8,
        "rope_parameters": {
            "rope_theta": 10000.0,
            "llama_4_scaling_beta": 0.1,
            "original_max_position_embeddings": 16,
        },
    },
    "mistral3": wrapped({"model_type": "llama"}),
    "mistral4": {
        **MLA,
        "rope_parameters": {**YARN, "llama_4_scaling_beta": 0.1},
    },
    "mixtral": EXPERTS,
    "muse_glimmer": MUSE,
    "muse_spark": {
        **wrapped({**EXPERTS, **MUSE, "num_shared_experts": 0, "moe_hidden_size": 32}),
        "audio_config": {"out_hidden_size": 64},
    },
    "nanbeige": {**BIASES, "num_loops": 2},
    "nanochat": {"num_key_value_heads": 4},
    "nemotron": {**BIASES, "hidden_act": "relu2", "norm_eps": 1e-5},
    "nemotron-nas": {
        "block_configs": [
            {
                "attention": {"n_heads_in_group": 2},
                "ffn": {"ffn_mult": 1.5},
            },
            {
                "attention": {"replace_with_linear": True},
                "ffn": {"ffn_mult": 1.5},
            },
            {
                "attention": {"n_heads_in_group": 4},
                "ffn": {"ffn_mult": 1.0},
            },
        ]
        * 2,
    },
    "nemotron_h": {
        **BIASES,
        **EXPERTS,
        "mamba_num_heads": 8,
        "mamba_head_dim": 16,
        "mamba_proj_bias": False,
        "ssm_state_size": 16,
        "conv_kernel": 4,
        "n_groups": 1,
        "time_step_limit": [0.001, 100.0],
        "layer_norm_epsilon": 1e-5,
        "use_bias": False,
        "use_conv_bias": True,
        "hybrid_override_pattern": ["M", "*", "-"] * 2,
    },
    "olmo": {
        "d_model": 64,
        "n_layers": 6,
        "mlp_hidden_size": 96,
        "n_heads": 4,
        "embedding_size": VOCABULARY,
    },
    "olmo2": BIASES,
    "olmo3": {"sliding_window": 8, "attention_bias": False, "layer_types": THREE_KINDS},
    "olmo_hybrid": {
        **LINEAR_ATTENTION,
        "linear_allow_neg_eigval": True,
        "attention_bias": False,
        "layer_types": [LINEAR, LINEAR, FULL] * 2,
    },
    "olmoe": EXPERTS,
    "openelm": {
        "num_transformer_layers": 6,
        "model_dim": 64,
        "ffn_dim_divisor": 16,
        "num_query_heads": [4] * 6,
        "num_kv_heads": [2] * 6,
        "ffn_multipliers": [1.0, 1.5, 2.0] * 2,
        "tie_word_embeddings": True,
    },
    "phi": {"partial_rotary_factor": 0.5, "layer_norm_eps": 1e-5, "num_key_value_heads": 4},
    "phi3": {},
    # Its code writes to some ids of its real vocabulary, be they there or not.
    "phi3small": {
        "vocab_size": 100_352,
        "dense_attention_every_n_layers": 2,
        "ff_intermediate_size": 96,
        "blocksparse_num_local_blocks": 2,
        "gegelu_limit": 20.0,
        "layer_norm_epsilon": 1e-5,
    },
    "phimoe": {
        **EXPERTS,
        "rope_scaling": {
            "type": "longrope",
            "long_factor": [1.0] * 8,
            "short_factor": [1.0] * 8,
            "long_mscale": 1.2,
            "short_mscale": 1.2,
            "original_max_position_embeddings": 256,
        },
    },
    "phixtral": {
        "num_vocab": VOCABULARY,
        "model_dim": 64,
        "num_heads": 4,
        "num_layers": 6,
        "rotary_dim": 8,
        "num_experts_per_tok": 2,
        "num_local_experts": 4,
    },
    "pixtral": wrapped({"model_type": "llama"}),
    "plamo": {"n_shared_head": 2},
    "plamo2": {
        "hidden_size_per_head": 16,
        "attention_window_size": 8,
        "full_attention_idx": [],
        "mamba_d_state": 16,
        "mamba_num_heads": 4,
        "mamba_step": 2,
        "tie_word_embeddings": True,
    },
    "plamo3": {"window_size": 8, "sliding_window_pattern": 3, "tie_word_embeddings": True},
    "prism_hadamard_qwen35": {
        "schema_version": 1,
        "tensor_namespace": "mlx-lm-text",
        "quantization": {"bits": 2, "group_size": 128, "mode": "affine"},
        "modules": [
            {"path": "lm_head", "embedding": False, "block": 0, "dtype": "float16"},
        ],
        **wrapped({**QWEN3_5, "hidden_size": 128}),
    },
    "qwen": {"kv_channels": 16, "layer_norm_epsilon": 1e-6, "intermediate_size": 192},
    "qwen2": {},
    "qwen2_moe": {**QWEN_EXPERTS, "norm_topk_prob": False},
    "qwen2_vl": wrapped({"model_type": "qwen2"}),
    "qwen3": {"tie_word_embeddings": True},
    "qwen3_5": wrapped({**QWEN3_5, "model_type": "qwen3_5_text"}),
    "qwen3_5_moe": wrapped({**QWEN3_5, **QWEN_EXPERTS, "model_type": "qwen3_5_moe_text"}),
    "qwen3_moe": QWEN_EXPERTS,
    "qwen3_next": {
        **QWEN_EXPERTS,
        **LINEAR_ATTENTION,
        "partial_rotary_factor": 0.5,
        "full_attention_interval": 3,
    },
    "qwen3_vl": wrapped({"model_type": "qwen3"}),
    "qwen3_vl_moe": wrapped({**QWEN_EXPERTS, "model_type": "qwen3_moe"}),
    "recurrent_gemma": {
        "attention_bias": False,
        "conv1d_width": 3,
        "logits_soft_cap": 30.0,
        "attention_window_size": 8,
        "block_types": ["recurrent", "recurrent", "attention"],
        "tie_word_embeddings": True,
    },
    "rwkv7": {
        "norm_eps": 1e-5,
        "a_low_rank_dim": 16,
        "v_low_rank_dim": 16,
        "gate_low_rank_dim": 16,
        "decay_low_rank_dim": 16,
    },
    "seed_oss": {"attention_bias": True},
    "smollm3": {"no_rope_layer_interval": 3},
    "solar_open": {**EXPERTS, "partial_rotary_factor": 0.5},
    "spark2_5": {
        "sliding_window": 8,
        "layer_types": THREE_KINDS,
        "rope_parameters": {kind: {"rope_theta": 10000.0} for kind in (SLIDING, FULL)},
        "tie_word_embeddings": True,
    },
    "stablelm": {"use_qkv_bias": False, "partial_rotary_factor": 0.5, "layer_norm_eps": 1e-5},
    "starcoder2": {"norm_epsilon": 1e-5, "tie_word_embeddings": True},
    "step3p5": {
        "num_attention_groups": 2,
        "sliding_window": 8,
        "layer_types": THREE_KINDS,
        "moe_num_experts": 4,
        "moe_top_k": 2,
        "moe_intermediate_size": 32,
        "share_expert_dim": 32,
        "moe_layers_enum": "1,2,3,4,5",
    },
    "talkie": {},
    "telechat3": BIASES,
    "youtu_llm": {**MLA, "tie_word_embeddings": True},
}


def _complete(name: str, changes: Config) -> Config:
    base = {} if "text_config" in changes else BASE
    config = {**base, "model_type": name, "eos_token_id": 257, **changes}
    if name == "longcat_flash":  # transformers would take half of this for `num_layers`.
        del config["num_hidden_layers"]
    return config


CONFIGS: dict[str, Config] = {
    name: _complete(name, changes) for name, changes in _CHANGES.items()
} | {
    # Its code differs a little from mamba's.
    "falcon_mamba": _complete("falcon_mamba", _CHANGES["mamba"]),
    # With one layer, attention over all of a long prompt is computed for its last token only.
    "long_llama": {
        **BASE,
        "model_type": "llama",
        "num_hidden_layers": 1,
        "max_position_embeddings": 131_072,
    },
}
