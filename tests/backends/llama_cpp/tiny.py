"""Writes tiny GGUF files with random weights, of any depth, that llama.cpp loads."""

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from pxd.models.formats.gguf import INT32, UINT32, encode_value, write_file

WIDTH, HEAD, FFN, EXPERTS = 64, 32, 32, 4
SHORT_WINDOW = 24
UINT64 = 10  # of `gguf_type`
Shapes = dict[str, tuple[int, ...]]
"""By a tensor's name, in ggml's order. `.weight` is left out. An empty shape omits it."""

_PRINTABLE = [*range(33, 127), *range(161, 173), *range(174, 256)]
BYTES = [*map(chr, _PRINTABLE), *map(chr, range(256, 512 - len(_PRINTABLE)))]
MERGES = ["h e", "l l", "Ġ t", "Ġt he", "Ċ Ċ"]
SPECIAL = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
VOCAB_SIZE = 320
_FLOAT32_MATRICES = re.compile(
    "conv1d|[._]conv$|_conv_base|_ape|_clip|_query|_rel_bias|position|engram_gate"
)


def _norms(names: str, size: int = WIDTH) -> Shapes:
    return dict.fromkeys(names.split(), (size,))


def _attention(head: int = HEAD, kv_heads: int = 1, gated: bool = False) -> Shapes:
    return {
        "attn_q": (WIDTH, (4 if gated else 2) * head),
        "attn_k": (WIDTH, kv_heads * head),
        "attn_v": (WIDTH, kv_heads * head),
        "attn_output": (2 * head, WIDTH),
    }


def _mlp(suffix: str = "", *experts: int, gated: bool = True) -> Shapes:
    shapes = {"gate": (WIDTH, FFN), "up": (WIDTH, FFN), "down": (FFN, WIDTH)}
    return {f"ffn_{k}{suffix}": (*v, *experts) for k, v in shapes.items() if gated or k != "gate"}


NORMS, QK_NORMS = _norms("attn_norm ffn_norm"), _norms("attn_q_norm attn_k_norm", HEAD)
POST_NORMS = _norms("attn_norm post_attention_norm")
GEMMA = NORMS | POST_NORMS | _norms("post_ffw_norm") | _mlp()
ATTENTION, MLP = _attention(), _mlp()
ROUTER, ROUTER_BIAS = {"ffn_gate_inp": (WIDTH, EXPERTS)}, {"exp_probs_b.bias": (EXPERTS,)}
MOE = ROUTER | _mlp("_exps", EXPERTS)
QWEN_MOE = MOE | _mlp("_shexp") | _norms("ffn_gate_inp_shexp")
LLAMA = NORMS | ATTENTION | MLP
MLA = {
    "attn_kv_a_mqa": (WIDTH, 64), "attn_kv_a_norm": (32,), "attn_k_b": (32, 32, 2),
    "attn_v_b": (32, 32, 2), "attn_output": (64, WIDTH),
}  # fmt: skip
PLAIN_QUERIES = {"attn_q": (WIDTH, 128)}
LOW_RANK_QUERIES = {"attn_q_a": (WIDTH, 32), "attn_q_a_norm": (32,), "attn_q_b": (32, 128)}
INDEXER = {
    "indexer.k_norm": (64,), "indexer.k_norm.bias": (64,), "indexer.proj": (WIDTH, 2),
    "indexer.attn_k": (WIDTH, 64), "indexer.attn_q_b": (32, 128),
}  # fmt: skip
BLOCK_INDEXER = {"indexer.q_proj": (WIDTH, 32), "indexer.k_proj": (WIDTH, 32)} | _norms(
    "indexer.q_norm indexer.k_norm", 32
)
DELTA_NET = {
    "attn_qkv": (WIDTH, 128), "attn_gate": (WIDTH, 64), "ssm_conv1d": (4, 128),
    "ssm_dt.bias": (2,), "ssm_a": (2,), "ssm_norm": (32,), "ssm_out": (64, WIDTH),
}  # fmt: skip
KDA = _attention(kv_heads=2) | {
    **dict.fromkeys(("ssm_conv1d_q", "ssm_conv1d_k", "ssm_conv1d_v"), (4, 1, 64)),
    "ssm_f_a": (WIDTH, 32), "ssm_f_b": (32, 64), "ssm_g_a": (WIDTH, 32), "ssm_g_b": (32, 64),
    "ssm_beta": (WIDTH, 2), "ssm_a": (1, 2), "ssm_dt.bias": (64,), "ssm_norm": (32,),
}  # fmt: skip
MAMBA = {
    "ssm_in": (WIDTH, 194), "ssm_conv1d": (4, 128), "ssm_conv1d.bias": (128,), "ssm_dt.bias": (2,),
    "ssm_a": (1, 2), "ssm_d": (1, 2), "ssm_norm": (64, 1), "ssm_out": (64, WIDTH),
}  # fmt: skip
MTP = {"nextn.eh_proj": (2 * WIDTH, WIDTH)} | _norms("nextn.enorm nextn.hnorm")

