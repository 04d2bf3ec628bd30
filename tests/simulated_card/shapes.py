"""Writes sparse GGUF files with the shapes of real models, for a card that computes nothing.

Depth, widths, KV cache, recurrent state and vocabulary size are real. A daemon reads every byte of
a model, so the weights are kept small: few bits, few experts, and few MLPs of full width. Only
`write_real_size` has them all, for a card that reads no weights.
"""

import itertools
import random
import re
import string
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from pxd.models.catalog import catalog
from pxd.models.formats.gguf import (
    TYPES,
    GgufHeader,
    GgufTensor,
    encode_header,
    encode_metadata,
    encode_value,
)
from scripts.packaging.llama_cpp_source import llama_cpp_source
from tests.backends.llama_cpp.tiny import (
    BYTES,
    DEEPSEEK4,
    FLASH_NEXT,
    INKLING,
    INT32,
    SPECIAL,
    TEMPLATE,
    UINT32,
    UINT64,
    Shapes,
    inkling_layer,
)

Config = dict[str, Any]

NUM_EXPERTS = 16
MAX_DENSE_MLP = 8192
"""All MLPs of a dense Qwen have one width. The 27B's own would make a file of 4 GB."""
I32 = 26
F32, Q4_0, Q1_0 = 0, 2, 41  # of `ggml_type`
Q8_0, Q2_K, Q3_K, Q4_K, Q5_K, Q6_K = 8, 10, 11, 12, 13, 14
Q5_0, IQ2_XXS, IQ4_NL, MXFP4 = 6, 16, 20, 39
NGRAM_TABLE = "per_layer_token_embd"
TEMPLATES = {
    "qwen35": "Qwen3.5-4B",
    "qwen35moe": "Qwen3.5-4B",
    "qwen4exp": "Qwen3.5-4B",
    "inkling2_loop": "thinkingmachines-Inkling-2-Small",
    "gemma4": "google-gemma-4-31B-it",
    "gpt-oss": "openai-gpt-oss-120b",
    "deepseek4": "deepseek-ai-DeepSeek-V4-Flash-0731",
    "deepseek41": "deepseek-ai-DeepSeek-V4-Flash-0731",  # llama.cpp lacks its own.
}
FIRST_TOKEN = [*SPECIAL, *BYTES].index("I")
"""Templates trim an answer, so one that begins with a space would not be found in the cache."""
WORDS = [
    "".join(letters)
    for length in (1, 2, 3)
    for letters in itertools.product(string.ascii_lowercase, repeat=length)
]
"""After a space, each of these is one token."""


class ModelShape(NamedTuple):
    architecture: str
    width: int
    vocab_size: int
    settings: dict[str, Any]
    layers: list[Shapes]
    other_tensors: Shapes


def _vectors(names: str, size: int) -> Shapes:
    return dict.fromkeys(names.split(), (size,))


def _attention(width: int, queries: int, keys: int) -> Shapes:
    return {
        "attn_q": (width, queries),
        "attn_k": (width, keys),
        "attn_v": (width, keys),
        "attn_output": (queries, width),
    }


def _mlp(width: int, inner: int, suffix: str = "") -> Shapes:
    return {
        f"ffn_gate{suffix}": (width, inner),
        f"ffn_up{suffix}": (width, inner),
        f"ffn_down{suffix}": (inner, width),
    }


def _experts(width: int, inner: int, count: int) -> Shapes:
    stacked = {name: (*shape, count) for name, shape in _mlp(width, inner, "_exps").items()}
    return stacked | {"ffn_gate_inp": (width, count)}


