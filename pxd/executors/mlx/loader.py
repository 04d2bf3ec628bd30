"""Loads a stage with mlx-lm's own loader, so that every checkpoint format it knows works here.

All files are opened lazily. Only the stage's own layers ever take memory, and what it needs of the
model's *ends*: the embedding, the final norm and `lm_head`.

A stage is layers [start, end). MLX reads a weight only when it is *evaluated*, and a *dry run*
builds a graph without evaluating it. Loading has three levels:

- `_Loading` runs mlx-lm's `load_model`, with hooks that drop the weights of other stages.
- `load_stage` evaluates the stage's weights; with tensor parallelism, only this rank's shard.
- `load_runner` adds the vision encoder, the multi-token prediction (MTP) head and the KV cache.
"""

import gc
import math
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import mlx.core as mx
import mlx.nn as nn
import numpy as np
from mlx.utils import tree_flatten
from mlx_lm.utils import load_model, maybe_set_recommended_wired_limit

from pxd.cluster.records import VISION_ENCODER
from pxd.executors.checks.fast_paths import record_fast_path, try_fast_path
from pxd.executors.loading.model_files import (
    check_cuts,
    check_tensors,
    listed,
    read_files,
    splits_with_images,
    vision_to_run,
    wrap_library_errors,
)
from pxd.executors.loading.stage_memory import ADVICE, cache_capacity, check_fits, stage_bytes
from pxd.executors.mlx.cache.kv_cache import MlxKVCache, example_caches
from pxd.executors.mlx.cache.quantized_kv import quantize_kv
from pxd.executors.mlx.cache.state import layout_of, sizes_of
from pxd.executors.mlx.config import read_config
from pxd.executors.mlx.cpu_quantized import multiply_in_float32
from pxd.executors.mlx.measure import check_device, free_memory, wired_limit
from pxd.executors.mlx.mtp_head import MlxMtpHead
from pxd.executors.mlx.repack import convert, format_of
from pxd.executors.mlx.runner import MlxRunner
from pxd.executors.mlx.split.layers import CannotSplit
from pxd.executors.mlx.split.skeleton import build_model, model_classes
from pxd.executors.mlx.split.split import plan_split
from pxd.executors.mlx.stage import MlxStage, PartialMlxStage, dummy_inputs, vocab_size_of
from pxd.executors.mlx.tensor_parallel.shard_group import ShardGroup
from pxd.executors.mlx.tensor_parallel.sharded_runner import MlxShardedRunner
from pxd.executors.mlx.tensor_parallel.sharding import shard_layers
from pxd.executors.mlx.tensors import upcast
from pxd.executors.mlx.validation import supports_batches, supports_speculation
from pxd.executors.mlx.vision.image_effects import ImageEffects
from pxd.executors.mlx.vision.vision_encoder import MlxVisionEncoder
from pxd.executors.protocol import ExecutorError, LoadSpec, Progress
from pxd.executors.runner import CacheSpec
from pxd.models.describe import ModelFiles
from pxd.planning.cost.tensors import EMBEDDING, LM_HEAD
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.scheduler.capabilities import Capabilities
from pxd.weights.safetensors import TensorInfo, read_header

Weights = dict[str, mx.array]
ARRAYS_AT_A_TIME = 16

_INFER_QUANTIZATION = {"group_size": 64, "bits": 8}
"""Makes mlx-lm inspect the weights themselves: each may be packed in another way."""


class LoadedStage(NamedTuple):
    stage: MlxStage
    dtype: mx.Dtype  # the type of most weights


