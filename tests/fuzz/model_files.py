"""Fuzzes what the daemon reads from a model's files to list it and to plan for it."""

import json
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from pxd.models.config import ModelConfig
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.formats import gguf
from pxd.models.gguf.metadata_files import generate_metadata_files
from pxd.models.read_cost import read_cost, read_cost_with_vision
from pxd.models.shards import INDEX_NAME
from pxd.store.disk.capabilities import read_capabilities
from pxd.store.disk.details import read_details
from tests.fuzz.target import InvalidCase, Target, decode_case

_METADATA = {
    "general.architecture": "llama",
    "general.file_type": 15,
    "general.sampling.temp": 0.5,
    "llama.block_count": 2,
    "llama.embedding_length": 8,
    "llama.context_length": 512,
    "llama.expert_count": 2,
    "llama.attention.head_count": [2, 2],
    "llama.attention.sliding_window_pattern": 2,
    "llama.rope.scaling.type": "yarn",
    "tokenizer.chat_template": "{{ messages }}",
    "tokenizer.ggml.tokens": ["a", "</s>", "<think>"],
    "tokenizer.ggml.token_type": [1, 3, 4],
    "tokenizer.ggml.eos_token_id": 1,
    "tokenizer.ggml.suppress_tokens": [0],
}
_SHAPES = {"token_embd.weight": [8, 3], "blk.0.attn_q.weight": [8], "blk.1.ffn_up_exps.weight": [8]}
_CONFIG = {
    "model_type": "llama",
    "num_hidden_layers": 2,
    "hidden_size": 8,
    "hidden_act": "silu",
    "vocab_size": 3,
    "num_attention_heads": 2,
    "max_position_embeddings": 512,
}
_TENSOR = {"dtype": "F32", "shape": [0], "data_offsets": [0, 0]}
_NAMES = ("model.embed_tokens.weight", "model.layers.0.w", "model.layers.1.w", "visual.w")
_FILES = {
    "config.json": _CONFIG,
    "generation_config.json": {"eos_token_id": [1], "stop_strings": ["a"], "top_k": 5},
    "tokenizer_config.json": {"chat_template": [{"name": "default", "template": "image"}]},
    "tokenizer.json": {"added_tokens": [{"content": "<think>"}]},
    "model.safetensors": dict.fromkeys(_NAMES, _TENSOR),
}
_VARIANTS: list[dict[str, Any]] = [
    {"model-2.safetensors": {_NAMES[0]: _TENSOR}},
    {
        "config.json": _CONFIG | {"quantization": {"bits": 4, "group_size": 64}},
        INDEX_NAME: {
            "weight_map": {_NAMES[0]: "model.safetensors", "lm_head.w": "model-2.safetensors"},
            "metadata": {"total_size": 4096},
        },
    },
    {
        "config.json": _CONFIG
        | {"model_type": "qwen3_vl", "vision_config": {"hidden_size": 8, "depth": 2}},
        "preprocessor_config.json": {"size": {"longest_edge": 4096}, "patch_size": 16},
    },
    {
        "config.json": _CONFIG | {"model_type": "bert", "intermediate_size": 8},
        "modules.json": [{"path": "", "type": "Transformer"}, {"path": "", "type": "Pooling"}],
    },
]
_FILE_NAMES = set(_FILES).union(*_VARIANTS)


def _read_model(directory: Path) -> None:
    model_files = describe_files(directory, allow_partial=True)
    model_files.files_for(0, 1)
    # Each by itself, so that one refusal does not spare the others.
    with suppress(ModelError):
        read_details(directory, model_files)
    with suppress(ModelError):
        read_capabilities(directory)
    with suppress(ModelError):
        _ = ModelConfig.read(directory).settings
    read_cost_with_vision(directory, read_cost(directory))


def _read_gguf(data: bytes) -> None:
    with TemporaryDirectory() as directory:
        path = Path(directory, "model.gguf")
        path.write_bytes(data)
        for name, text in generate_metadata_files(path, gguf.read_header(path), {}).items():
            Path(directory, name).parent.mkdir(exist_ok=True)
            Path(directory, name).write_text(text)
        _read_model(path.parent)


def _encode_gguf(metadata: gguf.Metadata, shapes: dict[str, list[int]]) -> bytes:
    tensors = {name: gguf.GgufTensor(tuple(shape), 0) for name, shape in shapes.items()}
    header, offsets = gguf.encode_header(gguf.GgufHeader(metadata, tensors))
    return header + bytes(min(offsets[-1] - len(header), 1 << 20))


def _read_gguf_values(data: bytes) -> None:
    """Read a header that is given as JSON, so that changed values keep their lengths right."""
    values, shapes = decode_case(data, tuple[dict[str, Any], dict[str, list[int]]])
    if any(len(shape) > 8 for shape in shapes.values()):
        raise InvalidCase
    try:
        file = _encode_gguf(gguf.encode_metadata(values), shapes)
    except (LookupError, AttributeError, ValueError, OverflowError, struct.error) as error:
        raise InvalidCase from error  # GGUF has no such value.
    _read_gguf(file)


def _read_directory(data: bytes) -> None:
    files = decode_case(data, dict[str, Any])
    with TemporaryDirectory() as directory:
        for name in files.keys() & _FILE_NAMES:
            content = _to_json(files[name])
            if name.endswith(".safetensors"):
                content = len(content).to_bytes(8, "little") + content
            Path(directory, name).write_bytes(content)
        _read_model(Path(directory))


def _to_json(value: Any) -> bytes:
    return json.dumps(value).encode()


def _hostile_headers() -> dict[str, bytes]:
    def with_arrays(*keys: str) -> bytes:
        int8_array = gguf.encode_value(1, [-128] * 250_000)
        encoded = {**gguf.encode_metadata(_METADATA).encoded, **dict.fromkeys(keys, int8_array)}
        return _encode_gguf(gguf.Metadata(encoded), _SHAPES)

    return {
        "sampling-arrays": with_arrays(*(f"general.sampling.x{number}" for number in range(8))),
    }


def _hostile_directories() -> dict[str, bytes]:
    tensors = {f"t{number}": _TENSOR for number in range(4000)}
    changes = {
        "duplicate-tensors": {"model.safetensors": tensors, "model-2.safetensors": tensors},
        "high-layer-numbers": {
            "config.json": {"model_type": "llama"},
            "model.safetensors": {f"{name}.99999.w": _TENSOR for name in tensors},
        },
        "long-value-for-each-layer": {
            "config.json": _CONFIG | {"num_hidden_layers": 2000, "hidden_act": [1e-300] * 5000}
        },
    }
    return {name: _to_json(_FILES | change) for name, change in changes.items()}


def targets() -> Iterator[Target]:
    refusals = (ModelError, InvalidCase)
    file = _encode_gguf(gguf.encode_metadata(_METADATA), _SHAPES)
    yield Target("gguf bytes", _read_gguf, refusals, [file], _hostile_headers())
    encoder = _METADATA | {"llama.attention.causal": False, "llama.pooling_type": 1}
    headers = [_to_json([values, _SHAPES]) for values in (_METADATA, encoder)]
    yield Target("gguf values", _read_gguf_values, refusals, headers)
    directories = [_to_json(_FILES | variant) for variant in _VARIANTS]
    yield Target(
        "model directories", _read_directory, refusals, directories, _hostile_directories()
    )
