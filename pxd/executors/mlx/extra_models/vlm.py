"""Imports models from mlx-vlm, an optional dependency, where mlx-lm has no code for them."""

from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from types import SimpleNamespace
from typing import Any

from pxd.executors.mlx import patches
from pxd.executors.protocol import ExecutorError
from pxd.machine.install_advice import how_to_add
from pxd.models.config import Config

[RELEASE] = patches.CHECKED_ON["mlx-vlm"]
"""The only supported mlx-vlm: pxd relies on how its layers use caches and pass values on."""

# By `model_type`, the wrapper class in `vlm_models.py`, which can only be imported with mlx-vlm.
_WRAPPER_CLASS_NAMES = {
    "deepseek_v4": "VlmDeepseekV4",
    "glm5_next": "VlmGlmNext",
    "glm_moe_dsa": "VlmGlmDsa",
    "qwen4_exp": "VlmQwenExp",
    "qwen4_exp_text": "VlmQwenExp",
}


def needs_vlm(config: Config) -> bool:
    if config.get("model_type") == "glm_moe_dsa":
        # mlx-lm has this model, but not the variant whose layers share a sparse-attention indexer.
        return "shared" in (config.get("indexer_types") or ())
    return config.get("model_type") in _WRAPPER_CLASS_NAMES


def has_vlm() -> bool:
    try:
        return version("mlx-vlm") == RELEASE
    except PackageNotFoundError:
        return False


def get_vlm_classes(config: Config) -> tuple[Any, Any]:
    """Return the classes of a model and its arguments, for mlx-lm. Raises `ExecutorError`."""
    model_type = config["model_type"]
    models = import_vlm("pxd.executors.mlx.extra_models.vlm_models", model_type)
    # mlx-lm calls `args_class.from_dict(config)`, but the wrappers take the plain dictionary.
    return getattr(models, _WRAPPER_CLASS_NAMES[model_type]), SimpleNamespace(from_dict=dict)


def import_vlm(module: str, model_type: str) -> Any:
    """Import a module that needs mlx-vlm. Raises `ExecutorError`, naming `model_type`."""
    if not has_vlm():
        raise ExecutorError(
            f"MLX needs mlx-vlm {RELEASE} for this {model_type} model; "
            f"{how_to_add('vlm')}, then run `pxd restart`"
        )
    patches.postpone_vlm()
    return import_module(module)