def load_runner(spec: LoadSpec, progress: Progress) -> MlxRunner:
    """Load a stage, and find out what its caches can do. Raises `ExecutorError`."""
    check_device()
    model_files = read_files(spec)
    maybe_set_recommended_wired_limit()
    if spec.memory_limit:
        # At this limit, MLX waits for its pending operations, and frees what it has cached.
        mx.set_memory_limit(spec.memory_limit)
    if spec.working_bytes:
        # This limits the freed buffers that MLX keeps for reuse; it is not the KV cache.
        mx.set_cache_limit(spec.working_bytes // 4)
    group = ShardGroup(spec.shard) if spec.shard else None
    with wrap_library_errors():
        stage, dtype = load_stage(
            Path(spec.path),
            model_files,
            spec.start,
            spec.end,
            progress,
            lambda needed: check_fits(needed, free_memory(), _advice()),
            group,
        )
        images, encoder = _load_vision(spec, model_files, stage, dtype)
    batch_decodes = supports_batches(stage, dtype)
    # Speculative decoding needs caches that pxd can roll back, which those with a layout are.
    can_rollback = layout_of(stage, dtype) is not None and supports_speculation(stage, dtype)
    has_mtp = can_rollback and stage.last and group is None and model_files.mtp_tensors
    mtp_head = _load_mtp_head(spec, model_files, stage, dtype) if has_mtp else None
    mx.clear_cache()
    if spec.variant.kv_bits == 8:
        quantize_kv(stage, dtype)  # after validation, which would take its rounding for errors
    cache_spec = _cache_spec(stage, dtype, spec, model_files.context, can_rollback)
    kv_cache = MlxKVCache(stage, dtype, cache_spec, limited=spec.kv_bytes > 0)
    mx.clear_cache()
    make_runner = MlxRunner if group is None else partial(MlxShardedRunner, group)
    return make_runner(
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
        embedding_bytes = 0 if stage.first or model_files.tied else model_files.embedding_bytes
        check_fits(
            mtp_head.nbytes() + embedding_bytes + spec.working_bytes, free_memory(), _advice()
        )
        mtp_head.load()

    return mtp_head if try_fast_path("mtp", run) else None


def _load_vision(
    spec: LoadSpec, model_files: ModelFiles, stage: MlxStage, dtype: mx.Dtype
) -> tuple[ImageEffects | None, MlxVisionEncoder | None]:
    """Load what the stage needs for images. If the model's encoder is refused, serve text only."""
    path = Path(spec.path)
    vision = vision_to_run(path, spec.variant)
    # Qwen3-VL adds image embeddings to its first layers (DeepStack), and only the first stage has
    # them. If a stage begins among those layers, the pipeline was planned without images.
    if vision is None or 0 < spec.start < vision.deepstack_layers:
        return None, None
    config = read_config(path, tied=model_files.tied, yarn=model_files.yarn)
    try:
        images = ImageEffects(stage.model, range(spec.start, spec.end), vision, config, dtype)
        if not stage.first or (spec.shard and spec.shard.rank):
            return images, None  # Only rank 0 of the first stage encodes images.
        encoder = MlxVisionEncoder(config, images)
        encoder.assign(path, model_files)
    except ExecutorError as refusal:
        record_fast_path(VISION_ENCODER, str(refusal))
        return None, None
    # Refuse a first stage that ends among the DeepStack layers.
    splits = splits_with_images(tuple(range(1, model_files.layers)), vision)
    check_cuts(model_files, splits, 0, spec.end)
    check_fits(sum(array.nbytes for array in encoder.weights.values()), free_memory(), _advice())
    encoder.load(spec.scratch_bytes)
    return images, encoder


def _cache_spec(
    stage: MlxStage, dtype: mx.Dtype, spec: LoadSpec, context: int | None, can_rollback: bool
) -> CacheSpec:
    """Find out what the caches can do, and how much fits into the planned bytes."""
    # Shadow caches only serve to make masks, and take 8 bytes a token. The planner does not count
    # them, so neither may the capacity.
    caches = stage.without_shadows(example_caches(stage, dtype))
    token_bytes, state_bytes = sizes_of(caches)
    sizes = CacheSizes(token_bytes, state_bytes, stage.hidden_size)
    free = free_memory() - spec.min_working_bytes
    num_blocks, max_requests = cache_capacity(sizes, spec.kv_bytes, free, context, _advice())
    layout = layout_of(stage, dtype)
    return CacheSpec(
        Capabilities(
            kv_tokens=num_blocks * BLOCK_TOKENS,
            prefix_cache=layout is not None,
            can_rollback=can_rollback,
            max_requests=max_requests,
        ),
        state_bytes=layout.state_bytes if layout else 0,
        block_bytes=max(sizes.block_bytes, layout.token_bytes * BLOCK_TOKENS if layout else 0),
        sizes=sizes,
    )


def _advice() -> str:
    """Return what to tell a user whose stage does not fit into memory."""
    limit = wired_limit()
    if not limit:
        return ADVICE
    return (
        f"macOS lets the GPU use {limit / (1 << 30):.1f} GiB, which `sudo sysctl "
        f"iogpu.wired_limit_mb=…` raises; otherwise {ADVICE}"
    )


def load_stage(
    directory: Path,
    model_files: ModelFiles,
    start: int,
    end: int,
    progress: Progress,
    check_memory: Callable[[int], None] = lambda _: None,
    group: ShardGroup | None = None,
) -> LoadedStage:
    """Load layers [start, end), or a rank's shard of them.

    Args:
        check_memory: Is called with the bytes of the weights before they are read, and may raise.

    Raises:
        ExecutorError: The files do not fit the model, or it cannot be cut at these layers.
    """
    # Garbage must not take memory during loading.
    gc.collect()
    loading = _Loading(directory, model_files, start, end, group.own_rank if group else 0)
    model = loading.run()
    if group is not None:
        shard_layers(model, model_files, range(start, end), group)
    if mx.default_device() == mx.cpu:
        multiply_in_float32(model, loading.dtype)
    stage = loading.stage
    ends_bytes = 0  # A whole model counts as one "layer", which includes its ends.
    if isinstance(stage, PartialMlxStage):
        stage.tap()  # Hooks up the values that enter and leave the stage.
        ends_bytes = stage_bytes(model_files, start, end) - sum(model_files.layer_bytes[start:end])
        if not stage.last:
            ends_bytes = model_files.embedding_bytes if stage.first else 0
    if stage.last:
        stage.watch_norm()  # Exposes the input of `lm_head`.
    parameters = [layer.parameters() for layer in stage.own_layers]
    arrays = [array for _, array in tree_flatten(parameters)]
    layer_bytes = sum(array.nbytes for array in arrays) or 1  # Progress divides by it.
    check_memory(ends_bytes + layer_bytes)
    loaded_bytes = 0
    # Converting a weight, or reading it to cut a shard, takes several times its size for a moment.
    chunk_size = ARRAYS_AT_A_TIME if loading.repack_format is None and group is None else 1
    for begin in range(0, len(arrays), chunk_size):
        chunk = arrays[begin : begin + chunk_size]
        mx.eval(chunk)
        loaded_bytes += sum(array.nbytes for array in chunk)
        progress(0.99 * loaded_bytes / layer_bytes)  # the model's ends are still to come
    _warm_up(stage, loading)
    mx.clear_cache()
    progress(1.0)
    return LoadedStage(stage, loading.dtype)


def check_weights(directory: Path, model_files: ModelFiles) -> nn.Module:
    """Check that the files fit the model's code, and return the model with lazy weights.

    All files must be present, but only their headers are read. Raises `ExecutorError`.
    """
    return _Loading(directory, model_files, 0, model_files.layers).run()


def first_values(
    directory: Path, model_files: ModelFiles, names: Collection[str], count: int
) -> dict[str, np.ndarray]:
    """Return the first `count` values of each parameter in `names`, as flat float32 arrays.

    They are as mlx-lm computes with them. Reads one whole parameter at a time. Raises
    `ExecutorError`.
    """
    parameters = dict(tree_flatten(check_weights(directory, model_files).parameters()))
    if unknown := {*names} - parameters.keys():
        raise ExecutorError(f"mlx-lm's model has no {listed(unknown)}")
    gc.collect()  # Or the model would keep what is read.
    values = {}
    for name in names:
        values[name] = np.array(parameters.pop(name).reshape(-1)[:count].astype(mx.float32))
        mx.clear_cache()
    return values


class _Loading:
    """Hooks into one `load_model`, when it makes the model and when it assigns weights.

    `load_model` calls back in this order:

    1. `model_classes`, whose constructor builds the model and sets `stage`.
    2. The model's `sanitize`, which gives the files' tensors the model's names and layout.
    3. The model's `load_weights`, where `_check_and_fill` sets `absent` and `dtype`.
    """

    stage: MlxStage
    absent: Collection[str] = ()  # tensors that the model has and the files lack

    def __init__(
        self, directory: Path, model_files: ModelFiles, start: int, end: int, rank: int = 0
    ) -> None:
        self.directory = directory
        self.rank = rank
        self.model_files = model_files
        self.start = start
        self.end = end
        self.config = read_config(directory, tied=model_files.tied, yarn=model_files.yarn)
        self.repack_format = format_of(self.config)  # None if mlx-lm reads the weights itself
        self.dtype: mx.Dtype = getattr(mx, model_files.dtype)

    def run(self) -> nn.Module:
        """Return the model with its weights, none of them read yet."""
        config = self.config
        if self.repack_format is not None:
            config = {**config, "quantization_config": None, "quantization": _INFER_QUANTIZATION}
        model, _ = load_model(
            self.directory,
            lazy=True,
            strict=False,
            model_config=config,
            get_model_classes=self.model_classes,
        )
        return model

    def model_classes(self, config: dict[str, Any]) -> tuple[Callable[..., nn.Module], Any]:
        model_class, args_class = model_classes(config)

        def make(args: Any) -> nn.Module:
            model = build_model(model_class, args, config)
            # Some models cache what they first compute from their weights, which are not loaded
            # yet. So dry runs get a separate model.
            self._prepare(model, build_model(model_class, args, config))
            return model

        return make, args_class

    def _prepare(self, model: nn.Module, twin: nn.Module) -> None:
        """Make `self.stage` from `model`. `twin` is a second instance, for dry runs."""
        model_files = self.model_files
        start = self.start
        end = self.end
        # The name prefixes of all layers' tensors, and of this stage's. For a whole model they stay
        # empty, and so match every name.
        self._layer_prefix = ""
        self._own_prefixes: tuple[str, ...] = ("",)
        # Ranks other than 0 compute no logits, so they are partial stages even with all layers.
        if end - start == model_files.layers and not self.rank:
            self.stage = MlxStage(model, model_files.hidden_size or 0, vocab_size_of(twin))
        else:
            try:
                plan = plan_split(twin, model_files.layers)
            except CannotSplit as error:
                raise ExecutorError(
                    f"{model_files.architecture} cannot be split: {error}"
                ) from error
            check_cuts(model_files, plan.splits, start, end)
            self.stage = stage = PartialMlxStage(model, plan, start, end, self.rank)
            self._layer_prefix = stage.layer_prefix
            self._own_prefixes = tuple(f"{self._layer_prefix}{i}." for i in range(start, end))
        self._hook(model)

    def _hook(self, model: nn.Module) -> None:
        """Make the model keep only this stage's weights, and check them as they are assigned."""
        sanitize = getattr(model, "sanitize", None)
        load_weights = model.load_weights

        def sanitize_own(weights: Weights) -> Weights:
            kept = {name: value for name, value in weights.items() if not self._is_partial(name)}
            lay_out = sanitize or dict  # `dict` leaves the weights as they are.
            if self.repack_format is None:
                sanitized = lay_out(upcast(kept) if self.model_files.upcast else kept)
            else:
                leaves = model.leaf_modules()
                packable = tree_flatten(leaves, is_leaf=lambda m: hasattr(m, "to_quantized"))
                names = {name for name, _ in packable}
                sanitized = convert(
                    kept, self._read_headers(), self.repack_format, self.dtype, lay_out, names
                )
            # Keep this stage's layers, and everything outside the layers.
            return {
                name: value
                for name, value in sanitized.items()
                if name.startswith(self._own_prefixes) or not name.startswith(self._layer_prefix)
            }

        def load_own_weights(weights: list[tuple[str, mx.array]], strict: bool = True) -> nn.Module:
            fillers = self._check_and_fill(model, dict(weights))
            return load_weights([*weights, *fillers], strict=strict)

        # Bypass the module tree: nn.Module would treat a plain assignment as a parameter.
        object.__setattr__(model, "sanitize", sanitize_own)
        object.__setattr__(model, "load_weights", load_own_weights)

    def _read_headers(self) -> dict[str, TensorInfo]:
        """Read the tensors' headers, because MLX cannot tell one-byte types apart."""
        names = {*self.model_files.shards.values()} - {*self.model_files.missing}
        headers = [read_header(self.directory / name) for name in names]
        return {name: info for header in headers for name, info in header.items()}

    def _is_partial(self, name: str) -> bool:
        """Whether to leave out a tensor before sanitizing, because it or its layer is incomplete.

        Sanitizing needs whole layers, so other stages' layers are left out if any file is missing.
        Otherwise they stay until it has run, because it looks at some layers to see how all are
        stored. Their data is never read.
        """
        layer = self.model_files.layer_of(name)
        if layer is not None and not self.start <= layer < self.end:
            return bool(self.model_files.missing)
        return name in self.model_files.absent

    def _check_and_fill(self, model: nn.Module, weights: Weights) -> list[tuple[str, mx.array]]:
        """Compare the checkpoint with the model; returns fillers for what the checkpoint lacks.

        Only the ends of the model may be incomplete, since a stage may not need them. Missing
        tensors are filled with NaN: if they are needed after all, the warm-up shows it.
        """
        expected = dict(tree_flatten(model.parameters()))
        present = expected.keys() & weights.keys()
        mistyped = [
            name for name in present if _is_float(expected[name]) != _is_float(weights[name])
        ]
        if mistyped:
            raise ExecutorError(
                f"tensors of a type that config.json does not mention: {listed(mistyped)}"
            )
        self.absent = expected.keys() - weights.keys()
        check_tensors(
            "mlx-lm",
            self.model_files,
            misshapen=[name for name in present if weights[name].shape != expected[name].shape],
            lacking=[name for name in self.absent if name.startswith(self._own_prefixes)],
            unused=[
                name
                for name in weights.keys() - expected.keys()
                # Comparing a copy reads all of it, so that comes last.
                if self.model_files.is_left_out(name) or not _is_copy(name, weights)
            ],
        )
        # Take the most common float type, without the tensors that the model always keeps in
        # float32. If it has no `cast_predicate`, all count.
        castable = filter(getattr(model, "cast_predicate", None), present)
        dtype_counts = Counter(weights[name].dtype for name in castable if _is_float(weights[name]))
        if dtype_counts:
            self.dtype = dtype_counts.most_common(1)[0][0]
        return [
            (name, mx.full(expected[name].shape, math.nan, self.dtype))
            for name in self.absent
            if _is_float(expected[name])
        ]


def _is_copy(name: str, weights: Weights) -> bool:
    """Whether the tensor `name` is an `lm_head` that only repeats the embedding."""
    return LM_HEAD.search(name) is not None and any(
        EMBEDDING.search(other) and other != name and mx.array_equal(weight, weights[name]).item()
        for other, weight in weights.items()
    )


def _is_float(array: mx.array) -> bool:
    return mx.issubdtype(array.dtype, mx.floating)


def _warm_up(stage: MlxStage, loading: _Loading) -> None:
    """Run two positions once, which loads whatever this stage uses of the model's ends."""
    caches = stage.make_caches()
    try:
        output = stage.forward(dummy_inputs(stage, 2, loading.dtype), caches)[:, -1:]
        mx.eval(output, [cache.state for cache in caches])
    except (RuntimeError, ValueError) as error:
        # That is MLX's operation for the matrix products of experts.
        if "GatherMM" not in str(error):
            raise
        raise ExecutorError(
            "MLX runs mixtures of experts on a CPU only in float32 or quantized; "
            "pull a GGUF or quantized MLX version instead"
        ) from error
    if loading.absent and not mx.isfinite(output).all().item():
        raise ExecutorError(f"the checkpoint lacks {listed(loading.absent)}")
