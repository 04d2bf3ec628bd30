"""Narrows a model's layers to one rank's shard, with mlx-lm's own `shard()`.

A dry run of `shard()` notes each count that it divides. Their greatest common divisor is the number
of units that ranks can share out.

For example, 8 KV heads and 12 groups of quantized columns give 4 units. `describe_sharding` makes
that dry run for the planner, and `shard_layers` slices the weights of a stage that is loading.
"""

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx.utils import tree_flatten, tree_map
from mlx_lm.models.minimax import ShardedRMSNorm

from pxd.executors.mlx import patches
from pxd.executors.mlx.hooks import add_hook
from pxd.executors.mlx.repack import get_repack_format
from pxd.executors.mlx.split.layers import find_layers
from pxd.executors.mlx.tensor_parallel.shard_group import ShardGroup
from pxd.executors.protocol import ModelRefused
from pxd.models.config import Config
from pxd.models.describe import ModelFiles
from pxd.models.formats.quant_config import read_mlx_group_sizes
from pxd.models.formats.quantized_weight import MLX_GROUP_SIZES
from pxd.planning.model import Sharding

log = logging.getLogger(__name__)

TESTED_MODELS = frozenset(
    {
        "deepseek_v2", "deepseek_v3", "deepseek_v32", "exaone_moe", "glm4_moe", "glm4_moe_lite",
        "glm_moe_dsa", "gpt_oss", "kimi_k25", "kimi_k3", "llama", "longcat_flash",
        "longcat_flash_ngram", "minimax", "minimax_m3_vl", "ministral3", "mistral4", "qwen2",
        "qwen3", "qwen3_5", "qwen3_5_moe", "qwen3_moe", "step3p5",
    }
)  # fmt: skip
"""The modules of mlx-lm whose shards compute what the whole model does
(`tests/executors/mlx/test_shards.py`)."""


def shard_layers(
    model: nn.Module, model_files: ModelFiles, layer_range: range, group: ShardGroup
) -> None:
    """Narrow the layers in `layer_range` before their weights are read. Raises `ModelRefused`."""
    try:
        _call_shard(model, model_files, layer_range, group, group.slice_shard)
    except ValueError as error:
        raise ModelRefused(f"{model_files.architecture} cannot have this share: {error}") from error
    for layer in model.layers[layer_range.start : layer_range.stop]:
        # A slice would keep the whole tensor in memory.
        layer.update(tree_map(mx.contiguous, layer.parameters()))
        for module in layer.modules():
            if isinstance(module, ShardedRMSNorm):
                add_hook(module, _call_uncompiled)


def _call_uncompiled(call: Callable[[mx.array], mx.array], x: mx.array) -> mx.array:
    """Run `call` uncompiled, or it would keep the graph of its first call, without all-reduce."""
    mx.disable_compile()
    try:
        return call(x)
    finally:
        mx.enable_compile()