def _gemma4(config: Config, *, real_size: bool = False) -> ModelShape:
    width = config["hidden_size"]
    heads = config["num_attention_heads"]
    has_window = [kind == "sliding_attention" for kind in config["layer_types"]]
    kv_heads = [
        config["num_key_value_heads" if is_windowed else "num_global_key_value_heads"]
        for is_windowed in has_window
    ]
    mlp_widths = [config["intermediate_size"]] * len(has_window)
    if not real_size:
        mlp_widths[2:] = [128] * (len(has_window) - 2)
    settings = {
        "context_length": config["max_position_embeddings"],
        "feed_forward_length": mlp_widths,
        "embedding_length_per_layer_input": 0,
        "attention.head_count": heads,
        "attention.head_count_kv": kv_heads,
        "attention.key_length": 512,
        "attention.value_length": 512,
        "attention.key_length_swa": 256,
        "attention.value_length_swa": 256,
        "attention.sliding_window": config["sliding_window"],
        "attention.sliding_window_pattern": has_window,
        "rope.dimension_count_swa": 256,
    }
    common = _vectors("attn_norm ffn_norm post_attention_norm post_ffw_norm", width)
    if config.get("enable_moe_block"):
        inner = config["moe_intermediate_size"]
        num_experts = config["num_experts"] if real_size else NUM_EXPERTS
        common |= _experts(width, inner, num_experts)
        common |= _vectors("ffn_gate_inp.scale pre_ffw_norm_2", width)
        common |= _vectors("post_ffw_norm_1 post_ffw_norm_2", width)
        settings |= _expert_settings(inner, config["top_k_experts"], num_experts)
    layers = []
    for index, is_windowed in enumerate(has_window):
        head = 256 if is_windowed else 512
        attention = _attention(width, heads * head, kv_heads[index] * head)
        attention |= _vectors("attn_q_norm attn_k_norm", head)
        layers.append(common | attention | _mlp(width, mlp_widths[index]))
    vocab_size = config["vocab_size"]
    return ModelShape("gemma4", width, vocab_size, settings, layers, {"rope_freqs": (256,)})


def _expert_settings(inner: int, num_active: int, count: int) -> dict[str, int]:
    return {
        "expert_count": count,
        "expert_used_count": num_active,
        "expert_feed_forward_length": inner,
    }


def _qwen3(config: Config) -> ModelShape:
    """Qwen3 in its real size, dense or with experts."""
    width = config["hidden_size"]
    head = config["head_dim"]
    settings = {
        "context_length": config["max_position_embeddings"],
        "feed_forward_length": config["intermediate_size"],
        "attention.head_count": config["num_attention_heads"],
        "attention.head_count_kv": config["num_key_value_heads"],
        "attention.key_length": head,
        "attention.value_length": head,
        "rope.freq_base": config["rope_parameters"]["rope_theta"],
    }
    layer = _vectors("attn_norm ffn_norm", width) | _vectors("attn_q_norm attn_k_norm", head)
    queries = head * config["num_attention_heads"]
    layer |= _attention(width, queries, head * config["num_key_value_heads"])
    if num_experts := config.get("num_experts"):
        inner = config["moe_intermediate_size"]
        layer |= _experts(width, inner, num_experts)
        settings |= _expert_settings(inner, config["num_experts_per_tok"], num_experts)
    else:
        layer |= _mlp(width, config["intermediate_size"])
    vocab_size = config["vocab_size"]
    layers = [layer] * config["num_hidden_layers"]
    architecture = "qwen3moe" if num_experts else "qwen3"
    output: Shapes = {"output": (width, vocab_size)}
    return ModelShape(architecture, width, vocab_size, settings, layers, output)


