"""Loads a stage, that is layers [start, end) of a model, with transformers' own loader.

`from_pretrained` can only load whole models. So `load_stage` gives it a smaller model:

1. It builds a *skeleton*: the whole model with shapes but no weights.
2. A dry run of the skeleton shows at which layer boundaries the model can be split, and which
   modules each stage needs.
3. It derives a model class in which all other modules are stand-ins without weights.
4. `from_pretrained` loads that class from lazy tensors, and reads only those that it uses.

`load_runner`, the entry point, adds the vision encoder and the KV cache.
"""

import copy
import logging
import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

import torch

from pxd.backends.torch.attention import ATTN_IMPLEMENTATION
from pxd.backends.torch.device import choose_device, free_memory, limit_memory
from pxd.backends.torch.kv_cache import (
    KVShape,
    KVShapes,
    StatefulTorchKVCache,
    TorchKVCache,
    count_kv_elements,
)
from pxd.backends.torch.linear import patch_linear_layers
from pxd.backends.torch.partial_model import make_partial_model_class
from pxd.backends.torch.quantized_kv import get_quantized_kv_shapes
from pxd.backends.torch.recurrent import state_bytes, upcast_convolutions
from pxd.backends.torch.repack import pop_quantization, refuse_mlx_layout
from pxd.backends.torch.runner import TorchRunner
from pxd.backends.torch.skeleton import get_model_class, make_skeleton, read_config
from pxd.backends.torch.split import plan_stages_cached
from pxd.backends.torch.stage import TorchStage
from pxd.backends.torch.stage_tensors import StageTensors, rename_for_model
from pxd.backends.torch.validation import validate
from pxd.backends.torch.vision_encoder import TorchVisionEncoder
from pxd.cluster.reports import VISION_ENCODER
from pxd.executors.protocol import LoadSpec, ModelRefused, Progress
from pxd.models.describe import ModelFiles
from pxd.models.vision import Vision
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.worker.checks.fast_paths import record_fast_path
from pxd.worker.loading.model_files import (
    check_cuts,
    check_tensors,
    drop_deepstack_splits,
    find_usable_vision,
    open_stage_files,
    wrap_library_errors,
)
from pxd.worker.loading.stage_memory import (
    LOW_MEMORY_ADVICE,
    cache_capacity,
    check_weights_fit,
    stage_weight_bytes,
)

log = logging.getLogger(__name__)


def load_runner(
    spec: LoadSpec, progress: Progress, device: torch.device | None = None
) -> TorchRunner:
    """Load a stage, and allocate its KV cache. Raises `ExecutorError`."""
    model_files = open_stage_files(spec)
    device = device or choose_device()
    limit_memory(device, spec.memory_limit)
    with wrap_library_errors():
        directory = Path(spec.path)
        vision, encoder = _load_vision(spec, model_files, device)
        stage = load_stage(directory, model_files, spec.start, spec.end, device, progress, vision)
        kv_cache = _allocate_cache(stage, spec, model_files.context)
        return TorchRunner(stage, kv_cache, spec.scratch_bytes, vision, encoder)


def _load_vision(
    spec: LoadSpec, model_files: ModelFiles, device: torch.device
) -> tuple[Vision | None, TorchVisionEncoder | None]:
    """Return the model's vision settings, and its loaded encoder if this is the first stage.

    Both are None if the stage serves text only.
    """
    directory = Path(spec.path)
    vision = find_usable_vision(directory, spec.variant)
    if vision is None:
        return None, None
    if spec.start == 0:
        try:
            return vision, TorchVisionEncoder(directory, model_files, device)
        except ModelRefused as refusal:
            # Text still works. The stage's report says why images do not.
            record_fast_path(VISION_ENCODER, reason=str(refusal))
            return None, None
    # Qwen3-VL adds image embeddings to its first layers (DeepStack), and only the first stage has
    # them. If a stage begins among those layers, the pipeline was planned without images.
    if spec.start < vision.deepstack_layers:
        return None, None
    return vision, None


