"""Lets mlx-vlm's models use mlx-lm's caches, which pxd can count, save and share.

Three kinds of object take part:

- A *template* is an empty cache that mlx-vlm's model has made. Its class says what a layer keeps.
- A *stored* cache is mlx-lm's, and holds the data of a request or a batch.
- A *view* gives a stored cache the interface of the template. It lasts for one forward pass, and
  keeps nothing itself.

Sparse attention has two helpers with caches of their own. An *indexer* chooses the positions that a
token attends to. A *compressor* pools several positions into one *entry*. In shapes, n counts the
tokens of this pass.
"""

from typing import Any

import mlx.core as mx
from mlx_lm.models.cache import ArraysCache, BatchKVCache, CacheList, KVCache, RotatingKVCache
from mlx_vlm.models import cache as vlm

# The slots of a `PoolingView`'s state.
_KV_INPUTS = 0
_GATE_INPUTS = 1
_LATEST_ENTRY = 2
_NUM_SLOTS = 3


class _BatchKVView(BatchKVCache):
    state = vlm.BatchKVCache.state  # Unlike mlx-lm's, it leaves out the unused positions.


_VIEW_CLASSES = {
    KVCache: vlm.KVCache,
    RotatingKVCache: vlm.RotatingKVCache,
    BatchKVCache: _BatchKVView,
}


def _get_class_name(template: Any) -> str:
    """Return a name such as "cache.KVCache". Families reuse the plain names for other classes."""
    cache_class = type(template)
    return f"{cache_class.__module__.removeprefix('mlx_vlm.models.')}.{cache_class.__name__}"


def make_stored_cache(template: Any) -> Any:
    """Return an empty stored cache. Raises `ValueError` for a class that pxd does not know."""
    # The subclasses in these cases differ only in how they grow, or in mlx-vlm's own drafting.
    match _get_class_name(template):
        case "cache.CacheList":
            return CacheList(*map(make_stored_cache, template.caches))
        case "cache.KVCache" | "hy_v4.cache.HyV4KVCache" | "ricursive.cache.KVCache":
            return KVCache()
        case "cache.RotatingKVCache" | "ricursive.cache.RotatingKVCache":
            return RotatingKVCache(template.max_size, template.keep)
        case "cache.ArraysCache":
            return ArraysCache(len(template.cache))
        case "cache.PoolingCache":  # its entries, and its state
            return CacheList(KVCache(), ArraysCache(_NUM_SLOTS))
        case "qwen4_exp.language.QSAKVCache":  # attention's KV, and the indexer's keys
            return CacheList(KVCache(), KVCache())
    raise ValueError(f"pxd does not know its cache class {type(template).__name__}")


def make_view(template: Any, stored: Any, overlap_ratio: int = 0) -> Any:
    """Return the view of `stored` that mlx-vlm's code gets in place of `template`.

    Args:
        overlap_ratio: Compressors of this ratio have an `overlap`; see `PoolingView`.
    """
    match _get_class_name(template):
        case "cache.CacheList":
            pairs = zip(template.caches, stored.caches, strict=True)
            return vlm.CacheList(*(make_view(*pair, overlap_ratio) for pair in pairs))
        case "cache.ArraysCache":
            view = vlm.ArraysCache(0)
            view.cache = stored.cache
            return view
        case "cache.PoolingCache":
            kv, state = stored.caches
            return PoolingView(kv, state, template.ratio, overlap=template.ratio == overlap_ratio)
        case "qwen4_exp.language.QSAKVCache":
            return IndexedKVView(*stored.caches)
    if type(stored) not in _VIEW_CLASSES:
        return stored  # A batch's windows work as they are.
    # Both libraries name their attributes alike, but their methods differ. So the view is an
    # instance of another class that shares the attributes of `stored`.
    view = object.__new__(_VIEW_CLASSES[type(stored)])
    view.__dict__ = vars(stored)
    return view


def pools_positions(template: Any) -> bool:
    """Whether a template is, or contains, the cache of a compressor."""
    parts = getattr(template, "caches", ())
    return isinstance(template, vlm.PoolingCache) or any(map(pools_positions, parts))


def _append_keys(cache: KVCache | BatchKVCache, keys: mx.array) -> mx.array:
    """Store float ``(batch, n, width)`` without values. Returns ``(batch, positions, width)``."""
    # Store them as one KV head, whose values have a width of 0.
    all_keys, _ = cache.update_and_fetch(keys[:, None], keys[:, None, :, :0])
    return all_keys[:, 0]


class IndexedKVView:
    """Keys and values, and the keys by which an indexer chooses among them.

    In a batch, rows are padded on the left, and the indexer counts its blocks from each row's
    `left_padding`.
    """

    def __init__(self, kv: KVCache | BatchKVCache, index: KVCache | BatchKVCache) -> None:
        self._index = index
        self.update_and_fetch = kv.update_and_fetch
        self.make_mask = kv.make_mask
        self.offset = kv.offset  # in a batch, int32 (batch,), without padding
        self.left_padding = getattr(kv, "left_padding", None)
        # The length with padding, under both names by which mlx-vlm reads it.
        self.index_offset = self._idx = kv.size()

    def update_indexer(self, keys: mx.array, _positions: mx.array) -> tuple[mx.array, mx.array]:
        """Append float ``(batch, n, width)``. Returns all keys, and their int32 positions.

        The positions are ``(batch, positions)`` in a padded batch, and else ``(1, positions)``.
        """
        keys = _append_keys(self._index, keys)
        positions = mx.arange(keys.shape[1])[None]
        if self.left_padding is not None:
            positions = positions - self.left_padding[:, None]
        return keys, positions