def _qwen35(config: Config, *, mtp: bool = True, real_size: bool = False) -> ModelShape:
    """Qwen3.5 and its successors, dense or with experts."""
    width = config["hidden_size"]
    vocab_size = config["vocab_size"]
    queries = 256 * config["num_attention_heads"]
    linear_heads = config["linear_num_value_heads"]
    linear_values = 128 * linear_heads
    linear_qkv = linear_values + 2 * 128 * config["linear_num_key_heads"]
    inner = config.get("moe_intermediate_size") or config["intermediate_size"]
    if not real_size:
        inner = min(inner, MAX_DENSE_MLP)
    settings = {
        "context_length": config["max_position_embeddings"],
        "feed_forward_length": inner,
        "attention.head_count": config["num_attention_heads"],
        "attention.head_count_kv": config["num_key_value_heads"],
        "attention.key_length": 256,
        "attention.value_length": 256,
        "ssm.conv_kernel": 4,
        "ssm.inner_size": linear_values,
        "ssm.state_size": 128,
        "ssm.time_step_rank": linear_heads,
        "ssm.group_count": config["linear_num_key_heads"],
        "rope.dimension_count": 64,
        "rope.dimension_sections": [11, 11, 10, 0],
    }
    common = _vectors("attn_norm post_attention_norm", width)
    if "num_experts" in config:
        architecture = "qwen35moe"
        num_experts = config["num_experts"] if real_size else NUM_EXPERTS
        common |= _experts(width, inner, num_experts) | _mlp(width, inner, "_shexp")
        common |= _vectors("ffn_gate_inp_shexp", width)
        settings |= _expert_settings(inner, config["num_experts_per_tok"], num_experts)
    else:
        architecture = "qwen35"
        common |= _mlp(width, inner)
    full = common | _attention(width, queries, 256 * config["num_key_value_heads"])
    full |= _vectors("attn_q_norm attn_k_norm", 256)
    full["attn_q"] = (width, 2 * queries)  # Half of it is a gate.
    linear = common | {
        "attn_qkv": (width, linear_qkv),
        "attn_gate": (width, linear_values),
        "ssm_conv1d": (4, linear_qkv),
        "ssm_dt.bias": (linear_heads,),
        "ssm_a": (linear_heads,),
        "ssm_norm": (128,),
        "ssm_out": (linear_values, width),
        "ssm_alpha": (width, linear_heads),
        "ssm_beta": (width, linear_heads),
    }
    layers = [full if kind == "full_attention" else linear for kind in config["layer_types"]]
    if mtp:
        settings["nextn_predict_layers"] = 1
        norms = _vectors("nextn.enorm nextn.hnorm", width)
        layers.append(full | norms | {"nextn.eh_proj": (2 * width, width)})
    output: Shapes = {"output": (width, vocab_size)}
    return ModelShape(architecture, width, vocab_size, settings, layers, output)


def _mixer(prefix: str, streams: int, rank: int) -> Shapes:
    return {
        f"{prefix}_norm": (streams,),
        f"{prefix}_down": (streams, rank),
        f"{prefix}_up": (rank, streams),
    }


def _flash_next(config: Config, *, real_size: bool = False) -> ModelShape:
    """Qwen3.8-Flash-Next. Its table of n-grams has its real size in any case."""
    qwen = _qwen35(config, mtp=False, real_size=real_size)
    width = qwen.width
    streams = 4 * width
    num_rows = 20_000_000
    layers = []
    for old in qwen.layers:
        layer = {k: v for k, v in old.items() if k not in ("attn_norm", "post_attention_norm")}
        for prefix in ("hc_attn", "hc_ffn"):
            layer |= _mixer(prefix, streams, 320) | {f"{prefix}_inject": (streams, 4)}
        if "attn_q" in layer:
            layer |= {"indexer.q_proj": (width, 512), "indexer.k_proj": (width, 128)}
            layer |= _vectors("indexer.q_norm indexer.k_norm", 128)
        layers.append(layer)
    layers[1] |= _vectors("ple_norm_key ple_norm_query ple_norm_conv", streams)
    layers[1] |= {"ple_key": (width, streams), "ple_value": (width, width)}
    layers[1]["ple_conv1d"] = (4, streams)
    settings = FLASH_NEXT | qwen.settings
    settings |= {
        "expert_shared_feed_forward_length": config["moe_intermediate_size"],
        "hyper_connection.low_rank": 320,
        "attention.indexer.head_count": 4,
        "attention.indexer.key_length": 128,
        "attention.indexer.top_k": 2048,
        "attention.compress_ratios": [4 if "attn_q" in layer else 0 for layer in layers],
        "embedding_length_per_layer_input": 160,
        "ple.heads_per_ngram": 8,
        "ple.head_offsets": encode_value(UINT64, [num_rows * head for head in range(16)]),
        "ple.head_vocab_sizes": encode_value(UINT64, [num_rows] * 16),
    }
    tables = qwen.other_tensors | _mixer("output_hc", streams, 320)
    tables |= {"output_norm": (), NGRAM_TABLE: (160, 16 * num_rows)}
    return ModelShape("qwen4exp", width, qwen.vocab_size, settings, layers, tables)