SETTINGS = {
    "context_length": 4096, "embedding_length": WIDTH, "feed_forward_length": FFN,
    "attention.head_count": 2, "attention.head_count_kv": 1, "attention.key_length": HEAD,
    "attention.value_length": HEAD, "attention.layer_norm_rms_epsilon": 1e-5,
}  # fmt: skip
ROUTED = {"expert_count": EXPERTS, "expert_used_count": 2, "expert_feed_forward_length": FFN}
SHARED = ROUTED | {"expert_shared_count": 1, "leading_dense_block_count": 3}
SIGMOID = SHARED | {"expert_gating_func": 2, "expert_weights_scale": 2.5}
LATENT = {
    "attention.key_length": 64, "attention.kv_lora_rank": 32, "rope.dimension_count": 32,
    "attention.key_length_mla": 64, "attention.value_length_mla": 32,
}  # fmt: skip
V3 = SIGMOID | LATENT | {"attention.q_lora_rank": 32}
SPARSE = {
    f"attention.indexer.{k}": v for k, v in (("head_count", 2), ("key_length", 64), ("top_k", 16))
}
SPARSE_BLOCKS = {
    "attention.indexer.head_count": 1, "attention.indexer.key_length": 32,
    "attention.indexer.top_k": 2, "attention.indexer.block_size": 8,
    "attention.indexer.local_blocks": 1,
}  # fmt: skip
SSM = {
    "ssm.conv_kernel": 4, "ssm.inner_size": 64, "ssm.state_size": 32, "ssm.time_step_rank": 2,
    "ssm.group_count": 1,
}  # fmt: skip
MROPE = {"rope.dimension_sections": [6, 5, 5, 0]}
GEMMA_WINDOW = {"attention.sliding_window": 1024, "rope.freq_base_swa": 500.0}
GPT_OSS_WINDOW = GEMMA_WINDOW | {"attention.sliding_window": 128}
LAYER_NORM = {"attention.layer_norm_epsilon": 1e-5}
UNTIED: Shapes = {"output": (WIDTH, VOCAB_SIZE)}


class Family(NamedTuple):
    architecture: str
    depths: tuple[int, ...]
    """The numbers of layers of real models."""
    layer: Shapes | Callable[[int], Shapes]
    settings: Mapping[str, Any] = {}
    """A function gives the value of each layer."""
    others: Shapes = UNTIED
    mtp: Shapes | None = None


def _deepseek(attention: Shapes) -> Callable[[int], Shapes]:
    return lambda i: NORMS | attention | (MLP if i < 3 else MOE | _mlp("_shexp") | ROUTER_BIAS)


