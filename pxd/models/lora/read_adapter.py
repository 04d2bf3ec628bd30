"""Reads LoRA and DoRA adapters in the formats of PEFT and mlx-lm.

A setting or tensor that would change the output, but cannot be merged, raises `ModelError`.
"""

import re
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from pxd.models.config import Config
from pxd.models.errors import ModelError
from pxd.models.formats.mapped_file import map_tensors
from pxd.models.formats.safetensors import read_header
from pxd.models.lora.adapter_files import (
    ADAPTER_CONFIG,
    MLX_WEIGHTS,
    PEFT_WEIGHTS,
)
from pxd.planning.cost.tensors import EMBEDDING

MAX_LISTED_NAMES = 4
"""How many names an error message lists."""

MERGE_WITH_PEFT = "merge it with PEFT's `merge_and_unload`, and pull the result"

_PEFT_PART = re.compile(r"(.+)\.(lora_(?:embedding_)?[AB]|lora_magnitude_vector)(?:\.weight)?")
_TRAINING_SETTINGS = {
    "auto_mapping", "base_model_name_or_path", "bias", "eva_config", "exclude_modules",
    "inference_mode", "layers_pattern", "layers_to_transform", "lora_dropout", "megatron_core",
    "modules_to_save", "peft_version", "qalora_group_size", "revision", "target_modules",
    "task_type",
}  # fmt: skip
"""Settings of PEFT that matter while an adapter is trained; its tensors show the outcome."""
_PLAIN_INITS = (None, True, False, "gaussian", "eva", "orthogonal", "mica", "nora")
"""Initializations that leave the model's own weights as they are."""

StoredArray = np.ndarray[Any, Any]
"""An array of one of `NUMPY_DTYPES`."""


class WeightDelta(NamedTuple):
    """How an adapter changes a matrix W ``(..., out, in)``: W + scale * (left @ right)."""

    replacement: StoredArray | None = None
    """``(..., out, in)``: takes the place of W, for a module that was trained in full."""
    left: StoredArray | None = None
    """``(..., out, rank)``"""
    right: StoredArray | None = None
    """``(..., rank, in)``"""
    scale: float = 0.0
    magnitudes: StoredArray | None = None
    """``(..., out)``: with DoRA, the norms to which the rows of the result are scaled."""

    def fits(self, shape: tuple[int, ...]) -> bool:
        """Return whether every part of this delta implies that W has `shape`."""
        shapes = [] if self.replacement is None else [self.replacement.shape]
        if self.left is not None and self.right is not None:
            shapes.append((*self.left.shape[:-1], self.right.shape[-1]))
        if self.magnitudes is not None:
            shapes.append((*self.magnitudes.shape, shape[-1]))
        return set(shapes) == {shape}


Deltas = dict[str, WeightDelta]
"""By tensor name."""


class _PeftConfig(msgspec.Struct):
    peft_type: str
    r: int
    lora_alpha: float
    use_rslora: bool = False
    use_dora: bool = False
    rank_pattern: dict[str, int] | None = None
    alpha_pattern: dict[str, float] | None = None
    init_lora_weights: bool | str | None = True


class _MlxParameters(msgspec.Struct):
    rank: int
    scale: float


class _MlxConfig(msgspec.Struct):
    lora_parameters: _MlxParameters | None = None
    fine_tune_type: str = "lora"


def _parse_config(config: Config, kind: type[Any]) -> Any:
    try:
        return msgspec.convert(config, kind)
    except msgspec.ValidationError as error:
        raise ModelError(f"its {ADAPTER_CONFIG} is damaged: {error}") from error


def read_peft_adapter(raw: Config, adapter: Path) -> Deltas:
    """Read the adapter in the directory `adapter`. `raw` is its adapter_config.json.

    PEFT's update is B @ A for a linear layer, and A.T @ B.T for an embedding.
    """
    config: _PeftConfig = _parse_config(raw, _PeftConfig)
    if config.peft_type != "LORA":
        raise ModelError(f"it is of the kind {config.peft_type!r}; pxd merges LoRA and DoRA")
    known = {*_TRAINING_SETTINGS, *_PeftConfig.__struct_fields__}
    if unknown := [key for key, value in raw.items() if value and key not in known]:
        raise ModelError(
            f"its {ADAPTER_CONFIG} asks for what pxd cannot merge: {format_names(unknown)}; "
            f"{MERGE_WITH_PEFT}"
        )
    if config.init_lora_weights not in _PLAIN_INITS:
        raise ModelError(
            f"`init_lora_weights` {config.init_lora_weights!r} changed the model's own weights "
            "before training: save the adapter with `path_initial_model_for_weight_conversion`"
        )
    deltas: Deltas = {}
    parts: defaultdict[str, dict[str, StoredArray]] = defaultdict(dict)
    for name, values in _read_tensors(adapter / PEFT_WEIGHTS).items():
        if match := _PEFT_PART.fullmatch(name):
            module, part = match.groups()
            parts[module][part] = values
        else:
            deltas[name] = WeightDelta(replacement=values)
    for module, tensors in parts.items():
        name = module.removeprefix("base_model.model.")
        rank = _module_setting(config.rank_pattern, name, config.r)
        alpha = _module_setting(config.alpha_pattern, name, config.lora_alpha)
        is_embedding = "lora_embedding_A" in tensors
        names = ("lora_embedding_A", "lora_embedding_B") if is_embedding else ("lora_B", "lora_A")
        delta = _make_delta(
            module, tensors, (*names, "lora_magnitude_vector"), transposed=is_embedding
        )
        _check_delta(module, delta, rank, is_dora=config.use_dora)
        scale = alpha / (rank**0.5 if config.use_rslora else rank)
        deltas[f"{module}.weight"] = delta._replace(scale=scale)
    return deltas


