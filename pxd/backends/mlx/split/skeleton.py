"""Builds models from a configuration with mlx-lm's code, before any weight is read.

Such a *skeleton* has random weights that are never evaluated, and so takes no memory. `build_model`
also corrects where mlx-lm differs from transformers, for skeletons and loaded models alike.
"""

import dataclasses
from pathlib import Path
from typing import Any

import mlx.nn as nn
from mlx_lm.models.deepseek_v32 import Indexer

from pxd.backends.mlx.cache.sliding_windows import (
    add_missing_sliding_windows,
    use_full_cache_for_large_windows,
)
from pxd.backends.mlx.config import read_config
from pxd.backends.mlx.extra_models.vlm import get_library_name, get_vlm_classes, needs_vlm
from pxd.backends.mlx.ignored_settings import check_ignored_settings
from pxd.backends.mlx.rotary import correct_rope_modules
from pxd.backends.mlx.vision.multimodal_models import get_mlx_lm_classes
from pxd.executors.protocol import ExecutorError
from pxd.models.config import Config
from pxd.models.rope_scaling import Yarn

# What a model's constructor may raise for a configuration that it cannot handle.
_CONSTRUCTOR_ERRORS = (
    ValueError, TypeError, KeyError, IndexError, AttributeError, ArithmeticError,
    NotImplementedError, AssertionError, StopIteration,
)  # fmt: skip


def get_model_classes(config: dict[str, Any]) -> tuple[Any, Any]:
    """Return mlx-lm's or mlx-vlm's classes for the model and its arguments.

    Raises `ExecutorError` if there are none or the configuration lacks what they need.
    """
    if needs_vlm(config):
        return get_vlm_classes(config)
    model_type = config.get("model_type")
    try:
        model_class, args_class = get_mlx_lm_classes(config)
    except SystemExit as error:
        # One module exits the process if a package that it needs is not installed.
        raise ExecutorError(
            f"mlx-lm cannot run {model_type} models here: its code needs a package that is not "
            "installed"
        ) from error
    missing = [name for name in _required_settings(args_class) if name not in config]
    if missing:
        raise ExecutorError(
            f"config.json lacks {', '.join(missing)}, which {model_type} models need; "
            "get a complete config.json from the model's source"
        )
    return model_class, args_class


def _required_settings(args_class: Any) -> list[str]:
    """Return the settings that a config must have, if `args_class` reads it unchanged."""
    has_custom_parser = "from_dict" in vars(args_class)
    if has_custom_parser or not dataclasses.is_dataclass(args_class):
        return []
    fields = dataclasses.fields(args_class)
    return [f.name for f in fields if f.default is f.default_factory is dataclasses.MISSING]


def build_model(model_class: Any, arguments: Any, config: Config) -> nn.Module:
    """Build a model. Raises `ExecutorError` if it would not compute what `config` specifies."""
    model: nn.Module = model_class(arguments)
    correct_rope_modules(model, config)
    check_ignored_settings(model, config)
    add_missing_sliding_windows(model, config)
    use_full_cache_for_large_windows(model)
    for module in model.modules():
        if type(module) is Indexer:
            # The indexer chooses the positions of sparse attention. mlx-lm leaves its norm at MLX's
            # default of 1e-5, with which it may choose other positions than the reference.
            module.k_norm.eps = 1e-6
    return model


def make_skeleton(path: Path, *, tied: bool = True, yarn: Yarn | None = None) -> nn.Module:
    """Build the model in `path` without evaluating anything. Raises `ExecutorError`."""
    config = read_config(path, tied=tied, yarn=yarn)
    model_class, args_class = get_model_classes(config)
    try:
        return build_model(model_class, args_class.from_dict(config), config)
    except ModuleNotFoundError as error:
        raise ExecutorError(
            f"this pxd cannot run {config.get('model_type')} models on MLX: their code needs the "
            f"package {error.name}, which pxd does not install"
        ) from error
    except _CONSTRUCTOR_ERRORS as error:
        library = get_library_name(config)
        raise ExecutorError(
            f"{library} cannot build the {config.get('model_type')} model in {path}: {error}"
        ) from error