def _inkling_mini(*, real_size: bool = False) -> ModelShape:
    """Inkling-2-Mini. Its middle half runs three times, and its tables have unused rows."""
    width = 2304
    inner = 1152
    vocab_size = 200_058
    num_rows = 201_024
    experts = 128 if real_size else NUM_EXPERTS
    has_window = [index % 6 < 5 for index in range(24)]
    settings = INKLING | _expert_settings(inner, 8, experts)
    settings |= {
        "context_length": 1 << 20,
        "feed_forward_length": inner,
        "vocab_size": num_rows,
        "vocab_size_unpadded": vocab_size,
        "attention.head_count": 24,
        "attention.head_count_kv": 8,
        "attention.key_length": 128,
        "attention.value_length": 128,
        "attention.sliding_window": 1024,
        "attention.relative_extent": 1024,
        "attention.sliding_window_pattern": has_window,
        "attn_res.block_size": 6,
        "loop.start": 6,
        "loop.end": 18,
        "loop.gate_rank": 64,
    }
    layers = [
        inkling_layer(index, settings, width=width, has_window=is_windowed)
        for index, is_windowed in enumerate(has_window)
    ]
    tables: Shapes = dict.fromkeys(("token_embd", "output"), (width, num_rows))
    tables |= _vectors("token_embd_norm output_res_query", width)
    return ModelShape("inkling2_loop", width, vocab_size, settings, layers, tables)


def _small_hybrid() -> ModelShape:
    """Eight layers of Qwen3.6-35B, with a small vocabulary and context, for quick tests."""
    qwen = _qwen35(_text_config("qwen3.6:35b"), mtp=False)
    vocab_size = 20_000
    return qwen._replace(
        vocab_size=vocab_size,
        settings=qwen.settings | {"context_length": 8192},
        layers=qwen.layers[:8],
        other_tensors={"output": (qwen.width, vocab_size)},
    )


def _gpt_oss(config: Config, *, real_size: bool = False) -> ModelShape:
    width = 2880
    vocab_size = 201_088
    experts = config["num_local_experts"] if real_size else 4
    layer = _vectors("attn_norm post_attention_norm attn_output.bias", width)
    layer |= _attention(width, 4096, 512) | _experts(width, width, experts)
    layer |= {"attn_sinks": (64,), "ffn_gate_inp.bias": (experts,)}
    layer |= {f"ffn_{name}_exps.bias": (width, experts) for name in ("gate", "up", "down")}
    settings = {
        "context_length": 131_072,
        "feed_forward_length": width,
        "attention.head_count": 64,
        "attention.head_count_kv": 8,
        "attention.key_length": 64,
        "attention.value_length": 64,
        "attention.sliding_window": 128,
        "expert_count": experts,
        "expert_used_count": 4,
        "expert_feed_forward_length": width,
    }
    output: Shapes = {"output": (width, vocab_size)}
    layers = [layer] * config["num_hidden_layers"]
    return ModelShape("gpt-oss", width, vocab_size, settings, layers, output)


def _compressor(prefix: str, width: int, ratio: int, head: int) -> Shapes:
    inner = 2 * head if ratio == 4 else head  # Groups of four overlap.
    return {
        f"{prefix}_compressor_kv": (width, inner),
        f"{prefix}_compressor_gate": (width, inner),
        f"{prefix}_compressor_ape": (inner, ratio),
        f"{prefix}_compressor_norm": (head,),
    }


