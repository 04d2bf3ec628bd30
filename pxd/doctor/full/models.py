"""The models to check: `demo`, a tiny hybrid with experts and random weights, or the user's.

The first two are the tiny models. They are written to disk for each check, and can be shortened to
their first `depth` layers to locate a fault. The hybrid alternates recurrent and attention layers.
"""

import json
import math
import shlex
import shutil
import struct
import sys
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from pxd.admin.operations.access_files import read_model_settings
from pxd.cluster.records import LLAMA_CPP
from pxd.doctor.full.to_gguf import gguf_vocabulary, write_gguf
from pxd.models import DEMO_DIRECTORY
from pxd.models.catalog import candidate_repositories, match_model_name
from pxd.models.errors import ModelError
from pxd.models.formats.dtypes import to_bfloat16, to_float32
from pxd.models.formats.mapped_file import map_tensors
from pxd.models.gguf.directory import is_gguf, weight_files
from pxd.settings import DEMO_MODEL, GGUF, DataFiles
from pxd.store.disk.disk import Disk
from pxd.store.importers.local_models import find_local_model

Weights = dict[str, np.ndarray]

HYBRID = "hybrid"
DEPTHS = {DEMO_MODEL: range(1, 9), HYBRID: range(2, 5, 2)}
"""The numbers of layers to which each tiny model can be cut. The last is the whole model's."""
KNOWN_PROMPT = tuple(range(7, 740, 23))
KNOWN_LOGPROBS = Path(__file__).with_name("known_logprobs.json")
"""The log probabilities of `KNOWN_PROMPT`, by model and depth. `tests/doctor/known_logprobs.py`
writes this file.
"""

# How the hybrid's config.json differs from the demo model's.
_HYBRID = {
    "architectures": ["Qwen3_5MoeForCausalLM"], "model_type": "qwen3_5_moe_text",
    "max_position_embeddings": 32768, "tie_word_embeddings": False, "full_attention_interval": 2,
    "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 64,
    "linear_num_key_heads": 1, "linear_num_value_heads": 2, "linear_conv_kernel_dim": 4,
    "linear_key_head_dim": 128, "linear_value_head_dim": 128,
    "num_experts": 4, "num_experts_per_tok": 2,
    "moe_intermediate_size": 128, "shared_expert_intermediate_size": 128,
    "rope_parameters": {
        "rope_type": "default", "rope_theta": 10000.0, "partial_rotary_factor": 0.5,
        "mrope_section": [6, 5, 5], "mrope_interleaved": True,
    },
}  # fmt: skip
# The hidden size, and the shapes of a layer's tensors. They must agree with `_HYBRID`.
_WIDTH = 128
_RECURRENT = {
    "in_proj_qkv.weight": (512, _WIDTH), "in_proj_z.weight": (256, _WIDTH), "A_log": (2,),
    "in_proj_a.weight": (2, _WIDTH), "in_proj_b.weight": (2, _WIDTH), "dt_bias": (2,),
    "conv1d.weight": (512, 1, 4), "norm.weight": (128,), "out_proj.weight": (_WIDTH, 256),
}  # fmt: skip
_ATTENTION = {
    "q_proj.weight": (256, _WIDTH), "k_proj.weight": (64, _WIDTH), "v_proj.weight": (64, _WIDTH),
    "o_proj.weight": (_WIDTH, 128), "q_norm.weight": (64,), "k_norm.weight": (64,),
}  # fmt: skip
_EVERY_LAYER = {
    "input_layernorm.weight": (_WIDTH,), "post_attention_layernorm.weight": (_WIDTH,),
    "mlp.gate.weight": (4, _WIDTH), "mlp.shared_expert_gate.weight": (1, _WIDTH),
    "mlp.experts.gate_up_proj": (4, 256, _WIDTH), "mlp.experts.down_proj": (4, _WIDTH, 128),
    **{f"mlp.shared_expert.{part}_proj.weight": (128, 128) for part in ("gate", "up", "down")},
}  # fmt: skip
# Random weights are mean + gain * N(0, 1) / sqrt(columns). The keys are parts of tensor names.
_MEAN_AND_GAIN = {
    # A slow decay and sharp attention make outputs depend on tokens far back.
    "A_log": (-3, 1), "q_norm": (1, 1), "linear_attn.norm": (1, 1), "o_proj": (0, 2),
    # Rounding may choose another expert, which must not change too much.
    "experts.down_proj": (0, 0.5), "embed_tokens": (0, math.sqrt(_WIDTH)), "lm_head": (0, 3),
}  # fmt: skip


class CheckedModel(NamedTuple):
    """A model to check.

    Attributes:
        path: A directory, a GGUF file or Ollama's manifest.
        depth: The number of layers of a tiny model; 0 for a model of the user's.
    """

    name: str
    path: Path
    depth: int = 0

    @property
    def is_tiny(self) -> bool:
        return self.depth > 0


