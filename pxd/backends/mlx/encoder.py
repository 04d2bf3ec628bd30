"""Runs encoders with mlx-vlm's code, in float32.

An encoder is a BERT-like model for embeddings or reranking. It runs as a whole, without a KV cache.
"""

from functools import partial
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
from mlx import nn
from mlx.utils import tree_flatten

from pxd.backends.mlx import patches
from pxd.backends.mlx.extra_models.vlm import import_vlm
from pxd.backends.mlx.measure import check_device, free_memory
from pxd.backends.mlx.vision.chunked_attention import chunked_attention
from pxd.executors.protocol import LoadSpec, ModelRefused
from pxd.models.config import Config, ModelConfig
from pxd.models.describe import ModelFiles
from pxd.planning.cost.encoders import encoder_task
from pxd.worker.encoder_engine import EncoderModel, Integers
from pxd.worker.loading.config_errors import CONFIG_PARSE_ERRORS
from pxd.worker.loading.encoder_files import Floats, read_weights
from pxd.worker.loading.model_files import check_tensors
from pxd.worker.loading.stage_memory import LOW_MEMORY_ADVICE, check_weights_fit

_ACTIVATIONS = {"gelu": nn.GELU, "silu": nn.SiLU}


class MlxEncoder:
    """Implements `EncoderModel` with one of mlx-vlm's embedding models or rerankers."""

    def __init__(self, model: Any, *, reranks: bool) -> None:
        self._model = model
        self._is_reranker = reranks

    def forward(self, tokens: Integers, mask: Integers, types: Integers) -> Floats:
        """Return a reranker's logits, or else the last hidden states. Inputs are ``(texts, n)``."""
        output = self._model(
            mx.array(tokens.astype(np.int32)),
            attention_mask=mx.array(mask.astype(np.int32)),
            token_type_ids=mx.array(types.astype(np.int32)),
        )
        return np.array(output.logits if self._is_reranker else output.last_hidden_state)


def check_encoder(path: Path) -> None:
    """Raise `ExecutorError` if mlx-vlm is missing, or would compute this encoder wrongly."""
    _build_model(ModelConfig.read(path).raw)


def load_encoder(spec: LoadSpec, model_files: ModelFiles, size: int) -> EncoderModel:
    """Load an encoder that takes `size` bytes. Implements `LoadEncoder`."""
    check_device()
    check_weights_fit(size, free_memory(), LOW_MEMORY_ADVICE)
    # This limits the freed buffers that MLX keeps for reuse.
    mx.set_cache_limit(spec.scratch_bytes // 2)
    path = Path(spec.path)
    config = ModelConfig.read(path).raw
    model = _build_model(config)
    reranks = encoder_task(config) == "rerank"
    patches.replace_encoder_attention(
        _get_vlm_package(config), partial(_attend, spec.scratch_bytes)
    )
    stored = read_weights(path, model_files, reranks=reranks)
    weights = model.sanitize({name: mx.array(values) for name, values in stored})
    expected: dict[str, mx.array] = dict(tree_flatten(model.parameters()))
    check_tensors(
        "mlx-vlm",
        model_files,
        misshapen=[
            name
            for name, array in weights.items()
            if name in expected and expected[name].shape != array.shape
        ],
        lacking=expected.keys() - weights.keys(),
        unused=weights.keys() - expected.keys(),
    )
    model.load_weights(list(weights.items()))
    return MlxEncoder(model.eval(), reranks=reranks)


def _get_vlm_package(config: Config) -> str:
    """Return the name of the package in `mlx_vlm.models` that has this encoder's code."""
    model_type: str = config["model_type"]
    return model_type if model_type in ("bert", "modernbert") else "xlm_roberta"


def _build_model(raw: Config) -> Any:
    """Build the model. Its weights take no memory as long as they are not evaluated."""
    model_type = raw["model_type"]
    package = import_vlm(f"mlx_vlm.models.{_get_vlm_package(raw)}", model_type)
    from transformers import AutoConfig

    model_class = (
        package.SequenceClassificationModel if encoder_task(raw) == "rerank" else package.Model
    )
    try:
        # mlx-vlm has other defaults than transformers, and knows only the older names.
        config = AutoConfig.for_model(**raw).to_dict() | {"num_labels": 1}
        if model_type != "modernbert":
            return model_class(package.ModelConfig.from_dict(config))
        model = model_class(
            package.ModelConfig.from_dict(config | _translate_modernbert_config(config))
        )
        # mlx-vlm approximates GELU, and takes it whatever the configuration says.
        for layer in model.layers:
            layer.mlp.act = _ACTIVATIONS[config["hidden_activation"]]()
        if "head" in model:
            model.head.act = nn.GELU()
    except CONFIG_PARSE_ERRORS as error:
        raise ModelRefused(
            f"mlx-vlm cannot run this {model_type} encoder: {error!r:.300}"
        ) from error
    return model


def _translate_modernbert_config(config: Config) -> Config:
    """Translate ModernBERT's settings for mlx-vlm. Raises `ValueError` if that is impossible."""
    is_local = [kind == "sliding_attention" for kind in config["layer_types"]]
    # The index of the next global layer after layer 0, or the number of layers if there is none.
    period = [*is_local, False].index(False, 1)
    if is_local != [layer % period != 0 for layer in range(len(is_local))]:
        raise ValueError("its layer_types follow no period")
    full = config["rope_parameters"]["full_attention"]
    sliding = config["rope_parameters"]["sliding_attention"]
    if {full["rope_type"], sliding["rope_type"]} != {"default"}:
        raise ValueError("its rotary embedding is scaled")
    return {
        "global_attn_every_n_layers": period,
        "global_rope_theta": full["rope_theta"],
        "local_rope_theta": sliding["rope_theta"],
    }


def _attend(
    max_bytes: int,
    queries: mx.array,
    keys: mx.array,
    values: mx.array,
    _cache: None,
    *args: Any,
    **kwargs: Any,
) -> mx.array:
    """Replace mlx-vlm's attention function with one that takes at most `max_bytes`."""
    return chunked_attention(max_bytes, queries, keys, values, *args, **kwargs)