def _hyper_connection(prefix: str, width: int, mixes: int, scales: int) -> Shapes:
    return {
        f"{prefix}_fn": (4 * width, mixes),
        f"{prefix}_base": (mixes,),
        f"{prefix}_scale": (scales,),
    }


def _deepseek_v4_layer(width: int, *, query_rank: int, inner: int, experts: int) -> Shapes:
    layer = _vectors("attn_norm ffn_norm", width) | {
        "attn_sinks": (64,),
        "attn_q_a": (width, query_rank),
        "attn_q_a_norm": (query_rank,),
        "attn_q_b": (query_rank, 64 * 512),
        "attn_kv": (width, 512),
        "attn_kv_a_norm": (512,),
        "attn_output_a": (4096, 8192),
        "attn_output_b": (8192, width),
        "exp_probs_b.bias": (experts,),
    }
    layer |= _experts(width, inner, experts) | _mlp(width, inner, "_shexp")
    layer |= _hyper_connection("hc_attn", width, 24, 3) | _hyper_connection("hc_ffn", width, 24, 3)
    return layer


def _deepseek_v4_flash(*, real_size: bool = False) -> ModelShape:
    width = 4096
    vocab_size = 129_280
    experts = 256 if real_size else 6
    plain = _deepseek_v4_layer(width, query_rank=1024, inner=2048, experts=experts)
    indexer = _compressor("indexer", width, 4, 128)
    indexer |= {"indexer.proj": (width, 64), "indexer.attn_q_b": (1024, 64 * 128)}
    layer_by_ratio = {
        0: plain,
        4: plain | _compressor("attn", width, 4, 512) | indexer,
        128: plain | _compressor("attn", width, 128, 512),
    }
    ratios = [0, 0, *[4, 128] * 20, 4]
    settings = DEEPSEEK4 | {
        "context_length": 1 << 20,
        "attention.head_count": 64,
        "attention.head_count_kv": 1,
        "attention.key_length": 512,
        "attention.value_length": 512,
        "attention.q_lora_rank": 1024,
        "attention.output_group_count": 8,
        "attention.output_lora_rank": 1024,
        "attention.indexer.head_count": 64,
        "attention.compress_ratios": ratios,
        "rope.dimension_count": 64,
        "expert_count": experts,
        "expert_used_count": 6,
        "expert_feed_forward_length": 2048,
        "hyper_connection.sinkhorn_iterations": 20,
    }
    layers = [layer_by_ratio[ratio] for ratio in ratios]
    for index in range(3):  # These choose their experts by the token.
        layers[index] = layers[index] | {"ffn_gate_tid2eid": (6, vocab_size)}
        del layers[index]["exp_probs_b.bias"]
    output = _hyper_connection("output_hc", width, 4, 1) | {"output": (width, vocab_size)}
    return ModelShape("deepseek4", width, vocab_size, settings, layers, output)


