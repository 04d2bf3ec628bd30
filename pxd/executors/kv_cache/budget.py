"""Resizes a stage's KV cache when the cluster's plan changes its memory budget.

The cache grows at once, as far as free memory allows. Shrinking takes two phases, because the
scheduler may still be using the blocks: the stage first advertises the smaller capacity, and frees
the memory only once a step shows that the scheduler has adopted it.

A cache is *clipped* while it advertises less than its budget, for lack of free memory.
"""

from pxd.executors.loading.stage_memory import MEMORY_RESERVE_BYTES
from pxd.executors.protocol import CacheSize, ExecutorError
from pxd.executors.runner import KVCache
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.wire import CacheLimits

MIN_GROWTH = 1.125
"""A clipped cache grows only by at least this factor, or to its budget: free memory changes all the
time, and each new size travels to every node."""


class CacheBudget:
    """Resizes one cache. It always holds at least `advertised`, the capacity last reported."""

    def __init__(self, cache: KVCache, kv_bytes: int, working_bytes: int = 0) -> None:
        """`cache` was loaded with a budget of `kv_bytes`."""
        self._cache = cache
        self._loaded_bytes = kv_bytes
        # The bytes that must stay free when the cache grows.
        self._reserve_bytes = working_bytes + MEMORY_RESERVE_BYTES
        self.advertised = self._current_limits()

    def is_clipped(self, kv_bytes: int) -> bool:
        """Whether the stage offers less than `kv_bytes`, for lack of free memory."""
        sizes = self._cache.spec.sizes
        return bool(sizes and kv_bytes and self.advertised != _limits_for(sizes, kv_bytes))

    def resize(self, kv_bytes: int, scheduler_limits: CacheLimits | None) -> CacheSize:
        """Fit the cache to `kv_bytes`; see `Engine.resize`. `scheduler_limits` is from the latest
        step."""
        sizes = self._cache.spec.sizes
        # Without `sizes`, the cache has a fixed size. A `kv_bytes` of 0 sets no budget.
        if sizes is None and kv_bytes < self._loaded_bytes:
            raise ExecutorError("this engine cannot shrink its KV cache")
        if sizes is not None and kv_bytes:
            if not sizes.num_blocks(kv_bytes):
                raise ExecutorError(f"{kv_bytes} bytes are too few for its KV cache")
            self.advertised = self._fit_to_free_memory(sizes, kv_bytes)
        advertised = self.advertised
        current = self._current_limits()
        target = advertised
        if scheduler_limits and _exceeds(scheduler_limits, advertised):
            # The scheduler has not caught up yet, so nothing may shrink.
            target = CacheLimits(
                max(advertised.num_blocks, current.num_blocks),
                max(advertised.max_running, current.max_running),
            )
        if target != current:
            self._cache.resize(target.num_blocks, target.max_running)
        return CacheSize(
            advertised.num_blocks * BLOCK_TOKENS,
            advertised.max_running,
            clipped=self.is_clipped(kv_bytes),
            shrinking=target != advertised,
        )

    def _fit_to_free_memory(self, sizes: CacheSizes, kv_bytes: int) -> CacheLimits:
        """Return the capacity to offer for a budget of `kv_bytes`, given the free memory."""
        advertised_bytes = self.advertised.num_blocks * sizes.block_bytes
        advertised_bytes += self.advertised.max_running * sizes.state_bytes
        if kv_bytes <= advertised_bytes:
            return _limits_for(sizes, kv_bytes)
        # Blocks with KV, of open or ended requests, have their memory already.
        allocated_bytes = sum(self._cache.usage()) * sizes.block_bytes
        possible_bytes = min(
            kv_bytes, allocated_bytes + self._cache.free_memory() - self._reserve_bytes
        )
        is_worth_growing = possible_bytes >= min(kv_bytes, MIN_GROWTH * advertised_bytes)
        return _limits_for(sizes, possible_bytes) if is_worth_growing else self.advertised

    def _current_limits(self) -> CacheLimits:
        return CacheLimits(self._cache.spec.num_blocks, self._cache.spec.capabilities.max_requests)


def _exceeds(scheduler_limits: CacheLimits, advertised: CacheLimits) -> bool:
    # A `max_running` of 0 means no limit.
    too_many_requests = 0 < advertised.max_running < scheduler_limits.max_running
    return scheduler_limits.num_blocks > advertised.num_blocks or too_many_requests


def _limits_for(sizes: CacheSizes, kv_bytes: int) -> CacheLimits:
    return CacheLimits(sizes.num_blocks(kv_bytes), sizes.max_requests(kv_bytes))
