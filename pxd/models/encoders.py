"""Reads what an encoder's files say about its size and the length of its texts.

An encoder is a model with bidirectional attention, such as BERT. It embeds or reranks texts.
"""

import math
from contextlib import suppress
from pathlib import Path

from pxd.models.config import ModelConfig, read_json
from pxd.models.describe import ModelFiles
from pxd.models.errors import ModelError
from pxd.models.formats.safetensors import read_header
from pxd.models.gguf.cost import read_gguf_cost
from pxd.models.pooling import EmbeddingConfig, read_embedding_config
from pxd.planning.cost.encoders import ENCODER_FAMILIES, encoder_cost, encoder_task, max_positions
from pxd.planning.model import EncoderTask, ModelCost

MIN_CONTEXT = 8
_NOMIC_ASSUMPTIONS = {
    "activation_function": "swiglu",
    "causal": False,
    "prenorm": False,
    "rotary_emb_fraction": 1,
    "rotary_emb_interleaved": False,
}
"""What transformers' code for nomic_bert takes for granted."""


def read_encoder_task(directory: Path) -> EncoderTask:
    """Return what the encoder in `directory` is for; empty for other models. Raises
    `ModelError`."""
    return encoder_task(ModelConfig.read(directory).raw)


def read_encoder_cost(directory: Path, model_files: ModelFiles) -> ModelCost:
    """Return an encoder's cost. Raises `ModelError` if no executor would compute it as its makers
    do."""
    config = ModelConfig.read(directory)
    embedding = read_embedding_config(directory)
    is_gguf = model_files.format == "gguf"
    config_reason = "" if is_gguf else _why_unsupported(config)
    if reason := config_reason or embedding.unsupported_reason:
        raise ModelError(f"this {config.architecture} encoder cannot be served: {reason}")
    if is_gguf:
        return read_gguf_cost(directory, model_files)
    if model_files.has_exact_sizes:  # All weights files are here.
        headers = (read_header(directory / file) for file in set(model_files.shards.values()))
        num_parameters = sum(
            math.prod(tensor.shape) for header in headers for tensor in header.values()
        )
    else:
        stored_bytes = sum(model_files.layer_bytes) + model_files.embedding_bytes
        num_parameters = int(stored_bytes / config.element_bytes)
    num_parameters += sum(layer.in_features * layer.out_features for layer in embedding.dense)
    try:
        context = _read_encoder_context(directory, config, embedding)
        if context < MIN_CONTEXT:
            raise ValueError(f"it allows texts of only {context} tokens")
        return encoder_cost(config.raw, num_parameters, context)
    except ValueError as error:
        raise ModelError(f"{directory / 'config.json'}: {error}") from error


def read_input_limit(directory: Path, model_files: ModelFiles) -> int:
    """Return the most tokens that a model takes without rope scaling; 0 if that is unknown. For
    embeddings, this may be less than its positions. Raises `ModelError`."""
    embedding = read_embedding_config(directory)
    context = model_files.context or 0
    if embedding.encoder and model_files.format != "gguf":
        with suppress(ValueError):  # `read_encoder_cost` says what is wrong.
            return _read_encoder_context(directory, ModelConfig.read(directory), embedding)
    if embedding.task and embedding.max_tokens:
        return min(context or embedding.max_tokens, embedding.max_tokens)
    return context


def _read_encoder_context(directory: Path, config: ModelConfig, embedding: EmbeddingConfig) -> int:
    limit = embedding.max_tokens or _read_tokenizer_limit(directory)
    return int(max(0, min(max_positions(config.raw), limit)))


def _read_tokenizer_limit(directory: Path) -> float:
    """Return the tokenizer's limit, by which sentence-transformers goes if it has none of its
    own."""
    path = directory / "tokenizer_config.json"
    limit = read_json(path).get("model_max_length") if path.is_file() else None
    return limit if isinstance(limit, int) else math.inf


def _why_unsupported(config: ModelConfig) -> str:
    """Return why pxd cannot run this safetensors encoder correctly; empty if it can."""
    raw = config.raw
    if config.architecture not in ENCODER_FAMILIES:
        return f"pxd runs the encoders {', '.join(ENCODER_FAMILIES)}"
    if config.quantization is not None:
        return "its weights are quantized; use the original model, or a GGUF file of it"
    # transformers ignores these settings.
    positions = raw.get("position_embedding_type", "absolute")
    if positions != "absolute" and config.architecture not in ("modernbert", "nomic_bert"):
        return f"its position_embedding_type is {positions!r:.40}, which pxd does not support"
    if config.architecture == "nomic_bert":
        assumed = _NOMIC_ASSUMPTIONS | {"rotary_emb_base": config.rope.get("rope_theta", 1000)}
        for name, value in assumed.items():
            if raw.get(name, value) != value:
                return f"its {name} is {raw[name]!r:.40}, which pxd does not support"
    labels = raw.get("id2label")
    num_labels = len(labels) if isinstance(labels, dict) else raw.get("num_labels", 2)
    if encoder_task(raw) == "rerank" and num_labels != 1:
        return f"it is a classifier with {num_labels!r:.20} labels, and a reranker has one"
    return ""