def _deepseek_v41_flash(*, real_size: bool = False) -> ModelShape:
    """Four layers have KV, which the layers after them share. The table of n-grams is full size."""
    v4 = _deepseek_v4_flash()
    width = 5120
    experts = 384 if real_size else 6
    kv_sources = [2, 8, 14, 20]
    indexers = [*kv_sources, 24, 28, 32, 36]
    ngram_layers = [1, 14]
    rows_per_head = 16_000_000
    ratios = [0] * 2 + [2] * 18 + [1] * 20
    plain = _deepseek_v4_layer(width, query_rank=1280, inner=2304, experts=experts)
    layers = [dict(plain) for _ in ratios]
    for index in kv_sources:
        layers[index] |= {
            "attn_compressor_kv": (width, 512),
            "attn_compressor_gate": (width, 512) if ratios[index] > 1 else (),
            "attn_compressor_norm": (512,),
            "indexer.attn_k": (512, 128),
            "indexer.k_norm": (128,),
        }
    for index in indexers:
        layers[index] |= {"indexer.proj": (width, 32), "indexer.attn_q_b": (1280, 32 * 128)}
    for index in ngram_layers:
        layers[index] |= {"engram_kv": (24 * 256, 5 * width), "engram_gate": (width, 4)}
    settings = v4.settings | _expert_settings(2304, 6, experts)
    settings |= {
        "hash_layer_count": 0,
        "embedding_length_out": 4 * width,
        "embedding_length_per_layer_input": 256,
        "attention.q_lora_rank": 1280,
        "attention.compress_ratios": [*ratios, 0, 0, 0],  # The last three are its drafter's.
        "attention.kv_source_layers": encode_value(UINT32, kv_sources),
        "attention.indexer.head_count": 32,
        "attention.indexer.source_layers": encode_value(UINT32, indexers),
        "attention.indexer.candidate_source_layer": encode_value(INT32, kv_sources[-1]),
        "attention.indexer.candidate_top_k_blocks": 2048,
        "attention.indexer.candidate_block_size": 8,
        "ple.layers": encode_value(UINT32, ngram_layers),
        "ple.ngram_size": 4,
        "ple.heads_per_ngram": 8,
        "ple.layer_multipliers": encode_value(UINT64, [*range(3, 19, 2)]),
        "ple.head_offsets": encode_value(UINT64, [rows_per_head * head for head in range(48)]),
        "ple.head_vocab_sizes": encode_value(UINT64, [rows_per_head] * 48),
        "engram.pad_token_id": 2,
        "engram.token_map": [*range(v4.vocab_size)],
    }
    tables: Shapes = {"output": (width, v4.vocab_size), NGRAM_TABLE: (256, 768_022_850)}
    return ModelShape("deepseek41", width, v4.vocab_size, settings, layers, tables)


def _text_config(name: str) -> Config:
    """Return the config.json of a catalog model's language model."""
    [config] = (entry.config for entry in catalog() if entry.name == name)
    return config.get("text_config", config)


def catalog_shape(name: str, *, real_size: bool = False) -> ModelShape | None:
    """Return the shape of a model of pxd's catalog; None if its family is not written here."""
    config = _text_config(name)
    match config.get("model_type"):
        case "qwen3_5_text" | "qwen3_5_moe_text":
            return _qwen35(config, real_size=real_size)
        case "gemma4_text" if not config["num_kv_shared_layers"]:
            return _gemma4(config, real_size=real_size)
        case "gpt_oss":
            return _gpt_oss(config, real_size=real_size)
        case "deepseek_v4":
            return _deepseek_v4_flash(real_size=real_size)
        case "deepseek_v41_text":
            return _deepseek_v41_flash(real_size=real_size)
        case "qwen4_exp_text":
            return _flash_next(config, real_size=real_size)
        case "inkling2_loop_text":
            return _inkling_mini(real_size=real_size)
    return None


SHAPES = {
    "gemma4-31b": _gemma4(_text_config("gemma4:31b")),
    "qwen3.6-35b": _qwen35(_text_config("qwen3.6:35b"), mtp=False),
    "qwen3.6-35b-mtp": _qwen35(_text_config("qwen3.6:35b")),
    "gpt-oss-20b": _gpt_oss(_text_config("gpt-oss:20b")),
    "deepseek-v4-flash": _deepseek_v4_flash(),
    "small-hybrid": _small_hybrid(),
}


def random_text(num_tokens: int, seed: int = 0) -> str:
    """Return a text that has exactly `num_tokens` tokens in these models' vocabulary."""
    return "".join(f" {word}" for word in random.Random(seed).choices(WORDS, k=num_tokens))


