"""Finds a model's code in mlx-vlm, an optional dependency, where mlx-lm has none for it."""

from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any

from pxd.backends.mlx import patches
from pxd.backends.mlx.extra_models.vlm_refusals import explain_refusal
from pxd.backends.mlx.vision.multimodal_models import get_mlx_lm_classes
from pxd.executors.protocol import ExecutorError
from pxd.machine.install_advice import how_to_add
from pxd.models.config import Config

[RELEASE] = patches.CHECKED_ON["mlx-vlm"]
"""The only supported mlx-vlm: pxd relies on how its layers use caches and pass values on."""


def needs_vlm(config: Config) -> bool:
    """Whether mlx-lm lacks the code for this model, so that only mlx-vlm may have it."""
    if config.get("model_type") == "glm_moe_dsa":
        # mlx-lm has this model, but not the variant whose layers share a sparse-attention indexer.
        return "shared" in (config.get("indexer_types") or ())
    try:
        get_mlx_lm_classes(config)
    except (ValueError, KeyError, AttributeError):
        return True
    except SystemExit:  # It has the code, but not a package that the code needs.
        return False
    return False


def get_library_name(config: Config) -> str:
    """Return the name of the library whose code runs this model, for messages."""
    return "mlx-vlm" if needs_vlm(config) else "mlx-lm"


def has_vlm() -> bool:
    try:
        return version("mlx-vlm") == RELEASE
    except PackageNotFoundError:
        return False


def get_vlm_classes(config: Config) -> tuple[Any, Any]:
    """Return the classes of a model and its arguments, for mlx-lm's `load_model`.

    Raises:
        ExecutorError: mlx-vlm is not installed or has no code for the model, or pxd refuses it.
    """
    model_type = config.get("model_type")
    cannot_run = f"this pxd cannot run {model_type} models"
    mlx_lm = f"mlx-lm {version('mlx-lm')}"
    if not has_vlm():
        raise ExecutorError(
            f"{mlx_lm} has no code for this {model_type} model, so MLX needs mlx-vlm {RELEASE} to "
            f"try it; {how_to_add('vlm')}, then run `pxd restart`"
        )
    models = import_vlm("pxd.backends.mlx.extra_models.vlm_models", str(model_type))
    package = models.find_package_name(config)
    if reason := explain_refusal(package):
        raise ExecutorError(f"{cannot_run} on MLX: {reason}")
    if package not in models.SUBCLASSES and not _is_model_package(package):
        raise ExecutorError(
            f"{cannot_run}: neither {mlx_lm} nor mlx-vlm {RELEASE} has code for them; "
            "try a newer release or another model"
        )
    # mlx-lm calls `args_class.from_dict(config)`, but the wrappers take the plain dictionary.
    return models.SUBCLASSES.get(package, models.VlmLanguageModel), SimpleNamespace(from_dict=dict)


def _is_model_package(name: str) -> bool:
    """Whether mlx-vlm has a package of models by this name. Plain modules are shared code."""
    # A name with dots would make `find_spec` import its parents.
    spec = find_spec(f"mlx_vlm.models.{name}") if name.isidentifier() else None
    return spec is not None and spec.has_location and spec.submodule_search_locations is not None


def import_vlm(module: str, model_type: str) -> Any:
    """Import a module that needs mlx-vlm. Raises `ExecutorError`, naming `model_type`."""
    if not has_vlm():
        raise ExecutorError(
            f"MLX needs mlx-vlm {RELEASE} for this {model_type} model; "
            f"{how_to_add('vlm')}, then run `pxd restart`"
        )
    patches.postpone_vlm()
    return import_module(module)
