"""Loads a stage with transformers' own loader, so that all safetensors formats it knows work.

The loader gets the tensors of all files present, unread, and reads only those of the stage.
"""

import copy
import logging
import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

import torch

from pxd.cluster.records import VISION_ENCODER
from pxd.executors.checks.fast_paths import record_fast_path
from pxd.executors.loading.model_files import (
    check_cuts,
    check_tensors,
    read_files,
    splits_with_images,
    vision_to_run,
    wrap_library_errors,
)
from pxd.executors.loading.stage_memory import ADVICE, cache_capacity, check_fits, stage_bytes
from pxd.executors.protocol import LoadSpec, ModelRefused, Progress
from pxd.executors.torch.attention import NAME
from pxd.executors.torch.describe import NO_TENSOR_PARALLELISM
from pxd.executors.torch.device import choose_device, free_memory, limit_memory
from pxd.executors.torch.kv_cache import (
    KVShapes,
    StatefulTorchKVCache,
    TorchKVCache,
    elements_per_token,
)
from pxd.executors.torch.linear import use_linear
from pxd.executors.torch.quantized_kv import packed_shapes
from pxd.executors.torch.recurrent import state_bytes, widen_convolutions
from pxd.executors.torch.repack import quantization_of, refuse_mlx_layout
from pxd.executors.torch.runner import TorchRunner
from pxd.executors.torch.skeleton import make_skeleton, model_class, read_config
from pxd.executors.torch.split import remembered_plan
from pxd.executors.torch.stage import TorchStage, stage_class
from pxd.executors.torch.stage_tensors import StageTensors, language_model_names
from pxd.executors.torch.validation import validate
from pxd.executors.torch.vision_encoder import TorchVisionEncoder
from pxd.models.describe import ModelFiles
from pxd.models.vision import Vision
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes

log = logging.getLogger("pxd.executors.torch")


def load_runner(
    spec: LoadSpec, progress: Progress, device: torch.device | None = None
) -> TorchRunner:
    """Load a stage, and allocate its KV cache. Raises `ExecutorError`."""
    if spec.shard is not None:
        raise ModelRefused(NO_TENSOR_PARALLELISM)
    model_files = read_files(spec)
    device = device or choose_device()
    limit_memory(device, spec.memory_limit)
    with wrap_library_errors():
        directory = Path(spec.path)
        encoder = None
        vision = vision_to_run(directory, spec.variant)
        if vision is not None and spec.start == 0:
            try:
                encoder = TorchVisionEncoder(directory, model_files, device)
            except ModelRefused as refusal:
                record_fast_path(VISION_ENCODER, str(refusal))
                vision = None
        elif vision is not None and 0 < spec.start < vision.deepstack_layers:
            vision = None  # Only a plan without images cuts there.
        stage = load_stage(directory, model_files, spec.start, spec.end, device, progress, vision)
        kv_cache = _allocate_cache(stage, spec, model_files.context)
        return TorchRunner(stage, kv_cache, spec.scratch_bytes, vision, encoder)


def _allocate_cache(stage: TorchStage, spec: LoadSpec, context: int | None) -> TorchKVCache:
    """Share the planned bytes between blocks and the state of running requests."""
    shapes: KVShapes = stage.shapes
    itemsize = stage.dtype.itemsize
    quantized = spec.variant.kv_bits == 8
    if quantized:
        shapes = packed_shapes(shapes, stage.dtype, whole_model=stage.first and stage.last)
    token_bytes = elements_per_token(shapes) * itemsize
    sizes = CacheSizes(token_bytes, state_bytes(stage.state_layout), stage.hidden_size)
    free_bytes = free_memory(stage.device) - spec.min_working_bytes
    num_blocks, max_requests = cache_capacity(sizes, spec.kv_bytes, free_bytes, context)
    # Without attention, blocks only hold checkpoints.
    shapes = shapes or {0: (1, sizes.block_bytes // BLOCK_TOKENS // itemsize, 0)}
    if not max_requests:
        cache = TorchKVCache(shapes, num_blocks, stage.dtype, stage.device)
    else:
        cache = StatefulTorchKVCache(
            shapes, num_blocks, stage.dtype, stage.device, stage.state_layout, max_requests
        )
    cache.spec = cache.spec._replace(sizes=sizes)
    cache.quantized = quantized
    return cache


def _is_elsewhere(unused: str, known: Collection[str]) -> bool:
    """Whether an `unused` tensor belongs to another stage of a model with the `known` names.

    transformers adds the prefix `model.` only for modules that are present.
    """
    return unused in known or f"model.{unused}" in known


def load_stage(
    directory: Path,
    model_files: ModelFiles,
    start: int,
    end: int,
    device: torch.device,
    progress: Progress,
    vision: Vision | None = None,
) -> TorchStage:
    """Load layers [start, end), dequantize their weights, and validate the stage.

    Raises:
        ExecutorError: The model cannot be cut there, does not fit, has tensors that do not match
            transformers' model, or fails validation.
    """
    config = read_config(directory, model_files.yarn, tied=model_files.tied)
    quantization = quantization_of(config)
    refuse_mlx_layout(config, model_files.shards)
    skeleton = make_skeleton(config)
    known_names = skeleton.state_dict().keys()
    tensors = StageTensors(directory, model_files, start, end, quantization, progress)
    tensors.named = language_model_names(tensors.named, known_names)
    plan = remembered_plan(skeleton, model_files)
    check_cuts(model_files, splits_with_images(plan.splits, vision), start, end)
    if end < plan.layers:
        # Without the last layer, there is no `lm_head` to share the embedding with.
        config = copy.deepcopy(config)
        config.tie_word_embeddings = config.get_text_config().tie_word_embeddings = False
    stage_type: Any = stage_class(model_class(config), plan, start, end)
    needed_bytes = stage_bytes(model_files, start, end)
    if quantization is not None:
        log.info("quantized weights are dequantized to %s", tensors.dtype)
        with torch.device("meta"):
            model = stage_type._from_config(config, attn_implementation=NAME, dtype=tensors.dtype)
        needed_bytes = sum(weight.nbytes for weight in model.parameters())
    check_fits(needed_bytes, free_memory(device), ADVICE)
    # Otherwise transformers reads all tensors before it joins the first ones, such as experts.
    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"
    model, loading_info = stage_type.from_pretrained(
        None,
        config=config,
        state_dict=tensors.named,
        dtype=tensors.dtype,
        attn_implementation=NAME,
        ignore_mismatched_sizes=True,
        output_loading_info=True,
    )
    check_tensors(
        "transformers",
        model_files,
        misshapen=[name for name, *_ in loading_info["mismatched_keys"]],
        lacking=loading_info["missing_keys"],
        unused=[
            name for name in loading_info["unexpected_keys"] if not _is_elsewhere(name, known_names)
        ],
    )
    use_linear(model)
    stage = TorchStage(model.requires_grad_(False).eval().to(device), plan, start, end)
    if device.type == "cpu":
        for layer in stage.own_layers.values():
            widen_convolutions(layer)
    else:
        # cuDNN's attention, which PyTorch prefers on an H100, makes a plan for every new length.
        torch.backends.cuda.enable_cudnn_sdp(False)
    validate(stage)
    torch.cuda.empty_cache()  # Cached memory would not count as free.
    progress(1.0)
    return stage