def _qwen_hybrid(mlp: Shapes, *gates: str) -> Callable[[int], Shapes]:
    linear = DELTA_NET | dict.fromkeys(gates, (WIDTH, 4 // len(gates)))
    return lambda i: POST_NORMS | mlp | (linear if i % 4 < 3 else _attention(gated=True) | QK_NORMS)


def _gemma4(mlp: Shapes) -> Callable[[int], Shapes]:
    def layer(i: int) -> Shapes:
        head, kv_heads = (HEAD, 2) if i % 6 < 5 else (2 * HEAD, 1)
        norms = _norms("attn_q_norm attn_k_norm", head) | _norms("layer_output_scale", 1)
        return GEMMA | _attention(head, kv_heads) | norms | mlp

    return layer


def _nemotron(architecture: str, depth: int, mlp: Shapes, settings: dict[str, Any]) -> Family:
    kinds = "M-M*-M-"
    layers = {"M": MAMBA, "*": ATTENTION, "-": mlp}
    sizes = {
        "feed_forward_length": lambda i: FFN * (kinds[i % 7] == "-"),
        "attention.head_count_kv": lambda i: int(kinds[i % 7] == "*"),
    }
    return Family(
        architecture,
        (depth, 88),
        lambda i: _norms("attn_norm") | layers[kinds[i % 7]],
        SSM | LAYER_NORM | sizes | settings,
    )


def _glm(i: int) -> Shapes:
    return POST_NORMS | ATTENTION | (MLP if i < 3 else MOE | _mlp("_shexp") | ROUTER_BIAS)


def _compressor(prefix: str, ratio: int, head: int) -> Shapes:
    width = 2 * head if ratio == 4 else head  # Groups of four overlap.
    shapes = {"kv": (WIDTH, width), "gate": (WIDTH, width), "ape": (width, ratio), "norm": (head,)}
    return {f"{prefix}_compressor_{name}": shape for name, shape in shapes.items()}


def _compress_ratio(i: int) -> int:
    return 0 if i < 2 else (4, 128)[i % 2]


def _deepseek4(i: int) -> Shapes:
    projections = ("attn_q_a", "attn_q_b", "attn_kv", "attn_output_a", "attn_output_b")
    shapes = NORMS | MOE | _mlp("_shexp") | dict.fromkeys(projections, (WIDTH, WIDTH))
    shapes |= {"ffn_gate_tid2eid": (2, VOCAB_SIZE)} if i < 3 else ROUTER_BIAS
    shapes |= _norms("attn_q_a_norm attn_kv_a_norm") | {"attn_sinks": (1,)}
    for part in ("hc_attn", "hc_ffn"):
        shapes |= {f"{part}_fn": (4 * WIDTH, 24), f"{part}_base": (24,), f"{part}_scale": (3,)}
    if ratio := _compress_ratio(i):
        shapes |= _compressor("attn", ratio, WIDTH)
    if ratio == 4:
        shapes |= _compressor("indexer", ratio, 128)
        shapes |= {"indexer.proj": (WIDTH, 1), "indexer.attn_q_b": (WIDTH, 128)}
    return shapes


DEEPSEEK4 = ROUTED | {
    "attention.head_count": 1, "attention.key_length": WIDTH, "attention.value_length": WIDTH,
    "rope.dimension_count": 32, "expert_shared_count": 1, "expert_gating_func": 4,
    "expert_weights_scale": 1.0, "expert_weights_norm": True, "swiglu_clamp_exp": 10.0,
    "hash_layer_count": 3, "attention.q_lora_rank": WIDTH, "attention.sliding_window": 128,
    "attention.output_group_count": 1, "attention.output_lora_rank": WIDTH,
    "attention.indexer.head_count": 1, "attention.indexer.key_length": 128,
    "attention.indexer.top_k": 512, "attention.compress_ratios": _compress_ratio,
    "attention.compress_rope_freq_base": 160000.0, "hyper_connection.count": 4,
    "hyper_connection.sinkhorn_iterations": 2, "hyper_connection.epsilon": 1e-6,
}  # fmt: skip
HYPER_OUTPUT = {"output_hc_fn": (4 * WIDTH, 4), "output_hc_base": (4,), "output_hc_scale": (1,)}
GEMMA4 = GEMMA_WINDOW | {
    "attention.sliding_window_pattern": lambda i: i % 6 < 5,
    "attention.head_count_kv": lambda i: 2 if i % 6 < 5 else 1,
    "attention.key_length": 2 * HEAD, "attention.value_length": 2 * HEAD,
    "attention.key_length_swa": HEAD, "attention.value_length_swa": HEAD,
    "rope.dimension_count_swa": HEAD, "embedding_length_per_layer_input": 0,
    "final_logit_softcapping": 30.0,
}  # fmt: skip
GEMMA4_MOE = MOE | _norms("ffn_gate_inp.scale pre_ffw_norm_2 post_ffw_norm_1 post_ffw_norm_2")
GPT_OSS = POST_NORMS | ATTENTION | MOE | {
    "attn_sinks": (2,), "attn_output.bias": (WIDTH,), "ffn_gate_inp.bias": (EXPERTS,),
    "ffn_gate_exps.bias": (FFN, EXPERTS), "ffn_up_exps.bias": (FFN, EXPERTS),
    "ffn_down_exps.bias": (WIDTH, EXPERTS),
}  # fmt: skip
YARN = {
    "rope.scaling.type": "yarn",
    "rope.scaling.factor": 4.0,
    "rope.scaling.original_context_length": 16,
}
QWEN3, QWEN3_MOE = LLAMA | QK_NORMS, NORMS | ATTENTION | QK_NORMS | MOE
DEEPSTACK = MROPE | {"n_deepstack_layers": 3}
QWEN35, QWEN35_MOE = (_qwen_hybrid(mlp, "ssm_alpha", "ssm_beta") for mlp in (MLP, QWEN_MOE))
DEEPSEEK, DSA = _deepseek(MLA | LOW_RANK_QUERIES), _deepseek(MLA | LOW_RANK_QUERIES | INDEXER)
STREAMS = 4 * WIDTH
NGRAM_ROWS = 200


def _mixer(name: str) -> Shapes:
    return {f"{name}_norm": (STREAMS,), f"{name}_down": (STREAMS, 32), f"{name}_up": (32, STREAMS)}


def _flash_next(i: int) -> Shapes:
    shapes = {name: shape for name, shape in QWEN35_MOE(i).items() if name not in POST_NORMS}
    for name in ("hc_attn", "hc_ffn"):
        shapes |= _mixer(name) | {f"{name}_inject": (STREAMS, 4)}
    if i % 4 == 3:
        shapes |= BLOCK_INDEXER
    if i == 1:
        shapes |= {"ple_key": (WIDTH, STREAMS), "ple_value": (WIDTH, WIDTH)}
        shapes |= _norms("ple_norm_key ple_norm_query ple_norm_conv", STREAMS)
        shapes["ple_conv1d"] = (4, STREAMS)
    return shapes


FLASH_NEXT = ROUTED | SSM | MROPE | {
    "hyper_connection.count": 4, "hyper_connection.low_rank": 32,
    "attention.indexer.head_count": 1, "attention.indexer.key_length": 32,
    "attention.indexer.top_k": 16, "attention.compress_ratios": lambda i: 4 if i % 4 == 3 else 0,
    "embedding_length_per_layer_input": 32, "ple.layers": [1], "ple.ngram_size": 3,
    "ple.heads_per_ngram": 1, "ple.conv_kernel": 4, "ple.eos_token_id": 0,
    "ple.layer_multipliers": encode_value(UINT64, [3, 5, 7]),
    "ple.head_offsets": encode_value(UINT64, [0, NGRAM_ROWS]),
    "ple.head_vocab_sizes": encode_value(UINT64, [NGRAM_ROWS] * 2),
}  # fmt: skip
FLASH_NEXT_ENDS = UNTIED | _mixer("output_hc") | {"per_layer_token_embd": (32, 2 * NGRAM_ROWS)}
FLASH_NEXT_MTP = _mixer("nextn.hc_head") | _norms("nextn.hnorm", STREAMS)
GLM_SPARSE = MLA | LOW_RANK_QUERIES | INDEXER | {
    "indexer_compressor_gate": (WIDTH, 64), "indexer_compressor_ape": (64, 4),
    "attn_kv_a_mqa": (WIDTH, 32), "attn_k_b": (64, 32, 2),
}  # fmt: skip
GLM_FLASH = V3 | SPARSE | SSM | LAYER_NORM | {
    "hyper_connection.count": 4, "hyper_connection.sinkhorn_iterations": 2,
    "hyper_connection.epsilon": 1e-6, "rope.dimension_count": 0, "attention.key_length": 32,
    "kda.head_dim": 32, "kda.gate_lower_bound": -5.0, "attention.indexer.kpool": 4,
    "attention.head_count_kv": [0, 0, 0, 1] * 3 + [1],
}  # fmt: skip


def _glm_flash(i: int) -> Shapes:
    streams = {name: shape for name, shape in _deepseek4(0).items() if name.startswith("hc_")}
    return streams | _deepseek(GLM_SPARSE if i % 4 == 3 else KDA | {"ssm_a": (2,)})(i)


FIXED_DEPTH_FAMILIES = {
    "glm-5.3-flash": Family("glm5-next", (12,), _glm_flash, GLM_FLASH, mtp=_deepseek(GLM_SPARSE)(3))
}
FAMILIES = {
    "llama": Family("llama", (32, 80), LLAMA, others=UNTIED | {"rope_freqs": (HEAD // 2,)}),
    "llama-tied": Family("llama", (16, 30), LLAMA, others={}),
    "mixtral": Family("llama", (32, 56), NORMS | ATTENTION | MOE, ROUTED),
    "mistral3": Family("mistral3", (26, 40), LLAMA, YARN | {"attention.temperature_scale": 0.1}),
    "mistral4": Family("mistral4", (36,), DEEPSEEK, V3 | YARN),
    "phi3": Family(
        "phi3",
        (32, 40),
        NORMS | ATTENTION | {"ffn_up": (WIDTH, 2 * FFN), "ffn_down": (FFN, WIDTH)},
        {"rope.scaling.original_context_length": 16},
        _norms("rope_factors_long rope_factors_short", HEAD // 2),
    ),
    "smollm3": Family("smollm3", (36,), LLAMA, others={}),
    "qwen2": Family("qwen2", (28, 80), LLAMA, others=UNTIED | {"output.bias": (VOCAB_SIZE,)}),
    "qwen2moe": Family("qwen2moe", (24, 28), NORMS | ATTENTION | QWEN_MOE, ROUTED),
    "qwen2vl": Family("qwen2vl", (28, 80), LLAMA, MROPE),
    "qwen3": Family("qwen3", (36, 64), QWEN3),
    "qwen3moe": Family("qwen3moe", (48, 94), QWEN3_MOE, ROUTED),
    "qwen3vl": Family("qwen3vl", (36, 64), QWEN3, DEEPSTACK),
    "qwen3vlmoe": Family("qwen3vlmoe", (48, 94), QWEN3_MOE, ROUTED | DEEPSTACK),
    "qwen3next": Family("qwen3next", (48,), _qwen_hybrid(QWEN_MOE, "ssm_ba"), ROUTED | SSM),
    "qwen35": Family("qwen35", (32, 64), QWEN35, SSM | MROPE, mtp=QWEN35(3)),
    "minicpm-v": Family("qwen35", (24,), QWEN35, SSM | MROPE | {"rope.section_order": "zyxt"}),
    "qwen35moe": Family("qwen35moe", (40, 60), QWEN35_MOE, ROUTED | SSM | MROPE),
    "qwen4exp": Family(
        "qwen4exp", (48,), _flash_next, FLASH_NEXT, FLASH_NEXT_ENDS | {"output_norm": ()}
    ),
    "gpt-oss": Family("gpt-oss", (24, 36), GPT_OSS, ROUTED | GPT_OSS_WINDOW | YARN),
    "gemma3": Family("gemma3", (26, 34, 48), GEMMA | ATTENTION | QK_NORMS, GEMMA_WINDOW, {}),
    "gemma4": Family("gemma4", (48, 60), _gemma4({}), GEMMA4, {"rope_freqs": (HEAD,)}),
    "gemma4-experts": Family(
        "gemma4", (30,), _gemma4(GEMMA4_MOE), GEMMA4 | ROUTED, {"rope_freqs": (HEAD,)}
    ),
    "deepseek-lite": Family("deepseek2", (26, 27), _deepseek(MLA | PLAIN_QUERIES), SHARED | LATENT),
    "deepseek-v3": Family("deepseek2", (60, 61), DEEPSEEK, V3 | YARN, mtp=DEEPSEEK(3)),
    "glm-4.7-flash": Family("deepseek2", (47,), DEEPSEEK, V3 | {"expert_gating_func": 0}),
    "deepseek32": Family("deepseek32", (61,), DSA, V3 | SPARSE, mtp=DSA(3)),
    "deepseek4": Family("deepseek4", (43,), _deepseek4, DEEPSEEK4, UNTIED | HYPER_OUTPUT),
    "kimi-linear": Family(
        "kimi-linear",
        (27,),
        lambda i: _deepseek(KDA if i % 4 < 3 else MLA | PLAIN_QUERIES)(i),
        SIGMOID | LATENT | SSM
        | {"kda.head_dim": 32, "attention.head_count_kv": lambda i: i % 4 // 3},
    ),
    "glm4moe": Family(
        "glm4moe", (46, 92), _glm, SIGMOID | {"rope.dimension_count": 16}, mtp=_glm(3)
    ),
    "glm-5": Family("glm-dsa", (78,), DSA, V3 | SPARSE | LAYER_NORM, mtp=DSA(3)),
    "glm-5.2": Family("glm-dsa", (78,), DSA, V3 | SPARSE | {"context_length": 1 << 20}),
    "minimax-m2": Family(
        "minimax-m2",
        (62,),
        QWEN3_MOE | ROUTER_BIAS | _norms("attn_q_norm", 2 * HEAD),
        ROUTED | {"expert_gating_func": 2},
    ),
    "minimax-m3": Family(
        "minimax-m3",
        (60,),
        lambda i: _deepseek(ATTENTION | QK_NORMS | (BLOCK_INDEXER if i >= 3 else {}))(i),
        SIGMOID | SPARSE_BLOCKS,
    ),
    "nemotron": Family(
        "nemotron",
        (32,),
        NORMS | ATTENTION | _mlp(gated=False) | _norms("attn_norm.bias ffn_norm.bias"),
        LAYER_NORM,
        UNTIED | _norms("output_norm.bias"),
    ),
    "nemotron_h": _nemotron("nemotron_h", 56, _mlp(gated=False), {}),
    "nemotron_h_moe": _nemotron(
        "nemotron_h_moe",
        52,
        ROUTER | ROUTER_BIAS | _mlp("_exps", EXPERTS, gated=False) | _mlp("_shexp", gated=False),
        ROUTED
        | {"expert_shared_feed_forward_length": FFN, "expert_used_count": lambda i: 1 + i % 3},
    ),
}  # fmt: skip


def inkling_layer(i: int, settings: Mapping[str, Any], *, width: int, has_window: bool) -> Shapes:
    heads = settings["attention.head_count"]
    kv_heads = settings["attention.head_count_kv"]
    head = settings["attention.key_length"]
    inner = settings["expert_feed_forward_length"]
    experts = settings["expert_count"]
    rank = settings["loop.gate_rank"]
    queries = heads * head
    keys = kv_heads * head
    shapes = _norms("ffn_res_query ffn_norm", width) | {
        "attn_q": (width, queries), "attn_k": (width, keys), "attn_v": (width, keys),
        "attn_output": (queries, width), "attn_gate": (width, queries),
        "attn_q_clip": (head, heads), "attn_sink_proj": (width, heads),
        "attn_rel": (width, 16 * heads), "attn_rel_clip": (16, heads),
        "attn_rel_bias.weight": (16, settings["attention.relative_extent"]),
        "attn_k_conv": (4, keys), "attn_v_conv": (4, keys), "attn_post_conv": (4, width),
        "ffn_post_conv": (4, width), "ffn_gate_inp": (width, experts),
        "ffn_gate_up_exps": (width, 2 * inner, experts), "ffn_down_exps": (inner, width, experts),
    }  # fmt: skip
    if has_window:
        shapes |= _norms("attn_norm", width)
    else:
        shapes |= _norms("attn_q_inp_norm attn_k_inp_norm attn_v_inp_norm", width)
        shapes |= dict.fromkeys(("attn_k_conv_proj", "attn_v_conv_proj"), (width, 4 * kv_heads))
    if i > 0:
        shapes["attn_res_query"] = (width, 1 if has_window else 3)
    if settings["loop.start"] <= i < settings["loop.end"]:
        shapes["loop_msg_query"] = (width, 4)
        for name in ("q", "k", "v", "ffn"):
            shapes[f"loop_{name}_ctrl_down"] = (2 * width, rank)
            shapes |= {f"loop_{name}_ctrl_{part}": (rank, width) for part in ("gain", "forget")}
    return shapes


INKLING = ROUTED | {
    "vocab_size": VOCAB_SIZE + 8, "vocab_size_unpadded": VOCAB_SIZE, "expert_weights_scale": 8.0,
    "attention.sliding_window": SHORT_WINDOW,
    "attention.sliding_window_pattern": lambda i: i % 2 == 0,
    "attention.qk_clip": 22.6, "attention.relative_length": 16,
    "attention.relative_extent": SHORT_WINDOW,
    "attention.relative_clip": 8.0, "attention.log_scale_floor": 8192,
    "attention.log_scale_alpha": 0.1, "activation.situ_beta": 4.0,
    "activation.situ_linear_beta": 25.0, "attn_res.block_size": 2, "shortconv.l_cache": 4,
    "rope.dimension_count": 0, "loop.start": 2, "loop.end": 6, "loop.count": 3,
    "loop.gate_rank": 32,
}  # fmt: skip
PADDED_TABLES: Shapes = dict.fromkeys(("token_embd", "output"), (WIDTH, VOCAB_SIZE + 8))
LOOPED_FAMILIES = {
    "inkling": Family(
        "inkling2_loop",
        (8,),
        lambda i: inkling_layer(i, SETTINGS | INKLING, width=WIDTH, has_window=i % 2 == 0),
        INKLING,
        PADDED_TABLES | _norms("token_embd_norm output_res_query"),
    ),
    "nanbeige": Family("nanbeige", (8,), LLAMA, {"num_loops": 2}),
}
"""Their layers run several times, so they are split only outside that loop."""

_KV_SOURCES = [2, 4, 6, 8]
_NGRAM_LAYERS = [1, 6]


def _deepseek41_layer(i: int) -> Shapes:
    v4_layer: Any = FAMILIES["deepseek4"].layer
    shapes = {name: shape for name, shape in v4_layer(3).items() if "compressor" not in name}
    if i in _KV_SOURCES:
        shapes |= {
            "attn_compressor_kv": (WIDTH, WIDTH), "attn_compressor_norm": (WIDTH,),
            "attn_compressor_gate": (WIDTH, WIDTH) if i < _KV_SOURCES[-1] else (),
            "indexer.attn_k": (WIDTH, 128), "indexer.k_norm": (128,),
            "indexer.proj": (WIDTH, 8), "indexer.attn_q_b": (WIDTH, 8 * 128),
        }  # fmt: skip
    if i in _NGRAM_LAYERS:
        shapes |= {"engram_kv": (4 * 32, 5 * WIDTH), "engram_gate": (WIDTH, 4)}
    return shapes


def _kimi_k3_layer(i: int) -> Shapes:
    linear = KDA | {"ssm_a": (2,), "ssm_g_a": (), "ssm_g_b": (), "ssm_g": (WIDTH, 64)}
    attention = MLA | LOW_RANK_QUERIES if i % 4 == 3 else linear
    return _deepseek(attention)(i) | _norms("attn_res_score ffn_res_score")


WIDE_CUT_FAMILIES = {
    "deepseek41": Family(
        "deepseek41",
        (12,),
        _deepseek41_layer,
        DEEPSEEK4 | {
            "hash_layer_count": 0, "attention.compress_ratios": [0] * 2 + [2] * 6 + [1] * 4,
            "attention.kv_source_layers": encode_value(UINT32, _KV_SOURCES),
            "attention.indexer.source_layers": encode_value(UINT32, _KV_SOURCES),
            "attention.indexer.candidate_source_layer": encode_value(INT32, _KV_SOURCES[-1]),
            "attention.indexer.candidate_top_k_blocks": 8, "attention.indexer.top_k": 16,
            "attention.indexer.candidate_block_size": 8, "attention.indexer.head_count": 8,
            "ple.layers": encode_value(UINT32, _NGRAM_LAYERS), "ple.ngram_size": 3,
            "ple.heads_per_ngram": 2, "embedding_length_per_layer_input": 32,
            "ple.layer_multipliers": encode_value(UINT64, [*range(3, 15, 2)]),
            "ple.head_offsets": encode_value(UINT64, [*range(0, 808, 101)]),
            "ple.head_vocab_sizes": encode_value(UINT64, [101] * 8),
            "engram.pad_token_id": 2, "engram.token_map": [*range(VOCAB_SIZE)],
        },
        UNTIED | {"per_layer_token_embd": (32, 808)},
    ),
    "kimi-k3": Family(
        "kimi-k3",
        (12,),
        _kimi_k3_layer,
        V3 | SSM | SPARSE | {
            "kda.head_dim": 32, "attention.head_count_kv": lambda i: int(i % 4 == 3),
            "attn_res.block_size": 4, "activation.situ_beta": 4.0,
            "activation.situ_linear_beta": 25.0,
        },
        UNTIED | _norms("output_res_score"),
    ),
}  # fmt: skip
"""Several tensors cross their cuts."""


def short_window(family: str) -> dict[str, int]:
    """Return settings that replace a family's real window with one that a short text exceeds."""
    key = "attention.sliding_window"
    return {key: SHORT_WINDOW} if key in FAMILIES[family].settings else {}


def tiny_gguf(
    family: str,
    layers: int,
    directory: Path,
    settings: Mapping[str, Any] = {},
    special: tuple[str, ...] = (),
    template: str = TEMPLATE,
) -> Path:
    """Write `directory/model.gguf`, with a byte-level BPE tokenizer and the ChatML template.

    `settings` replace the family's, such as `context_length`. `special` are further special tokens.
    """
    families = FAMILIES | LOOPED_FAMILIES | FIXED_DEPTH_FAMILIES | WIDE_CUT_FAMILIES
    architecture, _, layer, defaults, others, mtp = families[family]
    blocks = [layer(i) if callable(layer) else layer for i in range(layers)]
    blocks += [MTP | mtp] if mtp else []
    counts = {"block_count": len(blocks)} | ({"nextn_predict_layers": 1} if mtp else {})
    metadata: dict[str, Any] = {"general.architecture": architecture}
    for name, value in {**SETTINGS, **counts, **defaults, **settings}.items():
        per_layer = [value(i) for i in range(len(blocks))] if callable(value) else value
        metadata[f"{architecture}.{name}"] = per_layer
    tokens = [*BYTES, *(merge.replace(" ", "") for merge in MERGES)]
    controls = [*SPECIAL, *special]
    padding = [f"[PAD{i}]" for i in range(len(tokens) + len(controls), VOCAB_SIZE)]
    metadata |= {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "smollm",
        "tokenizer.ggml.tokens": [*tokens, *controls, *padding],
        "tokenizer.ggml.token_type": [1] * len(tokens) + [3] * len(controls) + [5] * len(padding),
        "tokenizer.ggml.merges": MERGES,
        "tokenizer.ggml.bos_token_id": len(tokens),
        "tokenizer.ggml.eos_token_id": len(tokens) + 2,
        "tokenizer.ggml.add_bos_token": False,
        "tokenizer.chat_template": template,
    }
    shapes = {"token_embd": (WIDTH, VOCAB_SIZE), "output_norm": (WIDTH,), **others}
    for index, block in enumerate(blocks):
        shapes |= {f"blk.{index}.{name}": shape for name, shape in block.items()}
        if block.get("ffn_gate_tid2eid"):  # It lists as many experts as a token uses.
            num_used = metadata[f"{architecture}.expert_used_count"]
            shapes[f"blk.{index}.ffn_gate_tid2eid"] = (num_used, VOCAB_SIZE)
    return write_gguf(directory / "model.gguf", metadata, {k: v for k, v in shapes.items() if v})


def write_gguf(path: Path, metadata: Mapping[str, Any], shapes: Shapes) -> Path:
    """Write a file with random tensors: matrices in 16 bits, and the others in 32."""
    rng, arrays = np.random.default_rng(0), {}
    for name, shape in shapes.items():
        values = rng.standard_normal(shape[::-1], np.float32)
        if name.endswith("ssm_a"):
            values = -np.exp(values - 2)
        elif name.endswith("tid2eid"):  # the experts of each token
            values = rng.random((shape[1], EXPERTS)).argsort()[:, : shape[0]].astype(np.int32)
        elif name.endswith("bias"):
            values *= 0.1
        elif len(shape) == 1 or "norm" in name or name.endswith("ssm_d"):
            values = 1 + 0.1 * values
        else:
            values *= shape[0] ** -0.5
            if not _FLOAT32_MATRICES.search(name):
                values = values.astype(np.float16)
        named = ".weight" in name or name.endswith(
            ("bias", ".scale", "ssm_a", "ssm_d", "img_break", "_conv_base")
        )
        arrays[name if named else f"{name}.weight"] = values
    path.parent.mkdir(parents=True, exist_ok=True)
    write_file(path, metadata, arrays)
    return path