def _module_setting(patterns: Mapping[str, Any] | None, module: str, default: Any) -> Any:
    """Return the value of the first of PEFT's patterns that matches `module`, else `default`."""
    for pattern, value in (patterns or {}).items():
        if re.match(rf"(.*\.)?({pattern})$", module):
            return value
    return default


def read_mlx_adapter(raw: Config, adapter: Path) -> Deltas:
    """Read the adapter in the directory `adapter`. `raw` is its adapter_config.json.

    mlx-lm's update is b.T @ a.T for a linear layer, b @ a for stacked experts, and a @ b for an
    embedding.
    """
    config: _MlxConfig = _parse_config(raw, _MlxConfig)
    parameters = config.lora_parameters
    if config.fine_tune_type not in ("lora", "dora") or parameters is None:
        raise ModelError(
            f"its {ADAPTER_CONFIG} describes neither LoRA nor DoRA: merge it with `mlx_lm.fuse`, "
            "and use the result as a model"
        )
    parts: defaultdict[str, dict[str, StoredArray]] = defaultdict(dict)
    for name, values in _read_tensors(adapter / MLX_WEIGHTS).items():
        module, _, part = name.rpartition(".")
        parts[module][part] = values
    deltas: Deltas = {}
    for module, tensors in parts.items():
        is_embedding = EMBEDDING.search(f"{module}.")
        names = ("lora_a", "lora_b") if is_embedding else ("lora_b", "lora_a")
        is_stacked_experts = any(tensor.ndim >= 3 for tensor in tensors.values())
        transposed = not is_embedding and not is_stacked_experts
        delta = _make_delta(module, tensors, (*names, "m"), transposed=transposed)
        _check_delta(module, delta, parameters.rank, is_dora=config.fine_tune_type == "dora")
        deltas[f"{module}.weight"] = delta._replace(scale=parameters.scale)
    return deltas


def _read_tensors(path: Path) -> dict[str, StoredArray]:
    if not path.is_file():
        raise ModelError(f"it has no {path.name}; pxd reads no pickle files, which can run code")
    tensors = map_tensors(path)
    if unsupported := read_header(path).keys() - tensors.keys():
        raise ModelError(f"these tensors are not plain floats: {format_names(unsupported)}")
    return tensors


def _make_delta(
    module: str,
    tensors: Mapping[str, StoredArray],
    names: tuple[str, str, str],
    *,
    transposed: bool,
) -> WeightDelta:
    """Build a module's delta. `names` are the keys of the left matrix, the right matrix and DoRA's
    magnitudes in `tensors`."""
    left, right, magnitudes = map(tensors.get, names)
    if left is None or right is None or tensors.keys() - {*names}:
        raise ModelError(f"{module} has {format_names(tensors)}, which pxd cannot merge")
    if transposed:
        left, right = left.T, right.T
    return WeightDelta(left=left, right=right, magnitudes=magnitudes)


def _check_delta(module: str, delta: WeightDelta, rank: int, *, is_dora: bool) -> None:
    for matrix, axis in ((delta.left, -1), (delta.right, -2)):
        if matrix is None or matrix.ndim < 2 or matrix.shape[axis] != rank:
            raise ModelError(
                f"{module} does not have the rank {rank} that its {ADAPTER_CONFIG} says"
            )
    if (delta.magnitudes is not None) != is_dora:
        raise ModelError(f"{module} {'lacks' if is_dora else 'has'} magnitudes for DoRA")


def format_names(names: Any) -> str:
    """List a few untrusted names for an error message, shortened and without odd characters."""
    first = [
        re.sub(r"[^\w.<>|(), -]", "?", str(name))[:120] for name in sorted(names)[:MAX_LISTED_NAMES]
    ]
    return ", ".join(first) + (
        f" and {len(names) - MAX_LISTED_NAMES} more" if len(names) > MAX_LISTED_NAMES else ""
    )
