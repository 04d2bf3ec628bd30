"""Describes a model for planning, from its files and a dry run without weights."""

import logging
from pathlib import Path
from typing import Any

import msgspec
import torch

from pxd.executors.model_files import (
    context_of,
    describe_with,
    open_files,
    splits_with_images,
    vision_to_run,
)
from pxd.executors.protocol import ModelDescription, ModelRefused
from pxd.executors.torch.kv_cache import elements_per_token
from pxd.executors.torch.quantized_kv import packed_shapes
from pxd.executors.torch.recurrent import state_bytes
from pxd.executors.torch.repack import quantization_of
from pxd.executors.torch.sharding import ShardingPlan
from pxd.executors.torch.skeleton import make_skeleton, read_config
from pxd.executors.torch.split import TorchSplitPlan, dry_run_each_kind, plan_stages
from pxd.executors.torch.vision_encoder import why_no_vision_encoder
from pxd.models.describe import ModelFiles
from pxd.planning.model import MAX_REFUSAL, Sharding
from pxd.wire import DEFAULT_VARIANT, MAX_REASON, ModelVariant, Shard

log = logging.getLogger("pxd.executors.torch")


def describe(path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> ModelDescription:
    """Describe the model in `path`, whose weights may still be missing.

    Raises `ExecutorError` if transformers cannot load it or this executor cannot run it.
    """
    model_files = open_files(path, variant)
    config = read_config(path, model_files.yarn, tied=model_files.tied)
    quantization_of(config)  # refuses what could not be loaded
    skeleton = make_skeleton(config)
    plan = whole = plan_stages(skeleton, model_files)
    dtype, layers = getattr(torch, model_files.dtype), range(model_files.layers)
    if variant.kv_bits == 8:
        plan = plan._replace(shapes=dict(packed_shapes(plan.shapes, dtype, whole_model=True)))
    vision = vision_to_run(path, variant)
    why_no_images = why_no_vision_encoder(path, model_files) if vision else ""
    description = describe_with(
        model_files,
        hidden_size=plan.hidden_size,
        context=model_files.context or context_of(config.get_text_config()),
        kv_bytes_per_token=tuple(
            elements_per_token(plan.kv_shapes(layer, layer + 1)) * dtype.itemsize
            for layer in layers
        ),
        state_bytes=tuple(
            state_bytes(plan.state_layout(layer, layer + 1, dtype)) for layer in layers
        ),
        splits=splits_with_images(plan.splits, None if why_no_images else vision),
    )
    try:
        sharding = _sharding(skeleton, model_files, whole)
    except ModelRefused as error:
        sharding = Sharding(refusal=str(error)[:MAX_REFUSAL])
    except Exception:
        # The model's own code may raise anything with narrow layers, and it still runs whole.
        log.exception("the dry run of a shard failed")
        refusal = f"transformers' plan to shard {model_files.architecture} is incomplete"
        sharding = Sharding(refusal=refusal)
    return msgspec.structs.replace(
        description, why_no_images=why_no_images[:MAX_REASON], sharding=sharding
    )


def _sharding(skeleton: Any, model_files: ModelFiles, whole: TorchSplitPlan) -> Sharding:
    """Narrows the skeleton. A dry run of that finds what the plan has left out, such as a norm over
    all heads. Raises `ModelRefused`, and whatever the model does."""
    plan = ShardingPlan(skeleton, model_files.layers)
    layout = plan.layout(Shard(0, (plan.units - 1, 1)))
    replicated = []
    for number, nbytes in enumerate(model_files.layer_bytes):
        name = f"{plan.prefix}.{number}"
        sizes = {key: w.numel() for key, w in skeleton.get_submodule(name).named_parameters(name)}
        kept = sum(size for key, size in sizes.items() if key not in layout.cuts)
        replicated.append(nbytes * kept // sum(sizes.values()))
    layout.narrow(skeleton)
    narrow = dry_run_each_kind(skeleton, model_files.layers)
    # If some layers divide theirs and others do not, plans count on more memory than is needed.
    return Sharding(
        units=plan.units,
        replicated_bytes=tuple(replicated),
        divides_lm_head=True,
        replicated_kv=any(whole.shapes[key] == shape for key, shape in narrow.shapes.items()),
        replicated_state=any(
            whole.states[key][name].shape == tensor.shape
            for key, tensors in narrow.states.items()
            for name, tensor in tensors.items()
        ),
    )
