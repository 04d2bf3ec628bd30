"""Converts a GGUF file to a directory in Hugging Face's layout: the process
`python -m pxd.models.convert.gguf_file FILE DIRECTORY`. FILE may be Ollama's manifest of one.

Quantised weights become MLX's affine ones, which all executors read, with scales in float16. Plain
weights become bfloat16, which models then compute in: some overflow in float16.

Only architectures are converted of which every setting and every tensor is understood; anything
else in a file is an error.
"""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
from gguf import GGUFReader, ReaderTensor, dequantize

from pxd.models.convert.copy_process import make_copy
from pxd.models.convert.gguf_tokenizer import chat_templates, eos_tokens, write_tokenizer
from pxd.models.convert.modelfile import generation_config
from pxd.models.errors import ModelError
from pxd.models.local_models import gguf_of, layers_of, parts_of
from pxd.models.model_store import check_disk_space, make_empty
from pxd.models.template_files import write_templates
from pxd.weights.dtypes import to_bfloat16
from pxd.weights.gguf_blocks import GROUP_SIZE, bits_of, read_blocks

CHUNK = 1 << 22
"""How many weights to convert at a time."""
MEMORY = 6 << 30
"""The address space that converting may take beside the file."""

_ENDS = {"token_embd": "model.embed_tokens", "output_norm": "model.norm", "output": "lm_head"}
_ATTENTION = {
    "attn_norm": "input_layernorm",
    "attn_q": "self_attn.q_proj",
    "attn_k": "self_attn.k_proj",
    "attn_v": "self_attn.v_proj",
    "attn_output": "self_attn.o_proj",
    "ffn_norm": "post_attention_layernorm",
}
_DENSE = {f"ffn_{part}": f"mlp.{part}_proj" for part in ("gate", "up", "down")}
_EXPERTS = {"ffn_gate_inp": "mlp.gate"} | {
    f"ffn_{part}_exps": f"mlp.switch_mlp.{part}_proj" for part in ("gate", "up", "down")
}
_NORMS = {"attn_q_norm": "self_attn.q_norm", "attn_k_norm": "self_attn.k_norm"}
_BIASES = ("attn_q", "attn_k", "attn_v")
_FUSED = {
    "attn_norm": "input_layernorm",
    "attn_qkv": "self_attn.qkv_proj",
    "attn_output": "self_attn.o_proj",
    "ffn_norm": "post_attention_layernorm",
    "ffn_up": "mlp.gate_up_proj",
    "ffn_down": "mlp.down_proj",
}
_AROUND = {
    "post_attention_norm": "post_attention_layernorm",
    "ffn_norm": "pre_feedforward_layernorm",
    "post_ffw_norm": "post_feedforward_layernorm",
}


class Architecture(NamedTuple):
    model_type: str
    modules: dict[str, str]
    """Each layer's modules in the file, with their names in Hugging Face's layout."""
    biases: tuple[str, ...] = ()
    interleaved: bool = False
    """Whether llama.cpp stores the rows of queries and keys in another order."""
    offset: float = 0.0
    """What llama.cpp adds to the weights of norms."""


ARCHITECTURES = {
    "llama": Architecture("llama", _ATTENTION | _DENSE, interleaved=True),
    "qwen2": Architecture("qwen2", _ATTENTION | _DENSE, _BIASES),
    "qwen3": Architecture("qwen3", _ATTENTION | _NORMS | _DENSE),
    "phi3": Architecture("phi3", _FUSED),
    "gemma3": Architecture("gemma3_text", _ATTENTION | _NORMS | _DENSE | _AROUND, offset=1.0),
    "qwen3moe": Architecture("qwen3_moe", _ATTENTION | _NORMS | _EXPERTS),
}

