"""Recognizes an encoder by its configuration, and counts its memory.

An encoder, such as BERT, reads a whole text in one pass. It keeps no KV, runs in float32, and is
never split.
"""

from collections.abc import Mapping
from typing import Any, cast, get_args

from pxd.planning.model import EncoderTask, ModelCost
from pxd.units import cdiv

ENCODER_FAMILIES = (
    *("bert", "roberta", "xlm-roberta", "camembert", "modernbert", "nomic_bert", "mpnet"),
    *("distilbert", "electra", "albert", "deberta-v2"),
)
"""The values of `model_type` that pxd runs."""
_UNSUPPORTED_FAMILIES = (
    "deberta",
    "eurobert",
    "gte",
    "new",
    "jina_embeddings_v3",
    "neobert",
    "longformer",
)
_FLOAT32 = 4
_MASK_BYTES = 20
"""What building and applying a window's mask takes for each pair of positions."""


def encoder_task(config: Mapping[str, Any]) -> EncoderTask:
    """Return the task of an encoder, even one that pxd cannot run; empty for any other model."""
    if (task := config.get("encoder_task")) in get_args(EncoderTask):
        return cast(EncoderTask, task)  # pxd writes that for a GGUF file.
    architectures = str(config.get("architectures"))
    if (
        config.get("model_type") not in (*ENCODER_FAMILIES, *_UNSUPPORTED_FAMILIES)
        and "ForMaskedLM" not in architectures
    ):
        return ""
    if config.get("is_decoder") is True:
        return ""
    return "rerank" if "ForSequenceClassification" in architectures else "embedding"


def max_positions(config: Mapping[str, Any]) -> int:
    """Return how many tokens the encoder can read. Raises ValueError."""
    model_type = config["model_type"]
    default_positions = 2048 if model_type == "nomic_bert" else 512
    positions = _read_count(
        config, "max_position_embeddings", "max_trained_positions", default=default_positions
    )
    if model_type in ("roberta", "xlm-roberta", "camembert", "mpnet"):
        # Their positions begin after the id of the padding token.
        padding = config.get("pad_token_id")
        return positions - 1 - (padding if isinstance(padding, int) else 1)
    return positions


def activation_bytes(config: Mapping[str, Any], context: int) -> int:
    """Return the memory of a forward pass for each token, padding included. Raises ValueError."""
    model_type = config["model_type"]
    hidden = _hidden_size(config)
    intermediate = _read_count(
        config, "intermediate_size", "hidden_dim", "n_inner", default=4 * hidden
    )
    gated = model_type in ("modernbert", "nomic_bert")
    # The factors estimate how many arrays of each width exist at once.
    size = _FLOAT32 * (12 * hidden + (4 if gated else 3) * intermediate)
    if model_type in ("mpnet", "deberta-v2"):
        # Their attention holds all scores, and biases by relative position.
        return size + 8 * _FLOAT32 * _read_count(config, "num_attention_heads") * context
    return size + (_MASK_BYTES * context if model_type == "modernbert" else 0)


def encoder_cost(config: Mapping[str, Any], parameters: int, context: int) -> ModelCost:
    """Return the cost of an encoder for texts of up to `context` tokens. Raises ValueError.

    The memory of a forward pass stands where other models have their KV: it grows with the context.
    """
    layers = _read_count(config, "num_hidden_layers", "n_layers", "n_layer")
    hidden = _hidden_size(config)
    # At least a tenth of the parameters is left for the layers.
    embedding = min(_read_count(config, "vocab_size") * hidden, parameters // 10 * 9)
    return ModelCost(
        layer_bytes=(cdiv(_FLOAT32 * (parameters - embedding), layers),) * layers,
        embedding_bytes=_FLOAT32 * embedding,
        lm_head_bytes=0,
        tied=False,
        kv_bytes_per_token=(cdiv(activation_bytes(config, context), layers),) * layers,
        splits=(),
        lm_head_flops=2 * embedding,  # The size of the tokenizer's tables is derived from it.
        hidden_size=hidden,
        context=context,
        encoder=encoder_task(config),
    )


def _hidden_size(config: Mapping[str, Any]) -> int:
    return _read_count(config, "hidden_size", "dim", "n_embd")


def _read_count(config: Mapping[str, Any], *names: str, default: int | None = None) -> int:
    """Return the first of the fields `names` that is set. Raises ValueError if it is invalid."""
    value = next((config[name] for name in names if config.get(name) is not None), default)
    if type(value) is not int or not 0 < value < 1 << 26:
        raise ValueError(f"{names[0]} is {value!r:.40}; that is invalid")
    return value
