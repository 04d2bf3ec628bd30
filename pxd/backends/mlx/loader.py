"""Loads a pipeline stage on MLX: layers [start, end) of a model, and all that runs with them.

`load_stage` reads the weights. MLX reads a weight when it is first evaluated, so the embedding and
`lm_head` take memory only on stages that use them.

`load_runner` adds the vision encoder, the multi-token prediction (MTP) head and the KV cache.
"""

import gc
from collections.abc import Callable, Collection
from pathlib import Path
from typing import NamedTuple

import mlx.core as mx
import mlx.nn as nn
import numpy as np
from mlx.utils import tree_flatten
from mlx_lm.utils import maybe_set_recommended_wired_limit

from pxd.backends.mlx.cache.draft_states import can_keep_draft_states
from pxd.backends.mlx.cache.kv_cache import MlxKVCache
from pxd.backends.mlx.cache.quantized_kv import quantize_kv
from pxd.backends.mlx.cache.state import (
    infer_cache_layout,
    make_example_caches,
    measure_cache_bytes,
)
from pxd.backends.mlx.config import read_config
from pxd.backends.mlx.cpu_quantized import multiply_in_float32
from pxd.backends.mlx.lazy_loader import load_lazy_stage
from pxd.backends.mlx.measure import check_device, free_memory, wired_limit
from pxd.backends.mlx.mtp_head import MlxMtpHead
from pxd.backends.mlx.partial_stage import PartialMlxStage
from pxd.backends.mlx.runner import MlxRunner
from pxd.backends.mlx.stage import MlxStage, make_dummy_inputs
from pxd.backends.mlx.validation import supports_batches, supports_speculation
from pxd.backends.mlx.vision.image_hooks import ImageHooks
from pxd.backends.mlx.vision.vision_encoder import MlxVisionEncoder
from pxd.cluster.reports import VISION_ENCODER
from pxd.executors.protocol import ExecutorError, LoadSpec, Progress
from pxd.models.describe import ModelFiles
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.scheduler.capabilities import Capabilities
from pxd.wire import MAX_DRAFT_TOKENS
from pxd.worker.checks.fast_paths import record_fast_path, try_fast_path, use_fast_path
from pxd.worker.loading.model_files import (
    check_cuts,
    drop_deepstack_splits,
    find_usable_vision,
    format_names,
    open_stage_files,
    wrap_library_errors,
)
from pxd.worker.loading.stage_memory import (
    LOW_MEMORY_ADVICE,
    cache_capacity,
    check_weights_fit,
    fit_attention_bytes,
    stage_weight_bytes,
)
from pxd.worker.runner import CacheSpec

ARRAYS_PER_EVAL = 16


class LoadedStage(NamedTuple):
    stage: MlxStage
    dtype: mx.Dtype  # the type of most weights
    is_requantized: bool