class PoolingView(vlm.PoolingCache):
    """The cache of a compressor, which pools every `ratio` positions into one entry.

    Blocks need the same bytes for each position, and must not depend on later tokens. So each entry
    is spread over the `ratio` positions after its own in `kv`. `state` holds the latest inputs
    and the latest entry. With a ratio of 4, positions 4 to 7 each store a quarter of the entry for
    positions 0 to 3.

    With `overlap`, an entry also depends on the positions of the one before. mlx-vlm forgets those
    between passes, so the compressor gets them again, and its first result is dropped.

    Requests never share this view. Only the dry run has a batch, whose rows are of one length.
    """

    def __init__(
        self, kv: KVCache, state: ArraysCache, ratio: int, *, overlap: bool = False
    ) -> None:
        super().__init__(ratio)
        self._kv = kv
        self._state = state
        self._overlap = overlap
        self._num_tokens = 0  # of this pass
        self._num_repeated = 0  # entries that this pass computes again, for `overlap`

    def accumulate_windows(
        self, kv: mx.array, gate: mx.array, offset: int
    ) -> tuple[mx.array, mx.array, int]:
        """Add inputs, float ``(1, n, width)``, that begin at position `offset`.

        Returns the `kv` and `gate` that complete entries, each ``(1, entries * ratio, width)``,
        and their first position.

        With a ratio of 4, adding positions 6 to 8 returns 4 to 7, and 8 waits for a later pass.
        With `overlap`, it returns 0 to 7.
        """
        ratio = self.ratio
        self._num_tokens = kv.shape[1]
        num_waiting = offset % ratio  # earlier inputs that are in no entry yet
        num_kept = 2 * ratio if self._overlap else ratio
        num_entries = (num_waiting + self._num_tokens) // ratio
        repeats_entry = self._overlap and num_entries > 0 and offset >= ratio
        self._num_repeated = 1 if repeats_entry else 0
        # How many inputs from before `offset` are returned.
        lookback = num_waiting + self._num_repeated * ratio
        num_ready = (self._num_repeated + num_entries) * ratio
        ready = []
        for slot, new in ((_KV_INPUTS, kv), (_GATE_INPUTS, gate)):
            joined = mx.concatenate([self._read_state(slot, num_kept, new), new], axis=1)
            self._state[slot] = joined[:, -num_kept:]
            first = num_kept - lookback  # The new inputs begin at `num_kept`.
            ready.append(joined[:, first : first + num_ready])
        ready_kv, ready_gate = ready
        return ready_kv, ready_gate, offset - lookback

    def update_and_fetch(self, entries: mx.array) -> mx.array:
        """Append float ``(1, entries, width)``. Returns all entries, in the inputs' dtype.

        Call `accumulate_windows` first. With a ratio of 4 and 10 positions, `kv` then holds:

            positions   0 to 3   4 to 7    8 and 9
            content     zeros    entry 0   half of entry 1

        The latest entry is never complete in `kv`, so it comes from `state`.
        """
        ratio = self.ratio
        width = entries.shape[2]
        new = entries[:, self._num_repeated :].astype(self._state[_KV_INPUTS].dtype)
        recent = mx.concatenate([self._read_state(_LATEST_ENTRY, 1, new), new], axis=1)
        self._state[_LATEST_ENTRY] = latest = recent[:, -1:]
        # Cut each entry into `ratio` parts, and store one part for each token of this pass.
        padded = mx.pad(recent, [(0, 0), (0, 0), (0, -width % ratio)])
        padded_width = padded.shape[2]
        parts = padded.reshape(len(new), -1, padded_width // ratio)  # (1, recent * ratio, width)
        num_stored = self._kv.offset % ratio  # parts of the first entry, from earlier passes
        new_parts = parts[:, num_stored : num_stored + self._num_tokens]
        spread = _append_keys(self._kv, new_parts)  # (1, positions, part width)
        num_positions = self._kv.offset  # now with those of this pass
        num_entries = num_positions // ratio
        if not num_entries:
            return new
        # Reassemble the entries. The first `ratio` positions hold only zeros.
        shape = (len(new), num_entries - 1, padded_width)
        earlier = spread[:, ratio : num_entries * ratio].reshape(shape)
        self.pooled = mx.concatenate([earlier[..., :width], latest], axis=1)
        return self.pooled

    def _read_state(self, slot: int, count: int, like: mx.array) -> mx.array:
        """Return state ``(1, count, width)``; at first zeros with the width and dtype of `like`."""
        stored = self._state[slot]
        return mx.zeros((len(like), count, like.shape[2]), like.dtype) if stored is None else stored
