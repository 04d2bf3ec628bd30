"""Resizes a stage's KV cache when the cluster's plan changes its memory budget.

The cache grows at once, as far as free memory allows. Shrinking takes two phases, because the
scheduler may still be using the blocks: the stage first advertises the smaller capacity, and frees
the memory only once a step shows that the scheduler has adopted it.

A capacity is a `CacheLimits`: so many blocks and running requests. A change passes through four:

    budget       what the plan's `kv_bytes` would hold
    advertised   what the stage reports; *clipped* if less than the budget, for lack of free memory
    scheduler's  what the scheduler used for its latest step; it follows the advertised one, late
    actual       what the cache holds; *shrinking* while more than is advertised
"""

from pxd.executors.protocol import CacheSize, ExecutorError
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.wire import CacheLimits
from pxd.worker.loading.stage_memory import MEMORY_RESERVE_BYTES, fit_attention_bytes
from pxd.worker.runner import KVCache

_NO_BUDGET = 0
"""As `kv_bytes`: keep advertising the same capacity."""
_UNLIMITED = 0
"""As `max_running`: the cache has no per-request state, so it sets no limit."""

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
        self.attention_bytes = 0
        self.advertised = self._actual_limits()

    def is_clipped(self, kv_bytes: int) -> bool:
        """Whether the stage offers less than `kv_bytes`, for lack of free memory. A cache of
        fixed size, which has no `sizes`, never does."""
        sizes = self._cache.spec.sizes
        if sizes is None or kv_bytes == _NO_BUDGET:
            return False
        return self.advertised != _limits_for(sizes, kv_bytes)

    def resize(self, kv_bytes: int, scheduler_limits: CacheLimits | None) -> CacheSize:
        """Fit the cache to `kv_bytes`; see `Engine.resize`. `scheduler_limits` is from the latest
        step, or None before the first."""
        advertised = self.advertised = self._limits_to_advertise(kv_bytes)
        actual = self._actual_limits()
        new_actual = advertised
        if scheduler_limits and _exceeds(scheduler_limits, advertised):
            # The scheduler has not caught up yet, so nothing may shrink.
            new_actual = CacheLimits(
                max(advertised.num_blocks, actual.num_blocks),
                max(advertised.max_running, actual.max_running),
            )
        if new_actual != actual:
            self._cache.resize(new_actual.num_blocks, new_actual.max_running)
        return CacheSize(
            advertised.num_blocks * BLOCK_TOKENS,
            advertised.max_running,
            clipped=self.is_clipped(kv_bytes),
            shrinking=new_actual != advertised,
        )

    def reserve_for_attention(self, kv_bytes: int, planned_bytes: int) -> None:
        """Keep the cache from growing into a layout's working memory. Set `attention_bytes` to as
        much of that as is free."""
        sizes = self._cache.spec.sizes
        self.attention_bytes = 0
        if sizes is not None and planned_bytes:
            available = self._available_bytes(sizes)
            self.attention_bytes = fit_attention_bytes(sizes, kv_bytes, planned_bytes, available)

    def _available_bytes(self, sizes: CacheSizes) -> int:
        # Blocks with KV, of open or ended requests, have their memory already.
        allocated_bytes = sum(self._cache.usage()) * sizes.block_bytes
        return allocated_bytes + self._cache.free_memory() - self._reserve_bytes

    def _limits_to_advertise(self, kv_bytes: int) -> CacheLimits:
        """Raises `ExecutorError` if the cache cannot be as small as `kv_bytes`."""
        sizes = self._cache.spec.sizes
        if sizes is None:  # The cache has a fixed size.
            if kv_bytes < self._loaded_bytes:
                raise ExecutorError("this engine cannot shrink its KV cache")
            return self.advertised
        if kv_bytes == _NO_BUDGET:
            return self.advertised
        if not sizes.num_blocks(kv_bytes):
            raise ExecutorError(f"{kv_bytes} bytes are too few for its KV cache")
        return self._fit_to_free_memory(sizes, kv_bytes)

    def _fit_to_free_memory(self, sizes: CacheSizes, kv_bytes: int) -> CacheLimits:
        """Return the capacity to offer for a budget of `kv_bytes`, given the free memory."""
        advertised_bytes = self.advertised.num_blocks * sizes.block_bytes
        advertised_bytes += self.advertised.max_running * sizes.request_bytes
        if kv_bytes <= advertised_bytes:
            return _limits_for(sizes, kv_bytes)
        possible_bytes = min(kv_bytes, self._available_bytes(sizes) - self.attention_bytes)
        is_worth_growing = possible_bytes >= min(kv_bytes, MIN_GROWTH * advertised_bytes)
        return _limits_for(sizes, possible_bytes) if is_worth_growing else self.advertised

    def _actual_limits(self) -> CacheLimits:
        return CacheLimits(self._cache.spec.num_blocks, self._cache.spec.capabilities.max_requests)


def _exceeds(scheduler_limits: CacheLimits, advertised: CacheLimits) -> bool:
    limits_requests = advertised.max_running != _UNLIMITED
    too_many_requests = limits_requests and scheduler_limits.max_running > advertised.max_running
    return scheduler_limits.num_blocks > advertised.num_blocks or too_many_requests


def _limits_for(sizes: CacheSizes, kv_bytes: int) -> CacheLimits:
    return CacheLimits(sizes.num_blocks(kv_bytes), sizes.max_requests(kv_bytes))