def tokenizer_metadata(vocab_size: int, template: str) -> dict[str, Any]:
    """Describe a byte-level BPE tokenizer with the template's markers. `Ġ` stands for a space."""
    markers = set(re.findall(r"<[|\uff5c][^<>\s]+>|<\w+\|>|</?think>", template)) - set(SPECIAL)
    special = {*SPECIAL, *markers}
    tokens = [*SPECIAL, *BYTES, *(f"Ġ{word}" for word in WORDS), *sorted(markers)]
    tokens += [f"[{index}]" for index in range(len(tokens), vocab_size)]
    return {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "smollm",
        "tokenizer.ggml.tokens": tokens,
        "tokenizer.ggml.token_type": [3 if token in special else 1 for token in tokens],
        "tokenizer.ggml.merges": [f"Ġ{word[:-1]} {word[-1]}" for word in WORDS],
        "tokenizer.ggml.bos_token_id": tokens.index("<|endoftext|>"),
        "tokenizer.ggml.eos_token_id": tokens.index("<|im_end|>"),
        "tokenizer.ggml.mask_token_id": tokens.index("<|endoftext|>"),
        "tokenizer.ggml.add_bos_token": False,
        "tokenizer.chat_template": template,
    }


def _smallest_type(name: str, shape: tuple[int, ...]) -> int:
    if name.endswith("tid2eid"):
        return I32
    if name == NGRAM_TABLE:
        # As in the catalog's files. Flash-Next's rows are too short for Q5_K.
        return IQ4_NL if shape[0] % TYPES[Q5_K].block_values else Q5_K
    if len(shape) == 1 or shape[0] % 32 or name.endswith(("bias", "ape", "_clip", "_query")):
        return F32
    return Q1_0 if shape[0] % 128 == 0 else Q4_0


def write_shape(name: str, directory: Path) -> Path:
    """Write `directory/NAME.gguf` for one of `SHAPES`, with the ChatML template."""
    return write_sparse_gguf(SHAPES[name], directory / f"{name}.gguf")


def write_real_size(name: str, path: Path, size: int | None = None) -> Path:
    """Write a model of the catalog with its chat template, as a usual Q4 or in `size` bytes."""
    model = catalog_shape(name, real_size=True)
    assert model is not None, f"the family of {name} is not written here"
    has_experts = "expert_count" in model.settings
    tensors = {
        tensor: GgufTensor(shape, _type_in_q4(tensor, shape, has_experts=has_experts))
        for tensor, shape in _list_tensors(model).items()
    }
    if size:
        tensors |= _requantize(tensors, size)
    template = llama_cpp_source() / "models/templates" / f"{TEMPLATES[model.architecture]}.jinja"
    return write_sparse_gguf(model, path, template.read_text(), lambda key, _: tensors[key].type)


def write_qwen(config: Config, path: Path) -> Path:
    """Write a Qwen3 or a hybrid successor from its config.json, as a usual Q4 without a drafter."""
    is_hybrid = "layer_types" in config
    model = _qwen35(config, mtp=False, real_size=True) if is_hybrid else _qwen3(config)
    choose_type = partial(_type_in_q4, has_experts="num_experts" in config)
    return write_sparse_gguf(model, path, choose_type=choose_type)


def write_draft_file(name: str, model_file: Path) -> None:
    """Write the draft file of Flash-Next or DeepSeek V4 beside it, in about its real size."""
    model = catalog_shape(name, real_size=True)
    assert model is not None
    width = model.width
    if model.architecture == "qwen4exp":
        prefix = "mtp"
        settings = {key: value for key, value in model.settings.items() if "ple." not in key}
        settings["attention.compress_ratios"] = [*settings["attention.compress_ratios"], 4]
        settings["nextn_predict_layers"] = 1
        head = model.layers[3] | _mixer("nextn.hc_head", 4 * width, 320)
        head |= {"nextn.eh_proj": (2 * width, width), "nextn.enorm": (width,)}
        layers: list[Shapes] = [*[{}] * len(model.layers), head | {"nextn.hnorm": (4 * width,)}]
        others: Shapes = {"output": (width, model.vocab_size), "output_norm": ()}
    elif model.architecture == "deepseek4":
        prefix = "dspark"
        model = model._replace(architecture="dflash")
        settings = model.settings | {"block_size": 5, "target_layers": [41, 42, 43]}
        settings["attention.compress_ratios"] = [0] * 3
        layers = [{k: v for k, v in model.layers[3].items() if "compressor" not in k}] * 3
        others = model.other_tensors | {"token_embd": (), "output": ()}
        others |= {"fc": (3 * width, width), "enc.output_norm": (width,)}
        others |= dict.fromkeys(("markov_w1", "markov_w2"), (256, model.vocab_size))
    else:
        return
    drafter = model._replace(settings=settings, layers=layers, other_tensors=others)
    write_sparse_gguf(
        drafter,
        model_file.with_name(f"{prefix}-{model_file.name}"),
        choose_type=lambda *tensor: F32 if _smallest_type(*tensor) == F32 else Q4_0,
    )