def describe_sharding(skeleton: nn.Module, model_files: ModelFiles, config: Config) -> Sharding:
    """Return how the model can be divided among ranks. This leaves `skeleton` unusable."""
    group = ShardGroup()  # of a single rank, so that every division succeeds
    group_sizes = _get_quant_group_sizes(config)
    # This list grows during `_call_shard`: `group.size()` is a special number, which records
    # every count that `shard()` divides by it.
    counts = group.size().dividends

    def record_slice(array: mx.array, axis: int) -> mx.array:
        if array.ndim > 1 and axis == -1:
            # Weights are quantized in groups along their rows, if these have a length that fits.
            columns = array.shape[-1]
            counts.extend(columns // size for size in group_sizes if columns % size == 0)
        return group.slice_shard(array, axis)

    unsharded = [tree_flatten(layer.parameters()) for layer in skeleton.layers]
    try:
        _call_shard(skeleton, model_files, range(model_files.layers), group, record_slice)
    except ModelRefused as refusal:
        return Sharding(refusal=str(refusal))
    except Exception:
        # Some `shard()` methods fail on valid settings, such as having no shared experts.
        log.exception("the dry run of shard() failed")
        return Sharding(refusal=f"mlx-lm cannot shard this variant of {model_files.architecture}")
    units = math.gcd(*counts)
    if units < 2:
        columns = "groups of quantized weights" if group_sizes else "MLP columns"
        return Sharding(refusal=f"its KV heads and its {columns} have no common divisor")
    layers = zip(unsharded, skeleton.layers, model_files.layer_bytes, strict=True)
    return Sharding(
        units=units,
        replicated_bytes=tuple(
            _estimate_replicated_bytes(parameters, layer, nbytes)
            for parameters, layer, nbytes in layers
        ),
        # `embed_q` marks latent attention (MLA), whose KV every rank needs in full.
        replicated_kv=any("embed_q" in module for module in skeleton.modules()),
    )


def _estimate_replicated_bytes(
    unsharded: Sequence[Any], layer: nn.Module, stored_bytes: int
) -> int:
    """Estimate how much of a layer's `stored_bytes` every rank holds in full.

    These are the `unsharded` parameters that `shard()` has not replaced. Matrices may be stored
    quantized, so they count with the layer's mean bytes per value.
    """
    kept = {id(array) for _, array in tree_flatten(layer.parameters())}
    per_value = stored_bytes / sum(array.size for _, array in unsharded)
    sizes = (
        array.size * per_value if array.ndim > 1 and name.endswith("weight") else array.nbytes
        for name, array in unsharded
        if id(array) in kept
    )
    return min(round(sum(sizes)), stored_bytes)


def _get_quant_group_sizes(config: Config) -> set[int]:
    """Return the sizes that groups of quantized weights may have once they are loaded."""
    if isinstance(config.get("quantization"), dict):
        return read_mlx_group_sizes(config["quantization"])
    if (settings := config.get("quantization_config")) is None:
        return set()
    is_mx = get_repack_format(config) is None or settings.get("quant_method") == "mxfp4"
    # MXFP4 and MXFP8 always have groups of 32. Repacked weights may get any of MLX's sizes.
    return {32} if is_mx else {*MLX_GROUP_SIZES}


def _call_shard(
    model: nn.Module,
    model_files: ModelFiles,
    layer_range: range,
    group: ShardGroup,
    slice_weight: Callable[[mx.array, int], mx.array],
) -> None:
    """Call the model's `shard()` on `layer_range` only, with a custom way to slice weights."""
    shardable = _find_shardable(model, model_files.architecture)
    layers = find_layers(model).layers
    all_layers = list(layers)

    def split(original: Any, array: mx.array, parts: Any, axis: int = 0) -> Any:
        if parts is group.size():
            # `shard()` takes `split(array, size)[rank]`. For unequal shares, the rank is a
            # fraction (`shard_group.py`), which can index a dictionary but not a list.
            return {group.rank(): slice_weight(array, axis)}
        return original(array, parts, axis)

    with patches.splitting_with(split), ExitStack() as undo:
        args = getattr(shardable, "language_model", shardable).args
        if hasattr(args, "tie_word_embeddings"):
            # Qwen3.5 would also divide `lm_head`, which only rank 0 has.
            undo.callback(setattr, args, "tie_word_embeddings", args.tie_word_embeddings)
            args.tie_word_embeddings = True
        # Show `shard()` only this stage's layers, and restore the list afterward.
        undo.callback(layers.__setitem__, slice(None), all_layers)
        layers[:] = all_layers[layer_range.start : layer_range.stop]
        shardable.shard(group)


def _find_shardable(model: nn.Module, architecture: str) -> Any:
    """Return the part of the model that has `shard()`. Raises `ModelRefused`."""
    shardable = model if hasattr(model, "shard") else getattr(model, "language_model", None)
    if not hasattr(shardable, "shard"):
        raise ModelRefused(f"mlx-lm cannot shard {architecture} models")
    if _find_mlx_lm_module(type(shardable)) not in TESTED_MODELS:
        raise ModelRefused(f"shards of {architecture} models are not checked on MLX")
    return shardable


def _find_mlx_lm_module(model_class: type) -> str | None:
    """Return "llama" for `mlx_lm.models.llama.Model`, and for any subclass of it."""
    for base in model_class.__mro__:
        package, _, name = base.__module__.rpartition(".")
        if package == "mlx_lm.models":
            return name
    return None