_SETTINGS = {
    "context_length": "max_position_embeddings",
    "embedding_length": "hidden_size",
    "block_count": "num_hidden_layers",
    "feed_forward_length": "intermediate_size",
    "attention.head_count": "num_attention_heads",
    "attention.head_count_kv": "num_key_value_heads",
    "attention.layer_norm_rms_epsilon": "rms_norm_eps",
    "attention.key_length": "head_dim",
    "rope.freq_base": "rope_theta",
    "expert_count": "num_experts",
    "expert_used_count": "num_experts_per_tok",
    "expert_feed_forward_length": "moe_intermediate_size",
}
_REQUIRED = {
    "context_length", "embedding_length", "block_count", "feed_forward_length",
    "attention.head_count", "attention.layer_norm_rms_epsilon",
}  # fmt: skip
_CHECKED = {
    "vocab_size", "attention.value_length", "rope.dimension_count",
    "rope.scaling.type", "rope.scaling.factor", "rope.scaling.original_context_length",
    "rope.scaling.finetuned", "attention.sliding_window",
}  # fmt: skip
"""Settings that `_config` reads one by one."""


class _Reader(GGUFReader):  # type: ignore[misc]
    """Refuses to read beyond the end of the file, where numpy would return less than asked for."""

    def _get(self, offset: int, dtype: Any, count: int = 1, override_order: Any = None) -> Any:
        found = super()._get(offset, dtype, count, override_order)
        if len(found) != count:
            raise ModelError("it is shorter than it says")
        return found


def convert(file: Path, target: Path) -> Iterator[float]:
    """Write the model in `file` to the new directory `target`. Yields the fraction done.
    Raises `ModelError`, and whatever a damaged file leads to."""
    reader, *others = map(_Reader, parts_of(gguf_of(file)))
    values = {name: field.contents() for name, field in reader.fields.items()}
    name = values.get("general.architecture")
    if name not in ARCHITECTURES:
        known = ", ".join(ARCHITECTURES)
        raise ModelError(f"its architecture is {name!r}; pxd converts {known}")
    if values.get("split.count", 1) != 1 + len(others):
        raise ModelError("it is one of several parts, and not the first")
    architecture = ARCHITECTURES[name]
    tensors = {tensor.name: tensor for part in (reader, *others) for tensor in part.tensors}
    config = _config(name, values, tensors)
    layout = [
        _plan(*each, config, architecture.offset) for each in _named(architecture, config, tensors)
    ]
    bits = Counter(each.bits for each in layout if each.bits)
    if bits:
        usual = bits.most_common(1)[0][0]
        config["quantization"] = {"group_size": GROUP_SIZE, "bits": usual, "mode": "affine"} | {
            each.module: {"group_size": GROUP_SIZE, "bits": each.bits}
            for each in layout
            if each.bits not in (0, usual)
        }
    generation, templates = generation_config(file, values, chat_templates(values))
    generation["eos_token_id"] = eos_tokens(values, f"{templates} {generation}")
    make_empty(target)
    write_tokenizer(name, values, target)
    write_templates(target, templates)
    (target / "config.json").write_text(json.dumps(config, indent=2))
    (target / "generation_config.json").write_text(json.dumps(generation, indent=2))
    yield from _write_weights(layout, target)


