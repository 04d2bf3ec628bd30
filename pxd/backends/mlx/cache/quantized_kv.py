"""Stores KV in 8 bits, with the values of mlx-lm's `QuantizedKVCache`.

That class cannot be batched, and its attention knows neither sinks nor latent KV. So a position's
integers, scales and biases are packed into one row of a plain cache, which is then batched, copied
and offloaded like any other. A layer dequantizes its KV for each pass.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import mlx.core as mx

from pxd.backends.mlx.cache.state import get_kv_caches, infer_cache_layout
from pxd.backends.mlx.stage import Caches, MlxStage
from pxd.worker.loading.model_files import check_kv_dims, kv_bits_error


def quantize_kv(stage: MlxStage, dtype: mx.Dtype) -> None:
    """Make a stage keep the KV of later requests in 8 bits. Raises `ExecutorError`."""
    layout = infer_cache_layout(stage, dtype)
    if layout is None:
        raise kv_bits_error("mlx-lm keeps this model's KV in caches of another kind")
    num_caches = len(get_kv_caches(stage.get_layer_caches(stage.make_caches())))
    kv_specs = layout.kv[: 2 * num_caches]  # keys and values of each
    head_dims = [array.shape[3] for array in kv_specs]
    check_kv_dims(head_dims, whole_model=stage.is_first and stage.is_last)
    # A layer temporarily needs three such arrays: its dequantized keys, its dequantized values, and
    # a contiguous copy of the integers of both.
    stage.dequant_bytes_per_token = 3 * max((array.nbytes for array in kv_specs), default=0)
    # Override the method for this stage only.
    vars(stage)["forward"] = partial(_forward_with_quantized_kv, stage, stage.forward)
    try:
        infer_cache_layout(stage, dtype)  # a dry run with packed KV
    except (IndexError, TypeError, ValueError) as error:
        raise kv_bits_error("mlx-lm's code for this model reads its caches directly") from error


def _forward_with_quantized_kv(
    stage: MlxStage,
    forward: Callable[[mx.array, Caches], mx.array],
    inputs: mx.array,
    caches: Caches,
) -> mx.array:
    """Run `forward` with caches that quantize what they store, and dequantize what they return."""
    quantized = get_kv_caches(stage.get_layer_caches(caches))
    for cache in quantized:
        cache.update_and_fetch = partial(_update_and_fetch, cache)
    try:
        return forward(inputs, caches)
    finally:
        for cache in quantized:
            del cache.update_and_fetch


def _update_and_fetch(cache: Any, keys: mx.array, values: mx.array) -> tuple[mx.array, mx.array]:
    """Append floats ``(batch, kv_heads, n, head_dim)``, and return those of all positions."""
    all_keys, all_values = type(cache).update_and_fetch(cache, _pack(keys), _pack(values))
    return _unpack(all_keys, keys), _unpack(all_values, values)


def _group_size(head_dim: int) -> int:
    """Return how many values share a scale: 64 if that divides `head_dim`, else 32."""
    return 32 if head_dim % 64 else 64


def _pack(floats: mx.array) -> mx.array:
    """Quantize ``(..., head_dim)`` to uint32 ``(..., n)``."""
    if not floats.size:  # Some caches store keys without values.
        return floats
    integers, *factors = mx.quantize(floats, _group_size(floats.shape[-1]), bits=8)
    return mx.concatenate([integers, mx.concatenate(factors, axis=-1).view(mx.uint32)], axis=-1)


def _unpack(packed: mx.array, like: mx.array) -> mx.array:
    """Undo `_pack`: floats ``(..., head_dim)`` with the `head_dim` and dtype of `like`."""
    head_dim = like.shape[-1]
    if not head_dim:
        return packed
    # A uint32 holds four 8-bit integers. The scales and then the biases follow them.
    integers, factors = mx.split(packed, [head_dim // 4], axis=-1)
    scales, biases = mx.split(factors.view(like.dtype), 2, axis=-1)
    return mx.dequantize(integers, scales, biases, _group_size(head_dim), bits=8)