def load_runner(spec: LoadSpec, progress: Progress) -> MlxRunner:
    """Load a stage, and find out what its caches can do. Raises `ExecutorError`."""
    check_device()
    model_files = open_stage_files(spec)
    maybe_set_recommended_wired_limit()
    if spec.memory_limit:
        # At this limit, MLX waits for its pending operations, and frees what it has cached.
        mx.set_memory_limit(spec.memory_limit)
    if spec.working_bytes:
        # This limits the freed buffers that MLX keeps for reuse; it is not the KV cache.
        mx.set_cache_limit(spec.working_bytes // 4)
    with wrap_library_errors():
        loaded = load_stage(
            Path(spec.path),
            model_files,
            spec.start,
            spec.end,
            progress,
            lambda needed: check_weights_fit(needed, free_memory(), _get_out_of_memory_advice()),
        )
        stage, dtype, _ = loaded
        images, encoder = _load_vision(spec, model_files, stage, dtype)
    batch_decodes = supports_batches(stage, dtype)
    # Speculative decoding needs caches that pxd can roll back, which those with a layout are.
    can_rollback = infer_cache_layout(stage, dtype) is not None and supports_speculation(
        stage, dtype
    )
    has_mtp = can_rollback and stage.is_last and model_files.mtp_tensors
    mtp_head = _load_mtp_head(spec, model_files, stage, dtype) if has_mtp else None
    mx.clear_cache()
    if spec.variant.kv_bits == 8:
        quantize_kv(stage, dtype)  # after validation, which would take its rounding for errors
    cache_spec = _make_cache_spec(loaded, spec, model_files.context, can_rollback)
    kv_cache = MlxKVCache(stage, dtype, cache_spec, enforce_capacity=spec.kv_bytes > 0)
    mx.clear_cache()
    return MlxRunner(
        stage,
        dtype,
        kv_cache,
        spec.scratch_bytes,
        batch_decodes=batch_decodes,
        images=images,
        encoder=encoder,
        mtp_head=mtp_head,
    )


def _load_mtp_head(
    spec: LoadSpec, model_files: ModelFiles, stage: MlxStage, dtype: mx.Dtype
) -> MlxMtpHead | None:
    """Load the MTP head; return None if it does not fit, or fails its first pass."""
    mtp_head = None

    def run() -> None:
        nonlocal mtp_head
        mtp_head = MlxMtpHead(Path(spec.path), model_files, stage.model, dtype)
        if not spec.has_mtp_memory:
            raise ExecutorError("the plan has set no memory aside for it")
        # The MTP head embeds tokens, so it loads the embedding if this stage has not.
        embedding_bytes = 0 if stage.is_first or model_files.tied else model_files.embedding_bytes
        check_weights_fit(
            mtp_head.nbytes() + embedding_bytes + spec.working_bytes,
            free_memory(),
            _get_out_of_memory_advice(),
        )
        mtp_head.load()

    return mtp_head if try_fast_path("mtp", run) else None


def _load_vision(
    spec: LoadSpec, model_files: ModelFiles, stage: MlxStage, dtype: mx.Dtype
) -> tuple[ImageHooks | None, MlxVisionEncoder | None]:
    """Load what the stage needs for images. If the model's encoder is refused, serve text only."""
    path = Path(spec.path)
    vision = find_usable_vision(path, spec.variant)
    # Qwen3-VL adds image embeddings to its first layers (DeepStack), and only the first stage has
    # them. If a stage begins among those layers, the pipeline was planned without images.
    if vision is None or 0 < spec.start < vision.deepstack_layers:
        return None, None
    config = read_config(path, tied=model_files.tied, yarn=model_files.yarn)
    try:
        images = ImageHooks(stage.model, range(spec.start, spec.end), vision, config, dtype)
        if not stage.is_first:
            return images, None
        encoder = MlxVisionEncoder(config, images)
        encoder.assign(path, model_files)
    except ExecutorError as refusal:
        record_fast_path(VISION_ENCODER, str(refusal))
        return None, None
    # Refuse a first stage that ends among the DeepStack layers.
    splits = drop_deepstack_splits(tuple(range(1, model_files.layers)), vision)
    check_cuts(model_files, splits, 0, spec.end)
    check_weights_fit(
        sum(array.nbytes for array in encoder.weights.values()),
        free_memory(),
        _get_out_of_memory_advice(),
    )
    encoder.load(spec.scratch_bytes)
    return images, encoder


def _make_cache_spec(
    loaded: LoadedStage, spec: LoadSpec, context: int | None, can_rollback: bool
) -> CacheSpec:
    """Find out what the caches can do, and how much fits into the planned bytes."""
    stage, dtype, is_requantized = loaded
    # Count only the layers' caches, as the planner does. Those for masks take 8 bytes a token.
    caches = stage.get_layer_caches(make_example_caches(stage, dtype))
    token_bytes, state_bytes = measure_cache_bytes(caches)
    sizes = CacheSizes(token_bytes, state_bytes, stage.hidden_size, spec.layout.min_requests)
    free = free_memory() - spec.min_working_bytes
    free -= fit_attention_bytes(sizes, spec.kv_bytes, spec.layout.attention_bytes, free)
    num_blocks, max_requests = cache_capacity(
        sizes, spec.kv_bytes, free, context, _get_out_of_memory_advice()
    )
    layout = infer_cache_layout(stage, dtype)
    keeps_states = can_rollback and can_keep_draft_states(stage, dtype)
    if keeps_states and state_bytes:
        keeps_states = use_fast_path("state-snapshots")
    return CacheSpec(
        Capabilities(
            kv_tokens=num_blocks * BLOCK_TOKENS,
            prefix_cache=layout is not None,
            can_rollback=can_rollback,
            max_requests=max_requests,
            snapshots=MAX_DRAFT_TOKENS if keeps_states else 0,
            is_requantized=is_requantized,
        ),
        state_bytes=layout.state_bytes if layout else 0,
        block_bytes=max(sizes.block_bytes, layout.token_bytes * BLOCK_TOKENS if layout else 0),
        sizes=sizes,
    )


def _get_out_of_memory_advice() -> str:
    """Return what to tell a user whose stage does not fit into memory."""
    limit = wired_limit()
    if not limit:
        return LOW_MEMORY_ADVICE
    return (
        f"macOS lets the GPU use {limit / (1 << 30):.1f} GiB, which `sudo sysctl "
        f"iogpu.wired_limit_mb=…` raises; otherwise {LOW_MEMORY_ADVICE}"
    )


def load_stage(
    directory: Path,
    model_files: ModelFiles,
    start: int,
    end: int,
    progress: Progress,
    check_memory: Callable[[int], None] = lambda _: None,
) -> LoadedStage:
    """Load layers [start, end).

    Args:
        check_memory: Is called with the bytes of the weights before they are read, and may raise.

    Raises:
        ExecutorError: The files do not fit the model, or it cannot be cut at these layers.
    """
    # Garbage must not take memory during loading.
    gc.collect()
    lazy = load_lazy_stage(directory, model_files, range(start, end))
    stage = lazy.stage
    if mx.default_device() == mx.cpu:
        multiply_in_float32(stage.model, lazy.dtype)
    if isinstance(stage, PartialMlxStage):
        stage.install_layer_wrappers()
    if stage.is_last:
        stage.install_final_hidden_hook()

    parameters = [layer.parameters() for layer in stage.active_layers]
    arrays = [array for _, array in tree_flatten(parameters)]
    layer_bytes = sum(array.nbytes for array in arrays) or 1  # Progress divides by it.
    check_memory(layer_bytes + _count_non_layer_bytes(stage, model_files, start, end))

    # Converting a weight takes several times its size for a moment.
    chunk_size = 1 if lazy.needs_repacking else ARRAYS_PER_EVAL
    loaded_bytes = 0
    for offset in range(0, len(arrays), chunk_size):
        chunk = arrays[offset : offset + chunk_size]
        mx.eval(chunk)
        loaded_bytes += sum(array.nbytes for array in chunk)
        progress(0.99 * loaded_bytes / layer_bytes)  # The warm-up is still to come.
    _warm_up(stage, lazy.dtype, lazy.missing_tensors)
    mx.clear_cache()
    progress(1.0)
    return LoadedStage(stage, lazy.dtype, lazy.is_requantized)


def _count_non_layer_bytes(stage: MlxStage, model_files: ModelFiles, start: int, end: int) -> int:
    """Return the size of the weights that a stage needs besides its `active_layers`."""
    if not isinstance(stage, PartialMlxStage):
        return 0  # Its `active_layers` are the whole model.
    if stage.is_last:
        return stage_weight_bytes(model_files, start, end) - sum(model_files.layer_bytes[start:end])
    return model_files.embedding_bytes if stage.is_first else 0


def check_weights(directory: Path, model_files: ModelFiles) -> nn.Module:
    """Check that the files fit the model's code, and return the model with lazy weights.

    All files must be present, but only their headers are read. Raises `ExecutorError`.
    """
    return load_lazy_stage(directory, model_files, range(model_files.layers)).stage.model


def read_leading_values(
    directory: Path, model_files: ModelFiles, names: Collection[str], count: int
) -> dict[str, np.ndarray]:
    """Return the first `count` values of each parameter in `names`, as flat float32 arrays.

    They are as mlx-lm computes with them. Reads one whole parameter at a time. Raises
    `ExecutorError`.
    """
    parameters = dict(tree_flatten(check_weights(directory, model_files).parameters()))
    if unknown := {*names} - parameters.keys():
        raise ExecutorError(f"mlx-lm's model has no {format_names(unknown)}")
    gc.collect()  # Or the model would keep what is read.
    values = {}
    for name in names:
        values[name] = np.array(parameters.pop(name).reshape(-1)[:count].astype(mx.float32))
        mx.clear_cache()
    return values


def _warm_up(stage: MlxStage, dtype: mx.Dtype, missing_tensors: Collection[str]) -> None:
    """Run two tokens, which reads the embedding, final norm and `lm_head` if they are used."""
    caches = stage.make_caches()
    try:
        output = stage.forward(make_dummy_inputs(stage, 2, dtype), caches)[:, -1:]
        mx.eval(output, [cache.state for cache in caches])
    except (RuntimeError, ValueError) as error:
        # That is MLX's operation for the matrix products of experts.
        if "GatherMM" not in str(error):
            raise
        raise ExecutorError(
            "MLX runs mixtures of experts on a CPU only in float32 or quantized; "
            "pull a GGUF or quantized MLX version instead"
        ) from error
    if missing_tensors and not mx.isfinite(output).all().item():
        raise ExecutorError(f"the checkpoint lacks {format_names(missing_tensors)}")
