"""Decides how large a llama.cpp cache gets. This needs no llama.cpp.

If the device has less memory than planned, the cache gives up the tokens beyond 64k, then the
layout, and then more tokens.
"""

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from pxd.executors.protocol import CacheTarget, NoMemory
from pxd.planning.context import bisect_max_tokens
from pxd.planning.cost.llama_cpp_cache import LayerSizes
from pxd.planning.cost.llama_cpp_pool import max_num_checkpoints, max_pool_tokens
from pxd.planning.layout import fit_layout, smallest_layout
from pxd.planning.model import AGENT_CONTEXT, Layout
from pxd.scheduler.blocks import BLOCK_TOKENS, round_up_to_blocks
from pxd.scheduler.cache_sizes import shared_cache_tokens
from pxd.worker.loading.stage_memory import LOW_MEMORY_ADVICE


class Allocation(NamedTuple):
    """What a stage holds beside its weights."""

    tokens: int  # of all requests and cached prefixes together
    layout: Layout
    checkpoints: int  # in the host's memory

    def __str__(self) -> str:
        return (
            f"a cache of {self.tokens:,} tokens (batch: {self.layout.batch:,}, "
            f"requests at once: {self.layout.requests})"
        )


@dataclass(frozen=True, kw_only=True)
class CacheFitter:
    sizes: LayerSizes
    context_bytes: Callable[[Allocation], int]  # of its cache and compute buffer
    overhead_bytes: int  # what plans count for a context beside its `kv_bytes`
    has_vram: bool
    uploads_experts: bool
    read_free_ram: Callable[[], int]

    @property
    def has_checkpoints(self) -> bool:
        return any(self.sizes.state_bytes) or not self.sizes.is_paged

    def fit(self, target: CacheTarget, free_bytes: int) -> Allocation:
        """Return as much of `target` as its limit and `free_bytes` hold. Raises `NoMemory`."""
        smallest = self._fit_smallest(target, free_bytes)
        limit_bytes = max(target.kv_bytes, self.kv_budget_used(smallest, target))

        def fits(allocation: Allocation) -> bool:
            is_within_plan = self.kv_budget_used(allocation, target) <= limit_bytes
            return is_within_plan and self.device_bytes(allocation) <= free_bytes

        layout = fit_layout(
            target.layout,
            lambda tried: fits(smallest._replace(layout=tried)),
            uploads_experts=self.uploads_experts,
        )
        num_sharing = layout.min_requests if self.sizes.is_paged else 0
        tokens = shared_cache_tokens(target.context, num_sharing)
        allocation = _grow(smallest._replace(layout=layout), "tokens", tokens, fits)
        # Memory that is still left caches more conversations.
        max_checkpoints = self._max_checkpoints(allocation)
        allocation = _grow(allocation, "checkpoints", min(16, max_checkpoints), fits)
        if self.sizes.is_paged:
            token_bytes = sum(self.sizes.kv_bytes_per_token)
            pool_tokens = max_pool_tokens(target.context, token_bytes, has_vram=self.has_vram)
            allocation = _grow(allocation, "tokens", pool_tokens, fits)
        return _grow(allocation, "checkpoints", max_checkpoints, fits)

    def _fit_smallest(self, target: CacheTarget, free_bytes: int) -> Allocation:
        """Return the smallest layout, with the context that comes before a larger one."""
        empty = Allocation(0, smallest_layout(target.layout), 1 if self.has_checkpoints else 0)
        tokens = bisect_max_tokens(
            BLOCK_TOKENS,
            max(round_up_to_blocks(target.min_context), min(target.context, AGENT_CONTEXT)),
            lambda count: self.device_bytes(empty._replace(tokens=count)) <= free_bytes,
        )
        if not tokens:
            raise NoMemory(f"the weights leave no memory for KV caches; {LOW_MEMORY_ADVICE}")
        if tokens < target.min_context:
            raise NoMemory(
                f"--context asks for {target.min_context:,} tokens, but the free memory holds "
                f"{tokens:,}; close other programs, or lower --context"
            )
        return empty._replace(tokens=tokens)

    def _max_checkpoints(self, allocation: Allocation) -> int:
        if not self.has_checkpoints:
            return 0
        nbytes = self._checkpoint_bytes(allocation._replace(checkpoints=1))
        count = max_num_checkpoints(nbytes)
        return min(count, self.read_free_ram() // 2 // nbytes) if self.has_vram else count

    def _checkpoint_bytes(self, allocation: Allocation) -> int:
        tokens = BLOCK_TOKENS if self.sizes.is_paged else allocation.tokens
        kv_bytes = tokens * sum(self.sizes.kv_bytes_per_token)
        return allocation.checkpoints * (sum(self.sizes.state_bytes) + kv_bytes)

    def device_bytes(self, allocation: Allocation) -> int:
        """Return the bytes that an allocation takes of the memory that holds the layers."""
        nbytes = self.context_bytes(allocation) + allocation.layout.draft_bytes
        nbytes += allocation.layout.state_copies * sum(self.sizes.state_bytes)
        return nbytes if self.has_vram else nbytes + self._checkpoint_bytes(allocation)

    def kv_budget_used(self, allocation: Allocation, target: CacheTarget) -> int:
        """Return how much of `target.kv_bytes` an allocation takes."""
        nbytes = self.device_bytes(allocation) - self.overhead_bytes
        if self.has_vram:
            # Beside a discrete GPU, checkpoints count only beyond their own budget on the host.
            nbytes += max(0, self._checkpoint_bytes(allocation) - target.host_bytes)
        # Working memory that a small batch leaves is not for KV.
        kv_bytes = allocation.tokens * sum(self.sizes.kv_bytes_per_token)
        return max(nbytes, kv_bytes + allocation.layout.draft_bytes)


def _grow(
    allocation: Allocation, field: str, limit: int, fits: Callable[[Allocation], bool]
) -> Allocation:
    """Raise `tokens` or `checkpoints` towards `limit`, as far as the result `fits`."""

    def with_value(value: Any) -> Allocation:
        return allocation._replace(**{field: value})

    step = BLOCK_TOKENS if field == "tokens" else 1
    values = range(getattr(allocation, field) + step, limit + 1, step)
    # Simulations take time, so try both ends first.
    if values and fits(with_value(limit)):
        return with_value(limit)
    if not values or not fits(with_value(values[0])):
        return allocation
    count = bisect_left(values, True, key=lambda value: not fits(with_value(value)))
    return with_value(values[count - 1])
