"""Fits a stage's KV cache to its budget, which changes with the plan.

The cache grows at once. To shrink, the stage first reports a smaller capacity, and frees the memory
only once the head's steps keep within that.

So there are three sizes: what the cache has now, what the stage has `offered` to the head (the
pipeline's scheduler), and what the head says is `in_use`. The cache is *clipped* if it offers less
than its budget, for lack of free memory.

A `kv_bytes` of 0 sets no budget. A cache whose `spec.sizes` is None cannot be resized.
"""

from pxd.executors.loading.stage_memory import RESERVE
from pxd.executors.protocol import CacheSize, ExecutorError
from pxd.executors.runner import KVCache
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.wire import CacheLimits

MIN_GROWTH = 1.125
"""A clipped cache grows only by at least this factor, or to its budget: free memory changes all the
time, and each new size travels to every node."""


class CacheBudget:
    """Resizes one cache. It always holds at least `offered`, the capacity last reported."""

    def __init__(self, cache: KVCache, kv_bytes: int, working_bytes: int = 0) -> None:
        """`cache` was loaded with a budget of `kv_bytes`."""
        self._cache = cache
        self._loaded_bytes = kv_bytes
        # The bytes that must stay free when the cache grows.
        self._reserve = working_bytes + RESERVE
        self.offered = self._size()

    def is_clipped(self, kv_bytes: int) -> bool:
        """Whether the stage offers less than `kv_bytes`, for lack of free memory."""
        sizes = self._cache.spec.sizes
        return bool(sizes and kv_bytes and self.offered != _limits_for(sizes, kv_bytes))

    def resize(self, kv_bytes: int, in_use: CacheLimits | None) -> CacheSize:
        """Fit the cache to `kv_bytes`; see `Engine.resize`. `in_use` is from the latest step."""
        sizes = self._cache.spec.sizes
        if sizes is None and kv_bytes < self._loaded_bytes:
            raise ExecutorError("this engine cannot shrink its KV cache")
        if sizes is not None and kv_bytes:
            if not sizes.num_blocks(kv_bytes):
                raise ExecutorError(f"{kv_bytes} bytes are too few for its KV cache")
            self.offered = self._affordable(sizes, kv_bytes)
        offered = self.offered
        current = self._size()
        target = offered
        if in_use and _exceeds(in_use, offered):
            # The head has not caught up yet, so nothing may shrink.
            target = CacheLimits(
                max(offered.num_blocks, current.num_blocks),
                max(offered.max_running, current.max_running),
            )
        if target != current:
            self._cache.resize(target.num_blocks, target.max_running)
        return CacheSize(
            offered.num_blocks * BLOCK_TOKENS,
            offered.max_running,
            clipped=self.is_clipped(kv_bytes),
            shrinking=target != offered,
        )

    def _affordable(self, sizes: CacheSizes, kv_bytes: int) -> CacheLimits:
        """Return the capacity to offer for a budget of `kv_bytes`, given the free memory."""
        offered_bytes = self.offered.num_blocks * sizes.block_bytes
        offered_bytes += self.offered.max_running * sizes.state_bytes
        if kv_bytes <= offered_bytes:
            return _limits_for(sizes, kv_bytes)
        # Blocks with KV, of open or ended requests, have their memory already.
        held_bytes = sum(self._cache.usage()) * sizes.block_bytes
        possible_bytes = min(kv_bytes, held_bytes + self._cache.free_memory() - self._reserve)
        grows = possible_bytes >= min(kv_bytes, MIN_GROWTH * offered_bytes)
        return _limits_for(sizes, possible_bytes) if grows else self.offered

    def _size(self) -> CacheLimits:
        return CacheLimits(self._cache.spec.num_blocks, self._cache.spec.capabilities.max_requests)


def _exceeds(in_use: CacheLimits, offered: CacheLimits) -> bool:
    too_many_requests = 0 < offered.max_running < in_use.max_running  # 0 means no limit
    return in_use.num_blocks > offered.num_blocks or too_many_requests


def _limits_for(sizes: CacheSizes, kv_bytes: int) -> CacheLimits:
    return CacheLimits(sizes.num_blocks(kv_bytes), sizes.max_requests(kv_bytes))
