"""Divides mlx-lm's caches into KV, which keeps every position, and state, which does not.

State is that of recurrent layers (`ArraysCache`) and of sliding windows (`RotatingKVCache`).

KV can be cut back to any length, but each token overwrites state. So state must be saved in
advance: as bytes for the prefix cache (`read_state`), or on the device to roll back draft tokens
(`snapshot`).

Keys and values are ``(batch, kv_heads, positions, head_dim)``. In mlx-lm's caches, `offset` counts
the tokens so far, and the property `state` is all content of any kind of cache.
"""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

import mlx.core as mx
import numpy as np
from mlx.utils import tree_map
from mlx_lm.models.cache import ArraysCache, BatchKVCache, CacheList, KVCache, RotatingKVCache

from pxd.executors.mlx.stage import Caches, MlxStage, dummy_inputs
from pxd.wire import Buffer

_EXAMPLE_CHUNKS = (8, 1, 5)
"""Token counts of a prefill, a decode and another prefill. The layout must not vary with them."""
_KV_ARRAYS = ("keys", "values")


class ArraySpec(NamedTuple):
    shape: tuple[int, ...]
    dtype: mx.Dtype

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.size


def leaves(caches: Caches) -> Iterator[Any]:
    """Yield the caches, with each `CacheList` replaced by its parts."""
    for cache in caches:
        if type(cache) is CacheList:
            yield from leaves(list(cache.caches))
        else:
            yield cache


def kv_of(caches: Caches) -> Caches:
    """Return the caches of a request or batch that keep every position."""
    return [cache for cache in leaves(caches) if type(cache) in (KVCache, BatchKVCache)]


def _state_of(caches: Caches) -> Caches:
    return [cache for cache in leaves(caches) if type(cache) is not KVCache]


class CacheLayout(NamedTuple):
    """The arrays of one request, in the order of its caches."""

    kv: list[ArraySpec]  # keys and values in turn, each ``(1, kv_heads, 1, head_dim)``
    state: list[ArraySpec | None]  # with full windows; None where a model leaves an entry empty

    @property
    def token_bytes(self) -> int:
        return sum(array.nbytes for array in self.kv)

    @property
    def state_bytes(self) -> int:
        return sum(array.nbytes for array in self.state if array is not None)


def layout_of(stage: MlxStage, dtype: mx.Dtype) -> CacheLayout | None:
    """Find the layout of a request's caches by a dry run.

    Return None if a cache is neither plain KV nor state of a fixed size. Such a model can neither
    cache prefixes nor roll back draft tokens.
    """
    caches = stage.make_caches()
    length = 0
    layouts = []
    attributes = [set(vars(cache)) for cache in leaves(caches)]
    if not all(map(_is_supported, leaves(caches))):
        return None
    for count in _EXAMPLE_CHUNKS:
        stage.forward(dummy_inputs(stage, count, dtype), caches)
        length += count
        for cache, known in zip(leaves(caches), attributes, strict=True):
            # A model that adds attributes keeps something there that would not be saved. And a
            # cache with an `offset` must advance by one position per token.
            if set(vars(cache)) != known or getattr(cache, "offset", length) != length:
                return None
        kv = [spec for cache in kv_of(caches) for spec in _kv_specs(cache, 1)]
        state = [spec for cache in _state_of(caches) for spec in _state_specs(cache)]
        layouts.append(CacheLayout(kv, state))
    return layouts[0] if all(layout == layouts[0] for layout in layouts) else None