def _config(name: str, values: dict[str, Any], tensors: dict[str, ReaderTensor]) -> dict[str, Any]:
    """Translate the settings. Raises `ModelError` for one that is missing or not understood."""
    own = {
        key.removeprefix(f"{name}."): v for key, v in values.items() if key.startswith(f"{name}.")
    }
    if unknown := own.keys() - _SETTINGS.keys() - _CHECKED:
        raise ModelError(f"it has settings that pxd does not know: {_listed(unknown)}")
    config = {_SETTINGS[key]: value for key, value in own.items() if key in _SETTINGS}
    if missing := _REQUIRED - own.keys():
        raise ModelError(f"it lacks settings: {_listed(missing)}")
    if any(not isinstance(value, int | float) for value in config.values()):
        raise ModelError("its layers differ from each other, which pxd cannot convert")
    heads = config["num_attention_heads"]
    config.setdefault("num_key_value_heads", heads)
    head = config.setdefault("head_dim", config["hidden_size"] // heads)
    if {own.get("rope.dimension_count", head), own.get("attention.value_length", head)} != {head}:
        raise ModelError("its rotary embedding or its values have another size than its keys")
    if not ARCHITECTURES[name].model_type.endswith("_moe") and config.pop("num_experts", 0):
        raise ModelError(f"it is a mixture of experts in the architecture {name}")
    window = own.get("attention.sliding_window") or None
    if name == "phi3":
        config |= {"sliding_window": window, "pad_token_id": None}
    elif name == "gemma3" and window:
        config |= _gemma(config, window)
    elif window or name == "gemma3":
        raise ModelError("pxd cannot convert its sliding-window attention")
    if name == "qwen3moe":
        config |= {"norm_topk_prob": True, "decoder_sparse_step": 1, "mlp_only_layers": []}
    config.setdefault("rope_theta", 10000.0)
    if scaling := _scaling(own, config, tensors):
        config["rope_scaling"] = scaling
    return config | {
        "model_type": ARCHITECTURES[name].model_type,
        "vocab_size": len(values["tokenizer.ggml.tokens"]),
        "tie_word_embeddings": "output.weight" not in tensors,
        "hidden_act": "gelu_pytorch_tanh" if name == "gemma3" else "silu",
        "torch_dtype": "bfloat16",
        "eos_token_id": values.get("tokenizer.ggml.eos_token_id"),
        "bos_token_id": values.get("tokenizer.ggml.bos_token_id"),
    }


def _gemma(config: dict[str, Any], window: int) -> dict[str, Any]:
    """What llama.cpp knows of Gemma 3 without a setting."""
    largest = config["num_hidden_layers"] == 62
    scalar = config["hidden_size"] // config["num_attention_heads"] if largest else None
    return {
        "sliding_window": window,
        "sliding_window_pattern": 6,
        "rope_local_base_freq": 10000.0,
        "query_pre_attn_scalar": scalar or config["head_dim"],
        "hidden_activation": "gelu_pytorch_tanh",
    }


def _scaling(
    own: dict[str, Any], config: dict[str, Any], tensors: dict[str, ReaderTensor]
) -> dict[str, Any] | None:
    """The RoPE scaling. For Llama 3, the file has only the resulting factors;
    the settings are known if they give the same."""
    kind = own.get("rope.scaling.type", "none")
    if (stored := tensors.pop("rope_freqs.weight", None)) is not None:
        factors = np.array(stored.data, np.float32)
        half = config["head_dim"] // 2
        wavelengths = 2 * np.pi * config["rope_theta"] ** (np.arange(half) / half)
        factor_max, original = float(factors.max()), 8192
        smooth = np.clip((original / wavelengths - 1) / 3, 0, 1)
        expected = 1 / ((1 - smooth) / factor_max + smooth)
        if kind != "none" or factors.shape != (half,) or not np.allclose(factors, expected, 1e-3):
            raise ModelError("its rotary embedding has factors that are not Llama 3's")
        return {
            "rope_type": "llama3",
            "factor": factor_max,
            "low_freq_factor": 1.0,
            "high_freq_factor": 4.0,
            "original_max_position_embeddings": original,
        }
    if kind == "none":
        return None
    factor, length = own.get("rope.scaling.factor"), own.get("rope.scaling.original_context_length")
    if kind == "linear" and factor:
        return {"rope_type": kind, "factor": factor}
    if kind == "yarn" and factor and length:
        settings = {"factor": factor, "original_max_position_embeddings": length}
        return {"rope_type": kind, **settings}
    raise ModelError(f"its RoPE scaling is {kind!r}, which pxd cannot convert")


def _named(
    architecture: Architecture, config: dict[str, Any], tensors: dict[str, ReaderTensor]
) -> Iterator[tuple[str, ReaderTensor, int]]:
    """Yield each tensor with its new name, and the heads whose rows must be put in order. Raises
    `ModelError` unless the file has exactly the tensors that the architecture has."""
    ends = {
        key: name for key, name in _ENDS.items() if key != "output" or "output.weight" in tensors
    }
    names = {f"{key}.weight": f"{name}.weight" for key, name in ends.items()}
    heads: dict[str, int] = {}
    for layer in range(config["num_hidden_layers"]):
        for key, name in architecture.modules.items():
            for part in ("weight", "bias") if key in architecture.biases else ("weight",):
                names[f"blk.{layer}.{key}.{part}"] = f"model.layers.{layer}.{name}.{part}"
        if architecture.interleaved:
            heads[f"blk.{layer}.attn_q.weight"] = config["num_attention_heads"]
            heads[f"blk.{layer}.attn_k.weight"] = config["num_key_value_heads"]
    if odd := names.keys() ^ tensors.keys():
        raise ModelError(f"these tensors are missing, or pxd does not know them: {_listed(odd)}")
    for key, name in names.items():
        yield name, tensors[key], heads.get(key, 0)


def _listed(names: Any) -> str:
    first = [re.sub(r"[^\w.<>|-]", "?", str(name))[:80] for name in sorted(names)[:5]]
    return ", ".join(first) + (f" and {len(names) - 5} more" if len(names) > 5 else "")


class _Planned(NamedTuple):
    """A tensor to write. `bits` is 0 for plain weights."""

    name: str
    tensor: ReaderTensor
    heads: int
    bits: int
    shape: tuple[int, ...]
    offset: float
    """What to subtract from each weight."""

    @property
    def module(self) -> str:
        return self.name.removesuffix(".weight")

    @property
    def parts(self) -> list[tuple[str, str, tuple[int, ...]]]:
        """The stored tensors: name, type and shape."""
        *rows, size = self.shape
        if not self.bits:
            return [(self.name, "BF16", self.shape)]
        groups = (*rows, size // GROUP_SIZE)
        return [
            (self.name, "U32", (*rows, size * self.bits // 32)),
            (f"{self.module}.scales", "F16", groups),
            (f"{self.module}.biases", "F16", groups),
        ]


def _plan(
    name: str, tensor: ReaderTensor, heads: int, config: dict[str, Any], offset: float
) -> _Planned:
    shape = tuple(int(size) for size in reversed(tensor.shape))
    if heads and shape != (heads * config["head_dim"], config["hidden_size"]):
        raise ModelError(f"{tensor.name} has the shape {shape}, which does not fit the settings")
    bits = bits_of(tensor.tensor_type)
    return _Planned(name, tensor, heads, bits, shape, offset if "norm" in name else 0.0)


def _write_weights(layout: list[_Planned], target: Path) -> Iterator[float]:
    header: dict[str, Any] = {"__metadata__": {"format": "mlx"}}
    end, starts = 0, {}
    for name, dtype, shape in (part for each in layout for part in each.parts):
        size = int(np.prod(shape)) * (4 if dtype == "U32" else 2)
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": (end, end + size)}
        starts[name], end = end, end + size
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    check_disk_space(target, end)
    done, total = 0, sum(tensor.tensor.n_elements for tensor in layout)
    with (target / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for each in layout:
            offsets = [8 + len(text) + starts[name] for name, _, _ in each.parts]
            for count in _write(each, file, offsets):
                done += count
                yield done / total


def _write(planned: _Planned, file: BinaryIO, offsets: list[int]) -> Iterator[int]:
    """Write a tensor in chunks of whole rows, each part at its own offset."""
    kind, size = planned.tensor.tensor_type, planned.shape[-1]
    rows = planned.tensor.data.reshape(-1, planned.tensor.data.shape[-1])
    order = np.arange(len(rows))
    if planned.heads:
        order = order.reshape(planned.heads, -1, 2).swapaxes(1, 2).reshape(-1)
    step = max(1, CHUNK // size)
    for start in range(0, len(rows), step):
        chunk = np.ascontiguousarray(rows[order[start : start + step]])
        values = dequantize(chunk, kind).reshape(len(chunk), size) - planned.offset
        if not np.isfinite(values).all():
            raise ModelError(f"{planned.tensor.name} has weights that are not finite")
        if planned.bits:
            weight = read_blocks(chunk, values, kind)
            made = [weight.codes, *(a.astype(np.float16) for a in (weight.scales, weight.biases))]
        else:
            made = [to_bfloat16(values)]
        for index, part in enumerate(made):
            file.seek(offsets[index])
            offsets[index] += file.write(part.tobytes())
        yield values.size


if __name__ == "__main__":
    source, directory = map(Path, sys.argv[1:])
    parts = parts_of(gguf_of(source))
    size = sum(part.stat().st_size for part in parts)
    files = [path for path in (source, *parts, *layers_of(source).values()) if path.is_file()]
    sys.exit(make_copy(convert(source, directory), files, directory, size, MEMORY))
