"""Describes a model for planning, from its files and a dry run without weights.

The planner learns the memory that each layer needs for KV and recurrent state, and the `splits`:
the layers at which a stage may begin.
"""

from pathlib import Path

import mlx.core as mx
import mlx.nn as nn
import msgspec

from pxd.backends.mlx.cache.quantized_kv import quantize_kv
from pxd.backends.mlx.cache.state import make_example_caches, measure_cache_bytes
from pxd.backends.mlx.config import read_config
from pxd.backends.mlx.loader import check_weights
from pxd.backends.mlx.mtp_head import estimate_mtp_bytes
from pxd.backends.mlx.split.cut_values import count_carried_columns
from pxd.backends.mlx.split.layers import CannotSplit
from pxd.backends.mlx.split.skeleton import make_skeleton
from pxd.backends.mlx.split.split import MlxSplitPlan, plan_split
from pxd.backends.mlx.stage import Caches, MlxStage, infer_vocab_size
from pxd.backends.mlx.vision.image_hooks import ImageHooks
from pxd.backends.mlx.vision.vision_encoder import MlxVisionEncoder
from pxd.bounds import MAX_REASON
from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.models.describe import ModelFiles
from pxd.models.vision import Vision
from pxd.worker.loading.model_files import (
    build_description,
    drop_deepstack_splits,
    find_context_length,
    find_usable_vision,
    open_files,
)


def describe(path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> ModelDescription:
    """Describe the model in `path`, whose weights may still be missing.

    Raises `ExecutorError` if mlx-lm could not load it at all.
    """
    model_files = open_files(path, variant)
    model = make_skeleton(path, tied=model_files.tied, yarn=model_files.yarn)
    why_whole = ""  # why the model cannot be split into stages; empty if it can
    try:
        is_downloaded = not model_files.incomplete_tensors
        if is_downloaded:
            check_weights(path, model_files)
        try:
            plan = plan_split(model, model_files.layers)
        except CannotSplit as error:
            why_whole = str(error)
            plan = MlxSplitPlan(
                model_files.layers, model_files.hidden_size or 0, infer_vocab_size(model)
            )
    except (RuntimeError, ValueError, TypeError, KeyError, NotImplementedError) as error:
        raise ExecutorError(
            f"{model_files.architecture} models do not run on this machine: {error}"
        ) from error
    dtype: mx.Dtype = getattr(mx, model_files.dtype)
    model.set_dtype(dtype)
    stage = MlxStage(model, plan.hidden_size, plan.vocab_size)
    if variant.kv_bits == 8:
        quantize_kv(stage, dtype)
    kv_bytes, state_bytes = zip(
        *map(measure_cache_bytes, _make_caches_by_layer(stage, plan, dtype)), strict=True
    )
    vision = find_usable_vision(path, variant)
    why_no_images = _find_vision_refusal(path, model_files, model, vision) if vision else ""
    # Some models send further values between stages, as extra columns of the hidden state.
    extra_columns = max(
        (count_carried_columns(carried, dtype) for carried in plan.carried.values()), default=0
    )
    context = model_files.context
    if not context:
        context = find_context_length(
            *(getattr(module, "args", None) for module in model.modules())
        )
    description = build_description(
        model_files,
        hidden_size=plan.hidden_size + extra_columns,
        context=context,
        kv_bytes_per_token=kv_bytes,
        state_bytes=state_bytes,
        splits=drop_deepstack_splits(plan.splits, None if why_no_images else vision),
        why_whole=why_whole,
    )
    return msgspec.structs.replace(
        description,
        mtp_bytes=estimate_mtp_bytes(path, model_files, model, dtype)
        if model_files.mtp_tensors
        else 0,
        why_no_images=why_no_images[:MAX_REASON],
    )


def _make_caches_by_layer(stage: MlxStage, plan: MlxSplitPlan, dtype: mx.Dtype) -> list[Caches]:
    """Return example caches for each layer. A shared cache counts for the first of its layers."""
    by_layer: list[Caches] = [[] for _ in range(plan.num_layers)]
    for index, cache in enumerate(make_example_caches(stage, dtype)):
        layers = [
            layer
            for layer, cache_index in plan.cache_index_by_layer.items()
            if cache_index == index
        ]
        by_layer[min(layers, default=0)].append(cache)
    return by_layer


def _find_vision_refusal(
    path: Path, model_files: ModelFiles, model: nn.Module, vision: Vision
) -> str:
    """Return why MLX cannot run the model's vision encoder; empty if it can."""
    config = read_config(path, tied=model_files.tied, yarn=model_files.yarn)
    try:
        image_hooks = ImageHooks(model, range(model_files.layers), vision, config, mx.float32)
        MlxVisionEncoder(config, image_hooks).check(path, model_files)
    except ExecutorError as refusal:
        return str(refusal)
    return ""