def sizes_of(caches: Caches) -> tuple[int, int]:
    """Return the bytes per token and the bytes of state, of caches that have been used.

    A window that is not saved as state counts per token. That overestimates its memory, but holds
    for any mix of requests.
    """
    token_bytes = state_bytes = 0
    for cache in leaves(caches):
        keys_and_values = getattr(cache, "keys", None), getattr(cache, "values", None)
        arrays = [
            array
            for array in keys_and_values
            if isinstance(array, mx.array) and array.ndim == 4 and array.shape[2]
        ]
        is_state_window = type(cache) is RotatingKVCache and _is_supported(cache)
        if isinstance(cache, ArraysCache) or (arrays and is_state_window):
            state_bytes += sum(spec.nbytes for spec in _state_specs(cache) if spec)
        else:
            token_bytes += sum(array.nbytes // array.shape[2] for array in arrays)
    return token_bytes, state_bytes


def _is_supported(cache: Any) -> bool:
    """Whether pxd can save and restore this kind of cache."""
    if type(cache) is RotatingKVCache:
        return not cache.keep  # the number of first positions that it never evicts
    return type(cache) in (KVCache, ArraysCache)


def _kv_specs(cache: Any, count: int) -> list[ArraySpec]:
    """Return the specs of the keys and values of `count` positions."""
    arrays = cache.keys, cache.values
    return [ArraySpec((1, array.shape[1], count, array.shape[3]), array.dtype) for array in arrays]


def _state_specs(cache: Any) -> Sequence[ArraySpec | None]:
    if type(cache) is RotatingKVCache:
        return _kv_specs(cache, cache.max_size)
    return [
        None if array is None else ArraySpec(tuple(array.shape), array.dtype)
        for array in cache.cache
    ]


def _window(cache: RotatingKVCache) -> list[mx.array]:
    """Return the window's keys and values, oldest first: ``(1, kv_heads, positions, head_dim)``."""
    # mlx-lm has no public way to undo the rotation.
    ordered = map(cache._temporal_order, (cache.keys, cache.values))
    return [array[..., -cache.size() :, :] for array in ordered]


def _set_window(cache: RotatingKVCache, arrays: Sequence[mx.array], length: int) -> None:
    """Fill a window with [keys, values], oldest first, for a request of `length` tokens."""
    keys, values = map(mx.contiguous, arrays)
    write_index = keys.shape[2]
    cache.state = (keys, values, length, cache.keep, cache.max_size, write_index)


def compact(caches: Caches) -> None:
    """Copy a request's state out of larger arrays, so that it takes only the memory counted.

    Otherwise a window would keep a whole prefill chunk alive, and a row its whole batch.
    """
    for cache in leaves(caches):
        if type(cache) is ArraysCache:
            cache.cache = [
                array if array is None else mx.contiguous(array) for array in cache.cache
            ]
        elif type(cache) is RotatingKVCache and _is_supported(cache) and _is_overfull(cache):
            _set_window(cache, _window(cache), cache.offset)


def _is_overfull(cache: RotatingKVCache) -> bool:
    return cache.keys is not None and cache.keys.shape[2] > cache.max_size


def to_bytes(arrays: Sequence[mx.array], specs: Sequence[ArraySpec]) -> bytearray:
    """Concatenate the bytes of arrays. Raises `ValueError` unless their shapes match `specs`."""
    shapes = [tuple(array.shape) for array in arrays]
    wanted = [spec.shape for spec in specs]
    if shapes != wanted:
        raise ValueError(f"the caches have shapes {shapes}, not {wanted}")
    flat = [
        array.astype(spec.dtype).flatten().view(mx.uint8)
        for array, spec in zip(arrays, specs, strict=True)
        if array.size
    ]
    mx.eval(flat)
    return bytearray().join(np.ascontiguousarray(array).data for array in flat)


def from_bytes(data: Buffer, specs: Sequence[ArraySpec]) -> list[mx.array]:
    """Undo `to_bytes`: arrays with the shapes and dtypes of `specs`. `data` may be padded."""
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


def read_state(caches: Caches, layout: CacheLayout) -> bytearray:
    """Return a request's state as bytes. A window that is not full yet is padded at its end."""
    arrays: list[mx.array] = []
    for cache in _state_of(caches):
        if type(cache) is RotatingKVCache:
            padding = [(0, 0), (0, 0), (0, cache.max_size - cache.size()), (0, 0)]
            arrays += (mx.pad(array, padding) for array in _window(cache))
        else:
            arrays += (array for array in cache.cache if array is not None)
    return to_bytes(arrays, list(filter(None, layout.state)))


def write_state(caches: Caches, layout: CacheLayout, data: Buffer, length: int) -> None:
    """Undo `read_state`, for a request of `length` tokens."""
    decoded = iter(from_bytes(data, list(filter(None, layout.state))))
    arrays: Iterator[Any] = (None if spec is None else next(decoded) for spec in layout.state)
    for cache in _state_of(caches):
        if type(cache) is RotatingKVCache:
            # Take its keys and values, without the padding of a window that was not full.
            _set_window(cache, [array[..., :length, :] for array in islice(arrays, 2)], length)
        else:
            cache.cache = list(islice(arrays, len(cache.cache)))
    mx.eval([cache.state for cache in caches])


def snapshot(caches: Caches) -> list[dict[str, Any]]:
    """Save a request's state for `restore`. MLX copies memory only before it is overwritten."""
    return [tree_map(copy.copy, vars(cache)) for cache in _state_of(caches)]


def restore(caches: Caches, saved: list[dict[str, Any]]) -> None:
    for cache, attributes in zip(_state_of(caches), saved, strict=True):
        vars(cache).update(attributes)


def undo_token(caches: Caches) -> Callable[[], None]:
    """Return a function that rolls back the next token of a request or batch.

    Keys and values are not saved, or MLX would copy them. The token's KV stays in the slot that
    the next token overwrites. In a full window that is the oldest, which no later token attends to.
    """
    saved = [
        (cache, {name: value for name, value in vars(cache).items() if name not in _KV_ARRAYS})
        for cache in leaves(caches)
    ]
    copies = [(cache, tree_map(copy.copy, attributes)) for cache, attributes in saved]

    def undo() -> None:
        for cache, attributes in copies:
            vars(cache).update(attributes)

    return undo
