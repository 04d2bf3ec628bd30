"""Describes a model from its configuration. It can be split before any layer."""

import json
from pathlib import Path
from types import SimpleNamespace

from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.worker.loading.model_files import build_description, kv_bits_error, open_files


def describe(path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> ModelDescription:
    if variant.kv_bits != 16:
        raise kv_bits_error("the toy keeps float32")
    checkpoint, hf = open_files(path, variant), read_config(path)
    return build_description(
        checkpoint,
        hidden_size=hf.hidden_size,
        context=hf.max_position_embeddings,
        kv_bytes_per_token=(hf.kv_bytes,) * checkpoint.layers,
        splits=tuple(range(1, checkpoint.layers)),
    )


def read_config(path: Path) -> SimpleNamespace:
    """config.json, and `kv_bytes` for one token in one layer."""
    config = json.loads((path / "config.json").read_text())
    hf = SimpleNamespace(**config | config.get("rope_parameters", {}))
    if hf.model_type not in ("llama", "qwen3"):
        raise ExecutorError(f"the toy backend cannot run {hf.model_type}")
    hf.kv_bytes = 2 * hf.num_key_value_heads * hf.head_dim * 4
    return hf


def shapes_of(hf: SimpleNamespace, layers: range) -> dict[str, tuple[int, ...]]:
    """The weights that a stage needs."""
    hidden, inner = hf.hidden_size, hf.intermediate_size
    q, kv = hf.num_attention_heads * hf.head_dim, hf.num_key_value_heads * hf.head_dim
    layer = {"input_layernorm": (hidden,), "post_attention_layernorm": (hidden,)}
    layer |= {"self_attn.q_proj": (q, hidden), "self_attn.o_proj": (hidden, q)}
    layer |= {"self_attn.k_proj": (kv, hidden), "self_attn.v_proj": (kv, hidden)}
    layer |= {"mlp.gate_proj": (inner, hidden), "mlp.up_proj": (inner, hidden)}
    layer |= {"mlp.down_proj": (hidden, inner)}
    if hf.model_type == "qwen3":
        layer |= {"self_attn.q_norm": (hf.head_dim,), "self_attn.k_norm": (hf.head_dim,)}
    shapes = {f"model.layers.{i}.{name}": shape for i in layers for name, shape in layer.items()}
    if layers.start == 0:
        shapes["model.embed_tokens"] = hf.vocab_size, hidden
    if layers.stop == hf.num_hidden_layers:
        lm_head = "model.embed_tokens" if hf.tie_word_embeddings else "lm_head"
        shapes |= {"model.norm": (hidden,), lm_head: (hf.vocab_size, hidden)}
    return {f"{name}.weight": shape for name, shape in shapes.items()}
