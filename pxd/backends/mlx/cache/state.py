"""Divides mlx-lm's caches into KV, which keeps every position, and state, which does not.

State is that of recurrent layers (`ArraysCache`) and of sliding windows (`RotatingKVCache`).

KV can be cut back to any length, but each token overwrites state. So state must be saved in
advance: as bytes for the prefix cache (`serialization.py`), or on the device to roll back draft
tokens (`snapshot`).

Keys and values are ``(batch, kv_heads, positions, head_dim)``. In mlx-lm's caches, `offset` counts
the tokens so far, and the property `state` is all content of any kind of cache.
"""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import mlx.core as mx
from mlx.utils import tree_map
from mlx_lm.models.cache import ArraysCache, BatchKVCache, CacheList, KVCache, RotatingKVCache

from pxd.backends.mlx.stage import Caches, MlxStage, make_dummy_inputs

_EXAMPLE_CHUNKS = (8, 1, 5)
"""Token counts of a prefill, a decode and another prefill. The layout must not vary with them."""
_KV_ARRAYS = ("keys", "values")


class ArraySpec(NamedTuple):
    shape: tuple[int, ...]
    dtype: mx.Dtype

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.size


def flatten_caches(caches: Caches) -> Iterator[Any]:
    """Yield the caches, with each `CacheList` replaced by its parts."""
    for cache in caches:
        if type(cache) is CacheList:
            yield from flatten_caches(list(cache.caches))
        else:
            yield cache


def get_kv_caches(caches: Caches) -> Caches:
    """Return the caches of a request or batch that keep every position."""
    return [cache for cache in flatten_caches(caches) if type(cache) in (KVCache, BatchKVCache)]


def get_state_caches(caches: Caches) -> Caches:
    """Return the other caches of a single request. A batch's KV would be mistaken for state."""
    return [cache for cache in flatten_caches(caches) if type(cache) is not KVCache]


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


def infer_cache_layout(stage: MlxStage, dtype: mx.Dtype) -> CacheLayout | None:
    """Find the layout of a request's caches by a dry run.

    Return None if a cache is neither plain KV nor state of a fixed size. Such a model can neither
    cache prefixes nor roll back draft tokens.
    """
    caches = stage.make_caches()
    length = 0
    layouts = []
    attributes = [set(vars(cache)) for cache in flatten_caches(caches)]
    if not all(map(_is_supported, flatten_caches(caches))):
        return None
    for num_tokens in _EXAMPLE_CHUNKS:
        stage.forward(make_dummy_inputs(stage, num_tokens, dtype), caches)
        length += num_tokens
        for cache, initial_attributes in zip(flatten_caches(caches), attributes, strict=True):
            # A model that adds attributes keeps something there that would not be saved. And a
            # cache with an `offset` must advance by one position per token.
            if set(vars(cache)) != initial_attributes or getattr(cache, "offset", length) != length:
                return None
        kv = [spec for cache in get_kv_caches(caches) for spec in _kv_specs(cache, 1)]
        state = [spec for cache in get_state_caches(caches) for spec in _state_specs(cache)]
        layouts.append(CacheLayout(kv, state))
    return layouts[0] if all(layout == layouts[0] for layout in layouts) else None


def measure_cache_bytes(caches: Caches) -> tuple[int, int]:
    """Return the bytes per token and the bytes of state, of caches that have been used.

    A window that is not saved as state counts per token. That overestimates its memory, but holds
    for any mix of requests.
    """
    token_bytes = state_bytes = 0
    for cache in flatten_caches(caches):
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


def _kv_specs(cache: Any, num_tokens: int) -> list[ArraySpec]:
    """Return the specs of the keys and values of `num_tokens` positions."""
    arrays = cache.keys, cache.values
    return [
        ArraySpec((1, array.shape[1], num_tokens, array.shape[3]), array.dtype) for array in arrays
    ]


def _state_specs(cache: Any) -> Sequence[ArraySpec | None]:
    if type(cache) is RotatingKVCache:
        return _kv_specs(cache, cache.max_size)
    return [
        None if array is None else ArraySpec(tuple(array.shape), array.dtype)
        for array in cache.cache
    ]


def read_window(cache: RotatingKVCache) -> list[mx.array]:
    """Return the window's keys and values, oldest first: ``(1, kv_heads, positions, head_dim)``."""
    # mlx-lm has no public way to undo the rotation.
    ordered = map(cache._temporal_order, (cache.keys, cache.values))
    return [array[..., -cache.size() :, :] for array in ordered]


def write_window(cache: RotatingKVCache, arrays: Sequence[mx.array], length: int) -> None:
    """Fill a window with [keys, values], oldest first, for a request of `length` tokens."""
    keys, values = map(mx.contiguous, arrays)
    write_index = keys.shape[2]
    cache.state = (keys, values, length, cache.keep, cache.max_size, write_index)


def compact_state(caches: Caches) -> None:
    """Copy a request's state out of larger arrays, so that it takes only the memory counted.

    Otherwise a window would keep a whole prefill chunk alive, and a row its whole batch.
    """
    for cache in flatten_caches(caches):
        if type(cache) is ArraysCache:
            cache.cache = [
                array if array is None else mx.contiguous(array) for array in cache.cache
            ]
        elif type(cache) is RotatingKVCache and _is_supported(cache) and _is_overfull(cache):
            write_window(cache, read_window(cache), cache.offset)


def _is_overfull(cache: RotatingKVCache) -> bool:
    return cache.keys is not None and cache.keys.shape[2] > cache.max_size


def snapshot(caches: Caches) -> list[dict[str, Any]]:
    """Save a request's state for `restore`. MLX copies memory only before it is overwritten."""
    return [tree_map(copy.copy, vars(cache)) for cache in get_state_caches(caches)]


def restore(caches: Caches, saved: list[dict[str, Any]]) -> None:
    for cache, attributes in zip(get_state_caches(caches), saved, strict=True):
        vars(cache).update(attributes)


def prepare_token_rollback(caches: Caches) -> Callable[[], None]:
    """Return a function that rolls back the next token of a request or batch.

    Keys and values are not saved, or MLX would copy them. The token's KV stays in the slot that
    the next token overwrites. In a full window that is the oldest, which no later token attends to.
    """
    copies = []
    for cache in flatten_caches(caches):
        attributes = {name: value for name, value in vars(cache).items() if name not in _KV_ARRAYS}
        copies.append((cache, tree_map(copy.copy, attributes)))

    def undo() -> None:
        for cache, attributes in copies:
            vars(cache).update(attributes)

    return undo


def make_example_caches(stage: MlxStage, dtype: mx.Dtype) -> Caches:
    """Return caches of two tokens, to read shapes and dtypes from; nothing is evaluated."""
    caches = stage.make_caches()
    stage.forward(make_dummy_inputs(stage, 2, dtype), caches)
    return caches
