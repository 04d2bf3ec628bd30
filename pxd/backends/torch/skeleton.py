"""Builds models from a configuration with transformers' code, before any weight is read.

Such a *skeleton* is on PyTorch's meta device, where tensors have shapes but no data.
"""

from pathlib import Path
from typing import Any

import torch
from torch import nn
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText
from transformers.initialization import no_init_weights
from transformers.utils import logging as transformers_logging

from pxd.backends.torch.attention import ATTN_IMPLEMENTATION
from pxd.backends.torch.split import FEED_FORWARD_LAYER_TYPES
from pxd.executors.protocol import ExecutorError, ModelRefused
from pxd.models.config import read_json
from pxd.models.errors import ModelError
from pxd.models.families.table import family_of
from pxd.models.rope_scaling import Yarn
from pxd.worker.loading.config_errors import CONFIG_PARSE_ERRORS

# stderr goes to the daemon's log.
transformers_logging.disable_progress_bar()
transformers_logging.set_verbosity_error()

_RECURRENT_LAYERS = frozenset({"linear_attention", "conv", "hybrid"})
_KNOWN_LAYERS = frozenset({"full_attention", "sliding_attention", *FEED_FORWARD_LAYER_TYPES})


def read_config(path: Path, yarn: Yarn | None = None, *, tied: bool = False) -> Any:
    """Read transformers' configuration for running the model in `path` on text.

    `tied` means that the files have no `lm_head`. Raises `ExecutorError`.
    """
    config = read_whole_config(path, yarn)
    text_config = config.get_text_config()
    if text_config is not config:
        # Multimodal models have this setting in either place.
        text_ties = getattr(text_config, "tie_word_embeddings", False)
        outer_ties = getattr(config, "tie_word_embeddings", False)
        config.tie_word_embeddings = text_config.tie_word_embeddings = text_ties or (
            tied and outer_ties
        )
    return _select_language_model_config(config)


def read_whole_config(path: Path, yarn: Yarn | None = None) -> Any:
    """Read the configuration including its vision part. Raises `ExecutorError`."""
    try:
        raw = read_json(path / "config.json")
    except ModelError as error:
        raise ExecutorError(str(error)) from error
    family = family_of(raw.get("model_type"))
    if family.not_on_torch:
        raise ModelRefused(family.not_on_torch)
    try:
        if family.runs_as:
            config = AutoConfig.for_model(**raw | {"model_type": family.runs_as})
        else:  # Never run a model's own code.
            config = AutoConfig.from_pretrained(
                path, trust_remote_code=False, local_files_only=True
            )
        text_config = config.get_text_config()
        if yarn is not None:
            text_config.update(yarn.settings(text_config.rope_parameters))
        _force_long_rope_factors(text_config)
    except CONFIG_PARSE_ERRORS as error:
        kind = raw.get("model_type")
        raise ExecutorError(
            f"transformers cannot run {kind} models: {_summarize_error(error)}"
        ) from error
    return config


def _select_language_model_config(config: Any) -> Any:
    """Return the configuration of the language model inside a multimodal one, if it can run
    alone."""
    text_config = config.get_text_config()
    mapping = AutoModelForCausalLM._model_mapping
    if text_config is config or type(text_config) not in mapping:
        return config
    # It runs alone if transformers has one class for both, or pxd's table of families says so.
    has_same_class = type(config) in mapping and mapping[type(config)] is mapping[type(text_config)]
    if not has_same_class and family_of(config.model_type).torch_runs != "language model":
        return config
    for name in ("quantization", "quantization_config"):
        if getattr(config, name, None) is not None:
            setattr(text_config, name, getattr(config, name))
    return text_config


def _force_long_rope_factors(text_config: Any) -> None:
    """Always use the long-text factors, if the model may get long texts.

    transformers switches by the longest text in a batch, so a request's results would depend on
    other requests and on earlier KV.
    """
    rotary = getattr(text_config, "rope_parameters", None) or {}
    # The settings are either at the top, or nested by layer type.
    for settings in (rotary, *rotary.values()):
        is_longrope = isinstance(settings, dict) and settings.get("rope_type") == "longrope"
        if (
            is_longrope
            and text_config.max_position_embeddings > settings["original_max_position_embeddings"]
        ):
            settings["short_factor"] = settings["long_factor"]


def get_model_class(config: Any) -> type[nn.Module]:
    """Return transformers' model class for a configuration.

    Raises `ExecutorError` if there is none, or if this executor does not support its attention.
    """
    text_config = config.get_text_config()
    layer_types = {*(getattr(text_config, "layer_types", None) or ())}
    indexed = {"indexed_attention"} if family_of(text_config.model_type).indexes_tokens else set()
    unknown = sorted(layer_types - _KNOWN_LAYERS - _RECURRENT_LAYERS - indexed)
    if unknown:
        raise ExecutorError(
            f"{config.model_type} has layers of type {unknown[0]}, "
            f"which the torch engine does not support"
        )
    mapping = AutoModelForCausalLM._model_mapping
    if family_of(config.model_type).torch_runs == "whole":
        mapping = AutoModelForImageTextToText._model_mapping
    if type(config) not in mapping:
        raise ExecutorError(f"transformers has no language model for {config.model_type}")
    model_cls: type[nn.Module] = mapping[type(config)]
    # Few models with recurrent layers declare that they allow custom attention. The dry run and
    # validation check that instead, but they would miss a wrong sliding window.
    is_hybrid = bool(layer_types & _RECURRENT_LAYERS) and not getattr(
        text_config, "sliding_window", None
    )
    if not is_hybrid and not getattr(model_cls, "_supports_attention_backend", False):
        raise ExecutorError(f"transformers' {config.model_type} allows no other attention code")
    return model_cls


def make_skeleton(config: Any) -> nn.Module:
    """Build the model without memory for its weights. Raises `ExecutorError`."""
    model_cls = get_model_class(config)
    try:
        with torch.device("meta"), no_init_weights():
            # Grouped matrix products of experts need bfloat16 on the meta device.
            model: nn.Module = model_cls._from_config(
                config, attn_implementation=ATTN_IMPLEMENTATION, dtype=torch.bfloat16
            )
    except (ValueError, TypeError, KeyError, AttributeError, ImportError, RuntimeError) as error:
        raise ExecutorError(
            f"transformers cannot build the {config.model_type} model: {_summarize_error(error)}"
        ) from error
    return model.requires_grad_(False).eval()


def _summarize_error(error: Exception) -> str:
    lines = str(error).strip().splitlines()
    return lines[0][:300] if lines else type(error).__name__
