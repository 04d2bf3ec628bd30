"""Converts a request's KV blocks and recurrent state to bytes and back.

KV blocks are serialized to offload them to disk, and state to store it in the prefix cache.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

import mlx.core as mx
import numpy as np
from mlx_lm.models.cache import RotatingKVCache

from pxd.backends.mlx.cache.request_caches import align_growth_to_blocks
from pxd.backends.mlx.cache.state import (
    ArraySpec,
    CacheLayout,
    get_kv_caches,
    get_state_caches,
    read_window,
    write_window,
)
from pxd.backends.mlx.stage import Caches
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import Buffer


def serialize_kv_block(arrays: Sequence[mx.array], layout: CacheLayout) -> bytearray:
    """Serialize each layer's keys and values, ``(1, kv_heads, BLOCK_TOKENS, head_dim)``."""
    return _to_bytes(arrays, _get_block_specs(layout))


def append_kv_blocks(
    caches: Caches, layout: CacheLayout, data: Sequence[Buffer], size: int = BLOCK_TOKENS
) -> None:
    """Append blocks of `size` tokens from `serialize_kv_block` to a request's caches."""
    specs = _get_block_specs(layout, size)
    blocks = [_from_bytes(block, specs) for block in data]
    # Join the blocks along the position axis. Keys and values alternate in the result.
    arrays = [mx.concatenate(list(parts), axis=2) for parts in zip(*blocks, strict=True)]
    kv_caches = get_kv_caches(caches)
    align_growth_to_blocks(kv_caches, len(data) * size)
    for cache, keys, values in zip(kv_caches, arrays[::2], arrays[1::2], strict=True):
        cache.update_and_fetch(keys, values)
    mx.eval([cache.state for cache in kv_caches])


def _get_block_specs(layout: CacheLayout, size: int = BLOCK_TOKENS) -> list[ArraySpec]:
    specs = []
    for spec in layout.kv:
        batch_size, num_kv_heads, _, head_dim = spec.shape
        specs.append(ArraySpec((batch_size, num_kv_heads, size, head_dim), spec.dtype))
    return specs


def serialize_state(caches: Caches, layout: CacheLayout, length: int) -> bytearray:
    """Return a request's state, and then the KV after its last full block. Windows are padded."""
    arrays: list[mx.array] = []
    for cache in get_state_caches(caches):
        if type(cache) is RotatingKVCache:
            padding = [(0, 0), (0, 0), (0, cache.max_size - cache.size()), (0, 0)]
            arrays += (mx.pad(array, padding) for array in read_window(cache))
        else:
            arrays += (array for array in cache.cache if array is not None)
    count = length % BLOCK_TOKENS
    for cache in get_kv_caches(caches):
        arrays += (array[..., length - count : length, :] for array in (cache.keys, cache.values))
    return _to_bytes(arrays, [*filter(None, layout.state), *_get_block_specs(layout, count)])


def load_state(caches: Caches, layout: CacheLayout, data: Buffer, length: int) -> None:
    """Undo `serialize_state`, for a request of `length` tokens."""
    decoded = iter(_from_bytes(data, [spec for spec in layout.state if spec is not None]))
    arrays: Iterator[Any] = (None if spec is None else next(decoded) for spec in layout.state)
    for cache in get_state_caches(caches):
        if type(cache) is RotatingKVCache:
            # Take its keys and values, without the padding of a window that was not full.
            write_window(cache, [array[..., :length, :] for array in islice(arrays, 2)], length)
        else:
            cache.cache = list(islice(arrays, len(cache.cache)))
    if count := length % BLOCK_TOKENS:
        append_kv_blocks(caches, layout, [memoryview(data)[layout.state_bytes :]], count)
    mx.eval([cache.state for cache in caches])


def _to_bytes(arrays: Sequence[mx.array], specs: Sequence[ArraySpec]) -> bytearray:
    """Concatenate the bytes of arrays. Raises `ValueError` unless their shapes match `specs`."""
    shapes = [tuple(array.shape) for array in arrays]
    expected_shapes = [spec.shape for spec in specs]
    if shapes != expected_shapes:
        raise ValueError(f"the caches have shapes {shapes}, not {expected_shapes}")
    flat = [
        array.astype(spec.dtype).flatten().view(mx.uint8)
        for array, spec in zip(arrays, specs, strict=True)
        if array.size
    ]
    mx.eval(flat)
    return bytearray().join(np.ascontiguousarray(array).data for array in flat)


def _from_bytes(data: Buffer, specs: Sequence[ArraySpec]) -> list[mx.array]:
    """Undo `_to_bytes`: arrays with the shapes and dtypes of `specs`. `data` may be padded."""
    arrays = []
    start = 0
    for spec in specs:
        if spec.nbytes:
            raw = mx.array(np.frombuffer(data, np.uint8, spec.nbytes, start))
            arrays.append(raw.view(spec.dtype).reshape(spec.shape))
        else:
            arrays.append(mx.zeros(spec.shape, spec.dtype))
        start += spec.nbytes
    return arrays
