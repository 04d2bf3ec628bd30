"""Decides when to rebuild a KV cache that cannot be resized, as llama.cpp's.

A rebuild empties the cache and interrupts running requests, so more memory alone is no reason.

A `CacheTarget` is what the plan asks of the cache: at most `kv_bytes` (0 for no limit), `context`
tokens if memory allows, and at least `min_context` tokens.
"""

from pxd.executors.protocol import CacheTarget, MemoryReport, StageInfo

MIN_GAIN = 0.125
"""A cache grows only if it gains this share of its size, or all the context that it lacks."""


class RebuildPolicy:
    """Watches one cache, from its allocation to its rebuild."""

    def __init__(self, info: StageInfo, built_for: CacheTarget, free_bytes: int) -> None:
        """`free_bytes` is what the device had left after the allocation."""
        self._allocated_bytes = info.allocated_bytes or 0
        self._capacity_tokens = info.capabilities.kv_tokens
        self._built_for = built_for
        self._free_bytes_at_build = free_bytes
        self._has_queued = False

    def must_rebuild(self, target: CacheTarget) -> bool:
        """Whether the plan takes memory that the cache holds, or needs a longer context."""
        exceeds_limit = 0 < target.kv_bytes < self._allocated_bytes
        # Asking again for a context that did not fit last time would rebuild forever.
        needs_more = target.context > max(self._capacity_tokens, self._built_for.context)
        return exceeds_limit or needs_more or target.min_context > self._capacity_tokens

    def may_grow(self, target: CacheTarget) -> bool:
        """Whether `should_grow_now` can become true without a change of `target`."""
        return self._capacity_tokens < target.context or self._has_higher_limit(target)

    def should_grow_now(
        self, target: CacheTarget, memory: MemoryReport, *, is_queueing: bool
    ) -> bool:
        """Whether the stage is idle, and a rebuild would give a cache that is worth it.

        A cache with too short a context grows once other programs have freed memory. Any other
        grows if requests had to queue, and the plan has raised the cache's limit.

        This remembers `is_queueing`, since the queue is gone by the time that the stage is idle.
        """
        self._has_queued |= is_queueing
        if memory.requests:
            return False
        if self._capacity_tokens < target.context:
            missing_share = target.context / self._capacity_tokens - 1
            min_extra_bytes = min(missing_share, MIN_GAIN) * self._allocated_bytes
            freed_bytes = memory.free_bytes - self._free_bytes_at_build
            return freed_bytes > min_extra_bytes
        return self._has_queued and self._has_higher_limit(target)

    def _has_higher_limit(self, target: CacheTarget) -> bool:
        """Whether the limit has risen, after it was so low that the cache took most of it."""
        limit = self._built_for.kv_bytes
        took_over_half = 2 * self._allocated_bytes > limit
        return took_over_half and target.kv_bytes > limit * (1 + MIN_GAIN)
