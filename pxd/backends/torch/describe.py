"""Describes a model for planning, from its files and a dry run without weights.

The planner learns the memory that each layer needs for KV and recurrent state, and the `splits`:
the layers at which a stage may begin.
"""

from pathlib import Path

import msgspec
import torch

from pxd.backends.torch.kv_cache import count_kv_elements
from pxd.backends.torch.quantized_kv import get_quantized_kv_shapes
from pxd.backends.torch.recurrent import state_bytes
from pxd.backends.torch.repack import pop_quantization, refuse_mlx_layout
from pxd.backends.torch.skeleton import make_skeleton, read_config
from pxd.backends.torch.split import plan_stages
from pxd.backends.torch.vision_encoder import find_vision_refusal
from pxd.bounds import MAX_REASON
from pxd.executors.protocol import ModelDescription
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.worker.loading.model_files import (
    build_description,
    drop_deepstack_splits,
    find_context_length,
    find_usable_vision,
    open_files,
)


def describe(path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> ModelDescription:
    """Describe the model in `path`, whose weights may still be missing.

    Raises `ExecutorError` if transformers cannot load it or this executor cannot run it.
    """
    model_files = open_files(path, variant)
    config = read_config(path, model_files.yarn, tied=model_files.tied)
    pop_quantization(config)  # It also refuses formats that could not be loaded.
    skeleton = make_skeleton(config)
    plan = plan_stages(skeleton, model_files)
    refuse_mlx_layout(config, model_files.shards)
    dtype = getattr(torch, model_files.dtype)
    layers = range(model_files.layers)
    if variant.kv_bits == 8:
        plan = plan._replace(
            kv_shapes=dict(get_quantized_kv_shapes(plan.kv_shapes, dtype, whole_model=True))
        )
    vision = find_usable_vision(path, variant)
    # Empty if images work, or if the model runs without them anyway.
    why_no_images = find_vision_refusal(path, model_files) if vision else ""
    description = build_description(
        model_files,
        hidden_size=plan.hidden_size,
        context=model_files.context or find_context_length(config.get_text_config()),
        kv_bytes_per_token=tuple(
            count_kv_elements(plan.get_kv_shapes(layer, layer + 1)) * dtype.itemsize
            for layer in layers
        ),
        state_bytes=tuple(
            state_bytes(plan.get_state_layout(layer, layer + 1, dtype)) for layer in layers
        ),
        splits=drop_deepstack_splits(plan.splits, None if why_no_images else vision),
    )
    return msgspec.structs.replace(description, why_no_images=why_no_images[:MAX_REASON])
