"""Builds a stage and assigns its weights lazily, without reading their data.

This goes through mlx-lm's `load_model`, so that every checkpoint format it knows works here. That
function expects a whole model, so two methods that it calls on the model are wrapped: `sanitize`
drops the layers of other stages, and `load_weights` checks what is left.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import mlx.core as mx
import mlx.nn as nn
from mlx.utils import tree_flatten
from mlx_lm.utils import load_model

from pxd.backends.mlx.config import read_config
from pxd.backends.mlx.extra_models.vlm import get_library_name
from pxd.backends.mlx.partial_stage import PartialMlxStage
from pxd.backends.mlx.repack import get_repack_format, repack_weights
from pxd.backends.mlx.split.layers import CannotSplit
from pxd.backends.mlx.split.skeleton import build_model, get_model_classes
from pxd.backends.mlx.split.split import plan_split
from pxd.backends.mlx.stage import MlxStage, infer_vocab_size
from pxd.backends.mlx.tensors import upcast
from pxd.executors.protocol import ExecutorError
from pxd.models.describe import ModelFiles
from pxd.models.formats.safetensors import TensorInfo
from pxd.models.shards import read_named_header
from pxd.planning.cost.tensors import EMBEDDING, LM_HEAD
from pxd.worker.loading.model_files import (
    check_cuts,
    check_tensors,
    format_names,
)

Weights = dict[str, mx.array]

_INFER_QUANTIZATION = {"group_size": 64, "bits": 8}
"""Makes mlx-lm inspect the weights themselves: each may be packed in another way."""


class LazyStage(NamedTuple):
    """A stage whose weights will be read from disk when they are first evaluated."""

    stage: MlxStage
    dtype: mx.Dtype  # the type of most weights
    missing_tensors: Collection[str]  # parameters outside the layers that the files lack
    needs_repacking: bool  # The weights are converted from a format such as GPTQ as they are read.
    is_requantized: bool  # That conversion rounds some of them.


def load_lazy_stage(directory: Path, model_files: ModelFiles, layer_range: range) -> LazyStage:
    """Build a stage of these layers. Raises `ExecutorError` if the files do not fit the model."""
    return _LazyLoader(directory, model_files, layer_range).load()


class _LazyLoader:
    """The callbacks for one call of `load_model`, in the order in which it calls them."""

    _stage: MlxStage  # set by `_build_model`

    def __init__(self, directory: Path, model_files: ModelFiles, layer_range: range) -> None:
        self.directory = directory
        self.model_files = model_files
        self.layer_range = layer_range
        self.config = read_config(directory, tied=model_files.tied, yarn=model_files.yarn)
        # None if mlx-lm reads the weights itself.
        self.repack_format = get_repack_format(self.config)
        self._is_requantized = False
        # `_load_weights` updates these two.
        self._dtype: mx.Dtype = getattr(mx, model_files.dtype)
        self._missing_tensors: Collection[str] = ()

    def load(self) -> LazyStage:
        config = self.config
        needs_repacking = self.repack_format is not None
        if needs_repacking:
            config = {**config, "quantization_config": None, "quantization": _INFER_QUANTIZATION}
        load_model(
            self.directory,
            lazy=True,
            strict=False,
            model_config=config,
            get_model_classes=self._get_model_classes,
        )
        return LazyStage(
            self._stage, self._dtype, self._missing_tensors, needs_repacking, self._is_requantized
        )

    def _get_model_classes(self, config: dict[str, Any]) -> tuple[Callable[..., nn.Module], Any]:
        # `load_model` has read config.json again, and so has the settings that `read_config` drops.
        for name in config.keys() - self.config.keys() - {"quantization", "quantization_config"}:
            del config[name]
        model_class, args_class = get_model_classes(config)
        return partial(self._build_model, model_class, config), args_class

    def _build_model(self, model_class: Any, config: dict[str, Any], args: Any) -> nn.Module:
        model = build_model(model_class, args, config)
        # Some models cache what they first compute from their weights, which are not loaded yet.
        # So dry runs get a separate model.
        self._stage = self._make_stage(model, build_model(model_class, args, config))
        sanitize = getattr(model, "sanitize", None) or dict  # `dict` changes nothing.
        # Bypass the module tree: nn.Module would treat a plain assignment as a parameter.
        object.__setattr__(model, "sanitize", partial(self._sanitize, sanitize))
        object.__setattr__(model, "load_weights", partial(self._load_weights, model.load_weights))
        return model

    def _make_stage(self, model: nn.Module, dry_run_model: nn.Module) -> MlxStage:
        model_files = self.model_files
        if len(self.layer_range) == model_files.layers:
            return MlxStage(model, model_files.hidden_size or 0, infer_vocab_size(dry_run_model))
        try:
            plan = plan_split(dry_run_model, model_files.layers)
        except CannotSplit as error:
            raise ExecutorError(f"{model_files.architecture} cannot be split: {error}") from error
        start, end = self.layer_range.start, self.layer_range.stop
        check_cuts(model_files, plan.splits, start, end)
        return PartialMlxStage(model, plan, start, end)

    def _sanitize(self, sanitize: Callable[[Weights], Weights], weights: Weights) -> Weights:
        """Give the tensors the model's names and layout, and drop the layers of other stages."""
        weights = {name: value for name, value in weights.items() if not self._is_incomplete(name)}
        if self.repack_format is None:
            weights = sanitize(upcast(weights) if self.model_files.upcast else weights)
        else:
            modules = self._stage.model.leaf_modules()
            quantizable = tree_flatten(modules, is_leaf=lambda m: hasattr(m, "to_quantized"))
            names = {name for name, _ in quantizable}
            weights, self._is_requantized = repack_weights(
                weights, self._read_headers(), self.repack_format, self._dtype, sanitize, names
            )
        if not isinstance(self._stage, PartialMlxStage):
            return weights
        required = set(self._select_required(weights))
        return {
            name: value
            for name, value in weights.items()
            if name in required or not name.startswith(self._stage.layer_prefix)
        }

    def _select_required(self, names: Collection[str]) -> list[str]:
        """Return the tensors that must exist: all for a whole model, else those of its layers."""
        if not isinstance(self._stage, PartialMlxStage):
            return list(names)
        prefixes = tuple(f"{self._stage.layer_prefix}{index}." for index in self.layer_range)
        return [name for name in names if name.startswith(prefixes)]

    def _read_headers(self) -> dict[str, TensorInfo]:
        """Read the tensors' headers, because MLX cannot tell one-byte types apart."""
        names = {*self.model_files.shards.values()}
        headers = [read_named_header(self.directory / name) for name in names]
        return {name: info for header in headers for name, info in header.items()}

    def _is_incomplete(self, name: str) -> bool:
        """Whether to leave out a tensor before sanitizing, because it is incomplete.

        Other stages' layers stay until `sanitize` has run, because it looks at some layers to see
        how all are stored. Their data is never read.
        """
        layer = self.model_files.layer_of(name)
        if layer is not None and layer not in self.layer_range:
            return False
        return name in self.model_files.incomplete_tensors

    def _load_weights(
        self,
        load_weights: Callable[..., nn.Module],
        weights: list[tuple[str, mx.array]],
        strict: bool = True,
    ) -> nn.Module:
        """Check the weights, and assign them to the model.

        The embedding, final norm and `lm_head` may be missing, since a stage may not need them.
        They are filled with NaN, so that the warm-up pass notices if they are needed after all.
        """
        expected = dict(tree_flatten(self._stage.model.parameters()))
        stored = dict(weights)
        self._check_weights(expected, stored)
        self._missing_tensors = expected.keys() - stored.keys()
        self._dtype = self._find_most_common_dtype(expected.keys() & stored.keys(), stored)
        fillers = [
            (name, mx.full(expected[name].shape, math.nan, self._dtype))
            for name in self._missing_tensors
            if _is_float(expected[name])
        ]
        return load_weights([*weights, *fillers], strict=strict)

    def _check_weights(self, expected: Weights, weights: Weights) -> None:
        """Raise `ExecutorError` unless `weights` match the model's `expected` parameters."""
        present = expected.keys() & weights.keys()
        mistyped = [
            name for name in present if _is_float(expected[name]) != _is_float(weights[name])
        ]
        if mistyped:
            raise ExecutorError(
                f"tensors of a type that config.json does not mention: {format_names(mistyped)}"
            )
        check_tensors(
            get_library_name(self.config),
            self.model_files,
            misshapen=[name for name in present if weights[name].shape != expected[name].shape],
            lacking=self._select_required(expected.keys() - weights.keys()),
            unused=[
                name
                for name in weights.keys() - expected.keys()
                # A copy of the embedding may stay unused, but recognizing one reads all of it.
                # Ignorable tensors are spared that, since `check_tensors` accepts them anyway.
                if self.model_files.is_ignorable(name) or not _duplicates_embedding(name, weights)
            ],
        )

    def _find_most_common_dtype(self, names: Collection[str], weights: Weights) -> mx.Dtype:
        # `cast_predicate` excludes the tensors that the model always keeps in float32.
        can_cast = getattr(self._stage.model, "cast_predicate", None)
        if can_cast is not None:
            names = [name for name in names if can_cast(name)]
        counts = Counter(weights[name].dtype for name in names if _is_float(weights[name]))
        return max(counts, key=lambda dtype: counts[dtype], default=self._dtype)


def _duplicates_embedding(name: str, weights: Weights) -> bool:
    """Whether the tensor `name` is an `lm_head` that only repeats the embedding."""
    return LM_HEAD.search(name) is not None and any(
        EMBEDDING.search(other) and other != name and mx.array_equal(weight, weights[name]).item()
        for other, weight in weights.items()
    )


def _is_float(array: mx.array) -> bool:
    return mx.issubdtype(array.dtype, mx.floating)