def _type_in_q4(name: str, shape: tuple[int, ...], *, has_experts: bool) -> int:
    if name == NGRAM_TABLE or _smallest_type(name, shape) == I32:
        return _smallest_type(name, shape)
    if _smallest_type(name, shape) == F32 or name.endswith("gate_inp"):
        return F32
    if has_experts and "_exps" not in name:
        return Q8_0
    if shape[0] % TYPES[Q4_K].block_values:
        return MXFP4
    if re.search("ffn_gate|ffn_up|token_embd", name):
        return Q4_K
    return Q6_K if name == "output" else Q5_K


def _requantize(tensors: dict[str, GgufTensor], size: int) -> dict[str, GgufTensor]:
    """Return the tensors of under eight bits, in types with which all together have `size`."""
    fixed = (I32, F32, Q8_0)
    chosen = {name: old for name, old in tensors.items() if old.type not in fixed}
    chosen.pop(NGRAM_TABLE, None)
    excess = sum(tensor.nbytes for tensor in tensors.values()) - size
    factor = 1 - excess / sum(tensor.nbytes for tensor in chosen.values())
    budget = 0.0  # Each tensor makes up for the rounding of those before it.
    for name, tensor in chosen.items():
        budget += factor * tensor.nbytes
        options = (
            GgufTensor(tensor.shape, kind)
            for kind in (IQ2_XXS, Q2_K, Q3_K, MXFP4, Q4_K, Q5_0, Q6_K, Q8_0)
            if tensor.shape[0] % TYPES[kind].block_values == 0
        )
        chosen[name] = min(options, key=lambda option: abs(option.nbytes - budget))
        budget -= chosen[name].nbytes
    return chosen


def _list_tensors(model: ModelShape) -> Shapes:
    shapes: Shapes = {"token_embd": (model.width, model.vocab_size), "output_norm": (model.width,)}
    shapes |= model.other_tensors
    for index, layer in enumerate(model.layers):
        shapes |= {f"blk.{index}.{tensor}": shape for tensor, shape in layer.items()}
    return {name: shape for name, shape in shapes.items() if shape}


def write_sparse_gguf(
    model: ModelShape,
    path: Path,
    template: str = TEMPLATE,
    choose_type: Callable[[str, tuple[int, ...]], int] = _smallest_type,
) -> Path:
    """Write a GGUF file of which only the header takes disk space. Returns `path`."""
    settings = model.settings | {
        "block_count": len(model.layers),
        "embedding_length": model.width,
        "attention.layer_norm_rms_epsilon": 1e-6,
    }
    metadata = {"general.architecture": model.architecture}
    metadata |= tokenizer_metadata(model.vocab_size, template)
    metadata |= {f"{model.architecture}.{key}": value for key, value in settings.items()}

    tensors = {}
    for tensor, shape in _list_tensors(model).items():
        suffix = "" if tensor.endswith(("bias", "ssm_a", ".scale", ".weight")) else ".weight"
        tensors[tensor + suffix] = GgufTensor(shape, choose_type(tensor, shape))

    return write_header(GgufHeader(encode_metadata(metadata), tensors), path)


def write_header(header: GgufHeader, path: Path) -> Path:
    """Write a GGUF file whose tensors are a hole. Returns `path`."""
    data, offsets = encode_header(header)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.write(data)
        file.truncate(offsets[-1])
    return path