def _allocate_cache(stage: TorchStage, spec: LoadSpec, context: int | None) -> TorchKVCache:
    """Allocate the KV cache within `spec.kv_bytes`, or within the free memory if that is less.

    The memory is divided between blocks of KV and *state*: the fixed-size data that recurrent
    layers and small sliding windows keep for each request. `context` is the model's max tokens, if
    known.
    """
    shapes: KVShapes = stage.kv_shapes
    itemsize = stage.dtype.itemsize
    quantized = spec.variant.kv_bits == 8
    if quantized:
        shapes = get_quantized_kv_shapes(
            shapes, stage.dtype, whole_model=stage.is_first and stage.is_last
        )
    token_bytes = count_kv_elements(shapes) * itemsize
    sizes = CacheSizes(
        token_bytes, state_bytes(stage.state_layout), stage.hidden_size, spec.layout.min_requests
    )
    free_bytes = free_memory(stage.device) - spec.min_working_bytes
    num_blocks, max_requests = cache_capacity(sizes, spec.kv_bytes, free_bytes, context)
    if not shapes:
        # No layer stores KV, but checkpoints are offloaded in the format of blocks.
        # Make up a layer 0 whose keys give a block the right size.
        key_dim = sizes.block_bytes // BLOCK_TOKENS // itemsize
        shapes = {0: KVShape(num_heads=1, key_dim=key_dim, value_dim=0)}
    is_stateless = max_requests == 0  # Only state limits the number of requests.
    if is_stateless:
        cache = TorchKVCache(shapes, num_blocks, stage.dtype, stage.device)
    else:
        cache = StatefulTorchKVCache(
            shapes, num_blocks, stage.dtype, stage.device, stage.state_layout, max_requests
        )
    # With `sizes`, the engine can resize the cache when its budget changes.
    cache.spec = cache.spec._replace(sizes=sizes)
    cache.is_quantized = quantized
    return cache


def _belongs_to_other_stage(name: str, whole_model_names: Collection[str]) -> bool:
    """Whether a tensor that this stage has not used is one that the whole model has.

    Some files omit the prefix `model.`, which transformers adds only for the stage's own modules.
    """
    return name in whole_model_names or f"model.{name}" in whole_model_names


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
    quantization = pop_quantization(config)
    refuse_mlx_layout(config, model_files.shards)
    skeleton = make_skeleton(config)
    whole_model_names = skeleton.state_dict().keys()
    tensors = StageTensors(directory, model_files, start, end, quantization, progress)
    tensors.by_name = rename_for_model(tensors.by_name, whole_model_names)
    split_plan = plan_stages_cached(skeleton, model_files)
    allowed_boundaries = drop_deepstack_splits(split_plan.splits, vision)
    check_cuts(model_files, allowed_boundaries, start, end)
    if end < split_plan.num_layers:
        # Without the last layer, there is no `lm_head` to share the embedding with.
        config = copy.deepcopy(config)
        config.tie_word_embeddings = config.get_text_config().tie_word_embeddings = False
    stage_model_class: Any = make_partial_model_class(
        get_model_class(config), split_plan, start, end
    )
    needed_bytes = stage_weight_bytes(model_files, start, end)
    if quantization is not None:
        log.info("quantized weights are dequantized to %s", tensors.dtype)
        # They then take more memory than in the files, so count the parameters instead.
        with torch.device("meta"):
            stage_skeleton = stage_model_class._from_config(
                config, attn_implementation=ATTN_IMPLEMENTATION, dtype=tensors.dtype
            )
        needed_bytes = sum(weight.nbytes for weight in stage_skeleton.parameters())
    check_weights_fit(needed_bytes, free_memory(device), LOW_MEMORY_ADVICE)
    model = _load_weights(stage_model_class, config, tensors, model_files, whole_model_names)
    patch_linear_layers(model)  # for CPUs that multiply 16-bit matrices slowly
    stage = TorchStage(model.requires_grad_(False).eval().to(device), split_plan, start, end)
    if device.type == "cpu":
        for layer in stage.loaded_layers.values():
            upcast_convolutions(layer)  # to float32, which is faster there
    else:
        # PyTorch prefers cuDNN's attention on an H100, but that repeats its setup for every new
        # sequence length.
        torch.backends.cuda.enable_cudnn_sdp(False)
    validate(stage)
    torch.cuda.empty_cache()  # Cached memory would not count as free.
    progress(1.0)
    return stage


def _load_weights(
    stage_model_class: Any,
    config: Any,
    tensors: StageTensors,
    model_files: ModelFiles,
    whole_model_names: Collection[str],
) -> Any:
    """Build the model on the CPU. Raises `ExecutorError` if the tensors do not match it."""
    # Read tensors on demand, to limit peak memory. By default, transformers reads all of them
    # before it merges any, such as a layer's experts.
    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"
    model, loading_info = stage_model_class.from_pretrained(
        None,  # no path: the weights come from `state_dict`
        config=config,
        state_dict=tensors.by_name,
        dtype=tensors.dtype,
        attn_implementation=ATTN_IMPLEMENTATION,
        ignore_mismatched_sizes=True,  # `check_tensors` refuses them below.
        output_loading_info=True,
    )
    check_tensors(
        "transformers",
        model_files,
        misshapen=[name for name, *_ in loading_info["mismatched_keys"]],
        lacking=loading_info["missing_keys"],
        unused=[
            name
            for name in loading_info["unexpected_keys"]
            if not _belongs_to_other_stage(name, whole_model_names)
        ],
    )
    return model
