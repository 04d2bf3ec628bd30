"""Fits a stage's KV cache to its budget, which changes with the plan.

It grows at once. To shrink, it first offers less, and frees the memory once the head's steps keep
to that.
"""

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.cache_sizes import CacheSizes
from pxd.executors.protocol import CacheSize, ExecutorError
from pxd.executors.runner import KVCache
from pxd.executors.stage_memory import RESERVE
from pxd.wire import CacheLimits

MIN_GROWTH = 1.125
"""A clipped cache grows only by at least this factor, or to its budget: free memory changes all the
time, and each new size travels to every node."""


class CacheBudget:
    """`offered` is what the stage last reported. The cache holds at least that."""

    def __init__(self, cache: KVCache, kv_bytes: int, working_bytes: int = 0) -> None:
        """`cache` was loaded with a budget of `kv_bytes`."""
        self._cache, self._loaded_bytes = cache, kv_bytes
        self._reserve = working_bytes + RESERVE
        self.offered = self._size()

    def is_clipped(self, kv_bytes: int) -> bool:
        """Whether it offers less than `kv_bytes` for lack of free memory."""
        sizes = self._cache.spec.sizes
        return bool(sizes and kv_bytes and self.offered != _within(sizes, kv_bytes))

    def resize(self, kv_bytes: int, in_use: CacheLimits | None) -> CacheSize:
        """See `Engine.resize`. `in_use` is from the latest step."""
        sizes = self._cache.spec.sizes
        if sizes is None and kv_bytes < self._loaded_bytes:
            raise ExecutorError("this engine cannot shrink its KV cache")
        if sizes is not None and kv_bytes:
            if not sizes.num_blocks(kv_bytes):
                raise ExecutorError(f"{kv_bytes} bytes are too few for its KV cache")
            self.offered = self._affordable(sizes, kv_bytes)
        blocks, requests = self.offered.num_blocks, self.offered.max_running
        size, now = self.offered, self._size()
        if in_use and (in_use.num_blocks > blocks or in_use.max_running > requests > 0):
            size = CacheLimits(max(blocks, now.num_blocks), max(requests, now.max_running))
        if size != now:
            self._cache.resize(size.num_blocks, size.max_running)
        return CacheSize(
            blocks * BLOCK_TOKENS, requests, self.is_clipped(kv_bytes), size != self.offered
        )

    def _affordable(self, sizes: CacheSizes, kv_bytes: int) -> CacheLimits:
        offered = self.offered.num_blocks * sizes.block_bytes
        offered += self.offered.max_running * sizes.state_bytes
        if kv_bytes <= offered:
            return _within(sizes, kv_bytes)
        held = sum(self._cache.usage()) * sizes.block_bytes
        possible = min(kv_bytes, held + self._cache.free_memory() - self._reserve)
        grows = possible >= min(kv_bytes, MIN_GROWTH * offered)
        return _within(sizes, possible) if grows else self.offered

    def _size(self) -> CacheLimits:
        return CacheLimits(self._cache.spec.num_blocks, self._cache.spec.capabilities.max_requests)


def _within(sizes: CacheSizes, kv_bytes: int) -> CacheLimits:
    return CacheLimits(sizes.num_blocks(kv_bytes), sizes.max_requests(kv_bytes))