def write_tiny_model(name: str, depth: int, kind: str, directory: Path) -> CheckedModel:
    """Write a tiny model's first `depth` layers, in the format of the executor `kind`."""
    config = json.loads((DEMO_DIRECTORY / "config.json").read_text(encoding="utf-8")) | {
        "num_hidden_layers": depth
    }
    if name == HYBRID:
        layers = ["linear_attention", "full_attention"] * (depth // 2)
        config |= _HYBRID | {"layer_types": layers}
        weights = _random_weights(depth, config["vocab_size"])
    else:
        stored = map_tensors(DEMO_DIRECTORY / "model.safetensors").items()
        dropped_prefixes = tuple(
            f"model.layers.{layer}." for layer in range(depth, DEPTHS[name][-1])
        )
        weights = {
            key: to_float32(values)
            for key, values in stored
            if not key.startswith(dropped_prefixes)
        }
    path = directory / f"{kind}-{depth}" / f"tiny-{name}"
    path.mkdir(parents=True, exist_ok=True)
    if kind == LLAMA_CPP:
        write_gguf(path.with_suffix(GGUF), config, weights, _gguf_tokenizer())
        return CheckedModel(name, path.with_suffix(GGUF), depth)
    if name == HYBRID and kind == "mlx" and sys.platform != "darwin":
        config["torch_dtype"] = "float32"  # On a CPU, MLX has no experts in 16 bits.
    for file in ("generation_config.json", "tokenizer.json", "tokenizer_config.json"):
        shutil.copyfile(DEMO_DIRECTORY / file, path / file)
    (path / "config.json").write_text(json.dumps(config))
    _write_safetensors(path / "model.safetensors", weights, config["torch_dtype"] == "float32")
    return CheckedModel(name, path, depth)


def _random_weights(depth: int, vocab_size: int) -> Weights:
    shapes: dict[str, tuple[int, ...]] = {"model.norm.weight": (_WIDTH,)}
    shapes |= dict.fromkeys(("model.embed_tokens.weight", "lm_head.weight"), (vocab_size, _WIDTH))
    for layer in range(depth):
        part, mixer = ("self_attn", _ATTENTION) if layer % 2 else ("linear_attn", _RECURRENT)
        tensors = {f"{part}.{name}": shape for name, shape in mixer.items()} | _EVERY_LAYER
        shapes |= {f"model.layers.{layer}.{name}": shape for name, shape in tensors.items()}
    # Unlike NumPy's newer generators, this one gives the same numbers in every release.
    rng = np.random.RandomState(0)
    weights = {}
    for name, shape in shapes.items():
        matches = (pair for part, pair in _MEAN_AND_GAIN.items() if part in name)
        mean, gain = next(matches, (0, 1))
        values = mean + gain * rng.standard_normal(shape) / math.sqrt(shape[-1])
        # Round now, so that files in bfloat16 and in float32 hold the same values.
        weights[name] = to_float32(to_bfloat16(values))
    return weights


def _write_safetensors(path: Path, weights: Weights, in_float32: bool) -> None:
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    data = bytearray()
    dtype = "F32" if in_float32 else "BF16"
    for name, values in weights.items():
        start = len(data)
        data += (values if in_float32 else to_bfloat16(values)).tobytes()
        header[name] = {"dtype": dtype, "shape": values.shape, "data_offsets": (start, len(data))}
    text = json.dumps(header).encode()
    # The format is the header's length in 8 bytes, the header padded to 8 bytes, and the data.
    text += b" " * (-len(text) % 8)
    path.write_bytes(struct.pack("<Q", len(text)) + text + data)


def _gguf_tokenizer() -> dict[str, Any]:
    """Return the demo model's tokenizer as GGUF metadata.

    That tokenizer has no merges. It looks words up whole, as Llama 3's does before it merges.
    """
    settings = json.loads((DEMO_DIRECTORY / "tokenizer_config.json").read_text(encoding="utf-8"))
    return gguf_vocabulary(DEMO_DIRECTORY) | {
        "tokenizer.ggml.pre": "llama3",
        "tokenizer.ggml.merges": ["i s"],
        "tokenizer.ggml.add_bos_token": False,
        "tokenizer.chat_template": settings["chat_template"],
    }


def find_on_disk(asked: str, files: DataFiles) -> CheckedModel:
    """Find a model by its absolute path, or by a name that this machine's node would know. Changes
    nothing. Raises `ModelError` and `IdentityError`."""
    table = read_model_settings(files.model_settings)
    name = match_model_name(asked, table.sources) or asked
    disk = Disk(files.store)
    disk.load()
    revision = table.revision_of(name)
    blobs = disk.blobs_of(revision)
    if blobs and all(
        blob.present == blob.file.all_chunks and not blob.is_borrowed for blob in blobs
    ):
        model_directory = disk.directory_path(revision)
        return CheckedModel(
            name, weight_files(model_directory)[0] if is_gguf(model_directory) else model_directory
        )
    sources = candidate_repositories(table.sources.get(name, name))
    for source in (asked,) if asked.startswith("/") else sources:
        local = find_local_model(source)
        path = Path(local.path if local else source)
        if path.is_absolute() and path.exists():
            return CheckedModel(name, path)
    raise ModelError(
        f"{asked} is not on this machine; `pxd pull {shlex.quote(asked)}` downloads it"
    )
