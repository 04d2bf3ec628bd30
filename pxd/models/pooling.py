"""Reads from a model's files how its hidden states become an embedding, or a reranker's score.

The files are those of sentence-transformers. Most language models have none; then the embedding is
the mean over the text's tokens, normalized to length 1.

modules.json lists the steps in order: Transformer, Pooling, any Dense layers, and Normalize.
Pooling and Dense have their settings in folders of their own.
"""

import math
import re
from array import array
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import msgspec
from msgspec.structs import replace

from pxd.bounds import DECODE_ERRORS, MAX_CONTEXT
from pxd.models.config import Config, ModelConfig, file_reference_error, read_json, read_json_bytes
from pxd.models.errors import ModelError
from pxd.planning.cost.encoders import encoder_task
from pxd.planning.model import EncoderTask
from pxd.request_options import Pooling
from pxd.wire import MAX_VECTOR_BYTES

_MODULES_FILE = "modules.json"
_GENERAL_FILE = "config_sentence_transformers.json"
_LEGACY_POOLING_FLAGS = {
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
}
_UNSUPPORTED = (
    "processing_kwargs",
    "query_length",
    "document_length",
    "query_expansion",
    "truncate_dim",
    "use_residual",
)
"""Settings that would change the result, unless they are empty."""

Activation = Literal["Identity", "Sigmoid", "Tanh"]
"""As PyTorch calls them."""
_Features = Annotated[int, msgspec.Meta(ge=1, le=MAX_VECTOR_BYTES // 4)]


class DenseLayer(msgspec.Struct, frozen=True):
    """A projection after pooling. Its weights are in `folder`, below the model's directory."""

    in_features: _Features
    out_features: _Features
    bias: bool = True
    activation_function: Activation = "Tanh"
    folder: str = ""


class EmbeddingConfig(msgspec.Struct, frozen=True):
    """How a model turns hidden states into embeddings of `size` dimensions."""

    pooling: Pooling = "mean"
    normalizes: bool = True
    is_truncatable: bool = False
    """Whether embeddings may be truncated (Matryoshka, Kusupati et al. 2022)."""
    size: int | None = None
    unsupported_reason: str = ""
    """Why pxd cannot compute them; empty if it can."""
    encoder: EncoderTask = ""
    """The task of a bidirectional model such as BERT. Empty for any causal model."""
    embeds_only: bool = False
    """Whether modules.json has a Pooling step. A causal model with one writes no sensible text."""
    dense: tuple[DenseLayer, ...] = ()
    activation: Activation = "Identity"
    """Turns a reranker's logit into its score."""
    max_tokens: int | None = None
    lowercases: bool = False
    prompts: dict[str, str] = {}
    """Texts to put before an input, by their names. The default has the empty name."""

    @property
    def task(self) -> EncoderTask:
        """What the model is for; empty if it writes text."""
        return self.encoder or ("embedding" if self.embeds_only else "")

    def finish(self, vector: bytes, dimensions: int | None) -> Sequence[float]:
        """Truncate and normalize the float32 ``(size,)`` of a `pxd.wire.Vector`."""
        values = array("f", vector)[:dimensions]
        return normalized(values) if self.normalizes else values


def normalized(vector: Sequence[float]) -> Sequence[float]:
    """Return the vector with length 1, in float32. Zeros stay zeros."""
    length = math.hypot(*vector) or 1.0
    return array("f", (value / length for value in vector))


class _Module(msgspec.Struct):
    type: str
    path: str = ""


class _GeneralSettings(msgspec.Struct):
    """The contents of config_sentence_transformers.json."""

    prompts: dict[str, str | None] | None = None
    default_prompt_name: str | None = None
    activation_fn: str | None = None
    model_type: str = ""


class _TransformerSettings(msgspec.Struct):
    """The contents of sentence_*_config.json."""

    max_seq_length: Annotated[int, msgspec.Meta(ge=1)] | None = None
    do_lower_case: bool = False
    modality_config: dict[str, Any] = {}


def read_embedding_config(directory: Path) -> EmbeddingConfig:
    """Read how a model makes embeddings. Problems with the files are returned in
    `unsupported_reason` instead of raised, because they concern only requests for embeddings."""
    task: EncoderTask = ""
    modules = None
    try:
        config = ModelConfig.read(directory)
        task = encoder_task(config.raw)
        if (directory / _MODULES_FILE).is_file():
            modules = _read_modules(directory / _MODULES_FILE)
        embedding = _build_config(directory, config, task, modules)
    except ModelError as error:
        embedding = EmbeddingConfig(unsupported_reason=str(error), encoder=task)
    return replace(embedding, embeds_only=any(module.type == "Pooling" for module in modules or ()))


def _build_config(
    directory: Path, config: ModelConfig, task: EncoderTask, modules: list[_Module] | None
) -> EmbeddingConfig:
    is_encoder = bool(task)
    if config.raw.get("is_causal") is False and not is_encoder:
        raise ModelError("its attention is bidirectional, which pxd does only for encoders")
    general = _read_settings(directory / _GENERAL_FILE, _GeneralSettings)
    settings_path = min(directory.glob("sentence_*_config.json"), default=None)
    transformer = (
        _read_settings(settings_path, _TransformerSettings)
        if settings_path
        else _TransformerSettings()
    )
    if "message" in transformer.modality_config:
        raise ModelError(
            "its modality_config puts texts into a chat template, which pxd does not support"
        )
    max_length = transformer.max_seq_length
    base = EmbeddingConfig(
        size=config.hidden_size,
        # Allow it for all encoders: those trained for it, such as nomic-embed-text, do not say so.
        is_truncatable=config.raw.get("is_matryoshka") is True or is_encoder,
        encoder=task,
        max_tokens=None if max_length is None else min(max_length, MAX_CONTEXT),
        lowercases=transformer.do_lower_case,
        prompts=_parse_prompts(general),
    )
    if task == "rerank":
        _check_module_order(modules or [], "(Transformer )?")
        activation = _reranker_activation(config, general)
        return replace(base, size=1, normalizes=False, activation=activation)
    if general.model_type == "CrossEncoder":
        raise ModelError(
            "it is a reranker without a classification head, which pxd does not support"
        )
    return base if modules is None else _apply_modules(directory, base, modules)


def _reranker_activation(config: ModelConfig, general: _GeneralSettings) -> Activation:
    """Return the activation from the first of the three settings that may name it."""
    name = general.activation_fn
    nested = config.raw.get("sentence_transformers")
    if not name and isinstance(nested, dict):
        name = nested.get("activation_fn")
    name = name or config.raw.get("sbert_ce_default_activation_function")
    return _parse_activation(name) if name else "Sigmoid"


def _apply_modules(
    directory: Path, base: EmbeddingConfig, modules: list[_Module]
) -> EmbeddingConfig:
    """Return `base` with the pooling, dense layers and normalization that `modules` ask for."""
    dense = "(Dense )*" if base.encoder else ""  # pxd supports Dense layers only after an encoder.
    _check_module_order(modules, f"(Transformer )?Pooling {dense}(Normalize )?")
    embedding = replace(base, normalizes=modules[-1].type == "Normalize")
    for module in modules:
        folder = directory / module.path
        # The path is untrusted. Allow only the model's directory, or a folder directly in it.
        if folder.name == ".." or "\0" in module.path or directory not in (folder, folder.parent):
            raise file_reference_error(directory / _MODULES_FILE, "path")
        if module.type == "Pooling":
            settings = read_json(folder / "config.json")
            if settings.get("include_prompt") is False and any(embedding.prompts.values()):
                raise ModelError("its pooling leaves out the prompt, which pxd does not support")
            embedding = replace(embedding, pooling=_parse_pooling(settings))
        elif module.type == "Dense":
            if not re.fullmatch("[0-9]{1,2}_Dense", module.path):
                raise file_reference_error(directory / _MODULES_FILE, "path")
            layer = replace(_read_settings(folder / "config.json", DenseLayer), folder=module.path)
            if layer.in_features != embedding.size:
                raise ModelError(
                    f"{module.path} does not take vectors of {embedding.size} dimensions"
                )
            embedding = replace(embedding, dense=(*embedding.dense, layer), size=layer.out_features)
    return embedding


def _read_settings[SettingsT](path: Path, kind: type[SettingsT]) -> SettingsT:
    """Read a settings file as the type `kind`. An absent file counts as empty."""
    settings = read_json(path) if path.is_file() else {}
    for name in _UNSUPPORTED:
        if settings.get(name):
            raise ModelError(f"{path.name} sets {name}, which pxd does not support")
    if "activation_function" in settings:
        settings["activation_function"] = _parse_activation(settings["activation_function"])
    try:
        return msgspec.convert(settings, kind)
    except msgspec.ValidationError as error:
        raise ModelError(f"{path} cannot be read: {error}") from error


def _parse_prompts(general: _GeneralSettings) -> dict[str, str]:
    prompts = {name: text or "" for name, text in (general.prompts or {}).items() if name}
    if default := general.default_prompt_name:
        if default not in prompts:
            raise ModelError(f"{_GENERAL_FILE} lacks its default prompt {default[:100]!r}")
        prompts[""] = prompts[default]
    return prompts


def _parse_activation(name: object) -> Activation:
    for known in get_args(Activation):
        if re.fullmatch(rf"torch\.[\w.]+\.{known}", str(name)[:200]):
            return known  # type: ignore[no-any-return]
    raise ModelError(f"its activation function is {name!r:.100}, which pxd does not support")


_Modules = Annotated[list[_Module], msgspec.Meta(max_length=8)]


def _read_modules(path: Path) -> list[_Module]:
    """Return the modules, each with the last part of its type."""
    try:
        modules = msgspec.json.decode(read_json_bytes(path), type=_Modules)
    except DECODE_ERRORS as error:
        raise ModelError(f"{path.name} cannot be read: {error}") from error
    return [replace(module, type=module.type.rpartition(".")[2]) for module in modules]


def _check_module_order(modules: list[_Module], pattern: str) -> None:
    """Raise `ModelError` unless the modules' types, each followed by a space, match a regex."""
    if not re.fullmatch(pattern, "".join(f"{module.type} " for module in modules)):
        kinds = ", ".join(module.type for module in modules)[:200] or "nothing"
        raise ModelError(f"{_MODULES_FILE} asks for {kinds}, which pxd does not support")


def _parse_pooling(config: Config) -> Pooling:
    legacy_modes = [name for key, name in _LEGACY_POOLING_FLAGS.items() if config.get(key)]
    wanted: Any = config.get("pooling_mode", legacy_modes or ["mean"])
    names = wanted if isinstance(wanted, list) else [wanted]
    for known in get_args(Pooling):
        if names == [known]:
            return known  # type: ignore[no-any-return]
    raise ModelError(f"its pooling is {' and '.join(map(str, names))}, which pxd does not support")
