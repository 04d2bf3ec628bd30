"""Runs encoders with mlx-vlm's code, in float32."""

from functools import partial
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
from mlx import nn
from mlx.utils import tree_flatten

from pxd.executors.config_errors import UNREADABLE
from pxd.executors.encoder_engine import EncoderModel, Integers
from pxd.executors.encoder_files import Floats, read_weights
from pxd.executors.mlx import patches
from pxd.executors.mlx.attention_pieces import attend_in_pieces
from pxd.executors.mlx.measure import check_device, free_memory
from pxd.executors.mlx.vlm import import_vlm
from pxd.executors.model_files import check_tensors
from pxd.executors.protocol import LoadSpec, ModelRefused
from pxd.executors.stage_memory import ADVICE, check_fits
from pxd.models.config import Config, ModelConfig
from pxd.models.describe import ModelFiles
from pxd.planning.cost.encoders import encoder_task

_ACTIVATIONS = {"gelu": nn.GELU, "silu": nn.SiLU}


class MlxEncoder:
    """An `EncoderModel`."""

    def __init__(self, model: Any, *, reranks: bool) -> None:
        self._model, self._reranks = model, reranks

    def forward(self, tokens: Integers, mask: Integers, types: Integers) -> Floats:
        ids, visible, kinds = (mx.array(each.astype(np.int32)) for each in (tokens, mask, types))
        output = self._model(ids, attention_mask=visible, token_type_ids=kinds)
        return np.array(output.logits if self._reranks else output.last_hidden_state)


def check_encoder(path: Path) -> None:
    """Raises `ExecutorError` if mlx-vlm is missing, or would compute this encoder wrongly."""
    _skeleton(ModelConfig.read(path).raw)


def load_encoder(spec: LoadSpec, model_files: ModelFiles, size: int) -> EncoderModel:
    """See `LoadEncoder`."""
    check_device()
    check_fits(size, free_memory(), ADVICE)
    mx.set_cache_limit(spec.scratch_bytes // 2)
    path = Path(spec.path)
    config = ModelConfig.read(path).raw
    model, reranks = _skeleton(config), encoder_task(config) == "rerank"
    patches.replace_encoder_attention(_package_of(config), partial(_attend, spec.scratch_bytes))
    stored = read_weights(path, model_files, reranks=reranks)
    weights = model.sanitize({name: mx.array(values) for name, values in stored})
    wanted: dict[str, mx.array] = dict(tree_flatten(model.parameters()))
    check_tensors(
        "mlx-vlm",
        model_files,
        misshapen=[k for k, each in weights.items() if wanted.get(k, each).shape != each.shape],
        lacking=wanted.keys() - weights.keys(),
        unused=weights.keys() - wanted.keys(),
    )
    model.load_weights(list(weights.items()))
    return MlxEncoder(model.eval(), reranks=reranks)


def _package_of(config: Config) -> str:
    kind: str = config["model_type"]
    return kind if kind in ("bert", "modernbert") else "xlm_roberta"


def _skeleton(raw: Config) -> Any:
    """The model, whose weights take no memory as long as they are not evaluated."""
    kind = raw["model_type"]
    package = import_vlm(f"mlx_vlm.models.{_package_of(raw)}", kind)
    from transformers import AutoConfig

    made = package.SequenceClassificationModel if encoder_task(raw) == "rerank" else package.Model
    try:
        # mlx-vlm has other defaults than transformers, and knows only the older names.
        config = AutoConfig.for_model(**raw).to_dict() | {"num_labels": 1}
        if kind != "modernbert":
            return made(package.ModelConfig.from_dict(config))
        model = made(package.ModelConfig.from_dict(config | _modernbert_settings(config)))
        # mlx-vlm approximates GELU, and takes it whatever the configuration says.
        for layer in model.layers:
            layer.mlp.act = _ACTIVATIONS[config["hidden_activation"]]()
        if "head" in model:
            model.head.act = nn.GELU()
    except UNREADABLE as error:
        raise ModelRefused(f"mlx-vlm cannot run this {kind} encoder: {error!r:.300}") from error
    return model


def _modernbert_settings(config: Config) -> Config:
    """Raises ValueError for settings that mlx-vlm cannot express."""
    local = [kind == "sliding_attention" for kind in config["layer_types"]]
    every = [*local, False].index(False, 1)
    if local != [layer % every != 0 for layer in range(len(local))]:
        raise ValueError("its layer_types follow no period")
    full, sliding = (config["rope_parameters"][f"{k}_attention"] for k in ("full", "sliding"))
    if {full["rope_type"], sliding["rope_type"]} != {"default"}:
        raise ValueError("its rotary embedding is scaled")
    return {
        "global_attn_every_n_layers": every,
        "global_rope_theta": full["rope_theta"],
        "local_rope_theta": sliding["rope_theta"],
    }


def _attend(
    max_bytes: int,
    queries: mx.array,
    keys: mx.array,
    values: mx.array,
    _cache: None,
    *rest: Any,
    **named: Any,
) -> mx.array:
    return attend_in_pieces(max_bytes, queries, keys, values, *rest, **named)
