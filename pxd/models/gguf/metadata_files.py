"""Generates config.json and the other small files of a Hugging Face directory from a GGUF header.

They are only for pxd, and no part of a model's revision. llama.cpp reads the header itself, so an
unknown architecture is not refused here. A metadata key with a leading dot is relative to the
architecture: ".block_count" may mean "llama.block_count".
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from pxd.models.config import MAX_CONFIG_BYTES, MAX_LAYERS, Config, ModelConfig
from pxd.models.errors import ModelError
from pxd.models.formats.gguf import GgufHeader
from pxd.models.gguf.directory import (
    auxiliary_kind,
    read_metadata_value,
)
from pxd.models.gguf.modelfile import build_generation_config
from pxd.models.gguf.special_tokens import read_special_tokens
from pxd.models.template_files import DEFAULT_TEMPLATE, TOKENIZER_CONFIG

GENERATED_FILES = (
    "config.json",
    TOKENIZER_CONFIG,
    "generation_config.json",
    "modules.json",
    "1_Pooling/config.json",
)
_PositiveInt = Annotated[int, msgspec.Meta(ge=1)]
_POOLINGS = {0: "mean", 1: "mean", 2: "cls", 3: "lasttoken"}
"""The pooling mode for each of llama.cpp's pooling types. Type 0 is no pooling, but clients need
one vector per text, so it becomes the mean."""
_RANK_POOLING = 4
_MAX_TEMPLATES = 16
_ENCODER_ARCHITECTURES = ("gemma-embedding", "llama-embed", "t5encoder")
"""Their files need not say that attention is bidirectional."""
_DIFFUSION_ARCHITECTURES = ("dream", "llada", "llada-moe", "rnd1")
"""Their attention is bidirectional too, but they are no encoders."""


def generate_metadata_files(
    source_path: Path, header: GgufHeader, ollama_layers: Mapping[str, Path]
) -> dict[str, str]:
    """Return the small files of a model's directory, by name. Raises `ModelError`."""
    try:
        config = _build_config(header)
        settings = {
            "config.json": config,
            **_tokenizer_and_generation_files(ollama_layers, header),
            **_pooling_files(header, config),
        }
        texts = {name: json.dumps(content) for name, content in settings.items()}
        if max(map(len, texts.values())) > MAX_CONFIG_BYTES:
            raise ModelError(f"its templates and settings have over {MAX_CONFIG_BYTES} bytes")
    except ModelError as error:
        raise ModelError(f"{source_path} cannot be used: {error}") from error
    return texts


def _build_config(header: GgufHeader) -> Config:
    """Translate a GGUF header into the contents of config.json."""
    if kind := auxiliary_kind(header):
        raise ModelError(f"it is {kind}, not a language model; name the model's own file")
    architecture = read_metadata_value(
        header, "general.architecture", Annotated[str, msgspec.Meta(max_length=64)]
    )
    num_blocks = read_metadata_value(header, ".block_count", _PositiveInt)
    # The block count includes multi-token prediction layers, which only draft tokens.
    num_layers = num_blocks - read_metadata_value(header, ".nextn_predict_layers", int, 0)
    if not 0 < num_layers <= num_blocks <= min(len(header.tensors), MAX_LAYERS):
        raise ModelError(f"it claims {num_layers} layers, and has {len(header.tensors)} tensors")
    config = {
        "model_type": architecture,
        "num_hidden_layers": num_layers,
        "hidden_size": read_metadata_value(header, ".embedding_length", _PositiveInt),
        "vocab_size": header.metadata.array_length("tokenizer.ggml.tokens"),
        "max_position_embeddings": read_metadata_value(header, ".context_length", _PositiveInt),
        "tie_word_embeddings": "output.weight" not in header.tensors,
    }
    if (scaling := read_metadata_value(header, ".rope.scaling.type", str, "none")) != "none":
        length = read_metadata_value(header, ".rope.scaling.original_context_length", int, 0)
        config["rope_scaling"] = {
            "rope_type": scaling,
            "factor": read_metadata_value(header, ".rope.scaling.factor", float, 1.0),
            "original_max_position_embeddings": length or None,
        }
    config["encoder_task"] = detect_encoder_task(header, architecture)
    if config["encoder_task"] == "rerank":
        # As in llama.cpp, the score is the logit.
        config["sentence_transformers"] = {"activation_fn": "torch.nn.modules.linear.Identity"}
    checked = ModelConfig(config)
    # These properties raise `ModelError` for invalid values.
    _ = checked.architecture, checked.hidden_size, checked.vocabulary, checked.context
    return config


def detect_encoder_task(header: GgufHeader, architecture: str) -> str:
    """Return "embedding" or "rerank" for an encoder, and "" for a causal language model."""
    if architecture in _DIFFUSION_ARCHITECTURES:
        raise ModelError("it is a diffusion model, and pxd only generates token by token")
    is_causal_by_default = architecture not in _ENCODER_ARCHITECTURES
    if not read_metadata_value(header, ".attention.causal", bool, is_causal_by_default):
        has_classifier = "cls.weight" in header.tensors or "cls.output.weight" in header.tensors
        return "rerank" if has_classifier else "embedding"
    if read_metadata_value(header, ".pooling_type", int, 0) == _RANK_POOLING:
        raise ModelError(
            "it is a reranker built on a chat model, which pxd does not support; "
            "`pxd pull bge-reranker-v2-m3` gets one that works"
        )
    return ""


def _tokenizer_and_generation_files(
    ollama_layers: Mapping[str, Path], header: GgufHeader
) -> dict[str, Config]:
    """Return the contents of tokenizer_config.json and generation_config.json, by file name."""
    # The default template is under this key, and any other under "tokenizer.chat_template.NAME".
    template_key = "tokenizer.chat_template"
    keys = [key for key in header.metadata if f"{key}.".startswith(f"{template_key}.")]
    if len(keys) > _MAX_TEMPLATES:
        raise ModelError(f"it has more than {_MAX_TEMPLATES} chat templates")
    templates = [
        {
            "name": key[len(template_key) + 1 :] or DEFAULT_TEMPLATE,
            "template": read_metadata_value(header, key, str),
        }
        for key in keys
    ]
    generation = build_generation_config(ollama_layers, header)
    # The text is only searched for a token that the templates or stop strings may mention.
    tokenizer, token_settings = read_special_tokens(header, f"{templates} {generation}")
    return {
        TOKENIZER_CONFIG: tokenizer | {"chat_template": templates},
        "generation_config.json": generation | token_settings,
    }


def _pooling_files(header: GgufHeader, config: Config) -> dict[str, object]:
    """Return the sentence-transformers files that say how to pool hidden states into an embedding;
    none unless the model makes embeddings. As in llama.cpp, embeddings are normalized."""
    pooling = read_metadata_value(header, ".pooling_type", int, 0)
    task = config["encoder_task"]
    is_text_generator = not task and not pooling
    if task == "rerank" or is_text_generator:
        return {}
    modules_by_folder = {"": "Transformer", "1_Pooling": "Pooling", "2_Normalize": "Normalize"}
    return {
        "modules.json": [{"path": path, "type": kind} for path, kind in modules_by_folder.items()],
        "1_Pooling/config.json": {"pooling_mode": _POOLINGS.get(pooling, "rank")},
    }
