"""Chooses the size of a stage's llama.cpp context, and allocates it, all at once.

A llama.cpp context (the KV cache and the buffers of a step) cannot grow. The cluster's plan gives a
`CacheTarget`: a context length in tokens, and a memory limit. The search starts from the smallest
`CacheLayout` that holds this length, and raises one field at a time, as long as that is useful and
fits. What a layout takes is known from simulating it on a model without weights.

Terms:
- cell: the KV of one token.
- state: what layers overwrite with each token, that is, recurrent state or a sliding window.
- snapshot: an earlier recurrent state within the context, for rolling back draft tokens.
- checkpoint: a copy of a request's state in host memory, from which a cached prefix resumes.
- spare sequence: one more than the requests need, for health checks and offloading.
- planned sizes: what the cluster's planner has counted for this stage; see `LayerSizes`.
- paged: requests can share blocks of KV. If not, a checkpoint also holds the request's whole KV.
"""

import logging
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from pxd.executors.checks.probe import PROBE_TOKENS
from pxd.executors.llama_cpp.context import (
    ContextCreationFailed,
    ContextOptions,
    ContextSize,
    LlamaContext,
)
from pxd.executors.llama_cpp.kv_cache import LlamaKVCache, SharedPrefixCache, WholeSequenceCache
from pxd.executors.llama_cpp.library import find_gpus, free_memory, has_dedicated_vram
from pxd.executors.llama_cpp.model import LlamaModel
from pxd.executors.llama_cpp.shared_cells import MAX_BRANCHES, MAX_REQUESTS
from pxd.executors.llama_cpp.sizes import (
    MIN_BATCH,
    max_batch,
    pad_cells,
    simulate_context_bytes,
)
from pxd.executors.loading.stage_memory import (
    DEFAULT_KV_TOKENS,
    LOW_MEMORY_ADVICE,
    MEMORY_RESERVE_BYTES,
    available_host_memory,
)
from pxd.executors.protocol import CacheTarget, NoMemory
from pxd.executors.runner import CacheSpec
from pxd.planning.context import bisect_max_tokens
from pxd.planning.cost.llama_cpp_cache import CPU_BATCH, LayerSizes
from pxd.scheduler.blocks import BLOCK_TOKENS, round_up_to_blocks
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.scheduler.capabilities import Capabilities
from pxd.wire import MAX_DRAFT_TOKENS, MAX_MTP_TOKENS

log = logging.getLogger("pxd.executors")

MIN_GPU_BATCH = 128
"""A smaller batch would cost a GPU most of its prefill speed, for a few tokens of context."""
MAX_EXTRA_KV_RAM = 1 << 30
"""In host RAM, the pool exceeds the context by half, but by at most this many bytes."""
MAX_STATE_BYTES = 2 << 30
"""More than four requests, or snapshots for more than MTP's draft tokens, must fit into this."""
MAX_CHECKPOINT_BYTES = 4 << 30
"""More than two checkpoints must fit into this."""
CELL_METADATA_BYTES = 64
LAYER_METADATA_BYTES = 256
"""Upper bounds of the bytes that llama.cpp saves beside the values."""


class CacheLayout(NamedTuple):
    """What a stage holds beside its weights."""

    tokens: int  # of all requests and cached prefixes together
    batch: int  # the max tokens of one call of llama.cpp
    requests: int = 1  # that run at the same time
    snapshots: int = 0  # of each request's recurrent state, to roll back draft tokens
    checkpoints: int = 0  # in the host's memory


class ContextAllocator:
    """Makes the KV cache of a loaded model."""

    def __init__(
        self,
        model: LlamaModel,
        simulated: LlamaModel,
        options: ContextOptions,
        sizes: LayerSizes,
        *,
        compute_bytes: int,
        spare_bytes: int,
        min_batch: int,
        snapshots: bool,
    ) -> None:
        """Prepare for `allocate`. This takes no memory yet.

        Args:
            simulated: The same layers as `model`, without weights.
            compute_bytes: The part of the working memory that is for llama.cpp's buffers.
            spare_bytes: What the plan counts for weights that are not on the device.
            min_batch: The most tokens that must run in one call, such as an image's.
            snapshots: Whether llama.cpp may roll back recurrent state.
        """
        self._model = model
        self._options = options
        self._sizes = sizes
        self._compute_bytes = compute_bytes
        self._min_batch = max(min_batch, MIN_BATCH)
        self._can_snapshot = snapshots
        self._state_bytes = sum(sizes.state_bytes)
        self._has_checkpoints = self._state_bytes > 0 or not sizes.is_paged
        # What plans count for a context beside its `kv_bytes`.
        self._overhead_bytes = compute_bytes + spare_bytes + sum(sizes.planned_overhead_bytes)
        self._context_bytes = lru_cache(
            lambda size: simulate_context_bytes(simulated, size, options)
        )

    def allocate(self, target: CacheTarget) -> LlamaKVCache:
        """Allocate the cache for `target`, or a smaller one if too little memory is free.

        Raises:
            NoMemory: Not even `target.min_context` fits.
        """
        target = self._fill_in_defaults(target)
        # A GPU's kernels allocate temporary buffers that no simulation shows.
        # Leave a third of the compute budget for those.
        free_bytes = free_memory() - MEMORY_RESERVE_BYTES - self._compute_bytes // 3
        while True:
            layout = self._choose_layout(target, free_bytes)
            try:
                context = LlamaContext(self._model, self._to_context_size(layout), self._options)
            except ContextCreationFailed as error:
                log.warning("llama.cpp cannot allocate %s: %s", layout, error)
                # Try again with 10% less. `_choose_layout` ends the loop when nothing fits anymore.
                free_bytes = self._device_bytes(layout) * 9 // 10
                continue
            log.info("llama.cpp has allocated %s", layout)
            cache_class = SharedPrefixCache if self._sizes.is_paged else WholeSequenceCache
            kv_bytes = min(self._kv_budget_used(layout, target), target.kv_bytes)
            return cache_class(
                context, self._build_cache_spec(layout)._replace(allocated_bytes=kv_bytes)
            )

    def _fill_in_defaults(self, target: CacheTarget) -> CacheTarget:
        """Fill in the fields that are 0, as they are for a stage that is in no plan."""
        token_bytes = sum(self._sizes.planned_kv_bytes_per_token)
        sizes = CacheSizes(
            token_bytes, sum(self._sizes.planned_state_bytes), self._model.hidden_size
        )
        kv_bytes = target.kv_bytes or sizes.bytes_for(DEFAULT_KV_TOKENS)
        context = target.context or sizes.num_blocks(kv_bytes) * BLOCK_TOKENS
        return replace(target, kv_bytes=kv_bytes, context=round_up_to_blocks(context))

    def _choose_layout(self, target: CacheTarget, free_bytes: int) -> CacheLayout:
        """Return the best layout within the plan and `free_bytes`. Raises `NoMemory`."""

        def fits(layout: CacheLayout) -> bool:
            is_within_plan = self._kv_budget_used(layout, target) <= target.kv_bytes
            return is_within_plan and self._device_bytes(layout) <= free_bytes

        smallest = CacheLayout(target.context, self._min_batch)
        # With an explicit `--context` (`min_context`), its length comes before prefill speed.
        if find_gpus() and not target.min_context:
            smallest = smallest._replace(batch=max(smallest.batch, MIN_GPU_BATCH))
        if self._has_checkpoints:
            smallest = smallest._replace(checkpoints=1)
        # Simulations take time, so try the ideal layout first. If it fits, one is enough.
        best = self._apply_improvements(smallest, lambda _: True)
        if fits(best):
            return best

        def fits_free_memory(tokens: int) -> bool:
            return self._device_bytes(smallest._replace(tokens=tokens)) <= free_bytes

        # Memory is short: settle the context length first, then spend what is left.
        tokens = bisect_max_tokens(BLOCK_TOKENS, target.context, fits_free_memory)
        if not tokens:
            raise NoMemory(f"the weights leave no memory for KV caches; {LOW_MEMORY_ADVICE}")
        if tokens < target.min_context:
            raise NoMemory(
                f"--context asks for {target.min_context:,} tokens, but the free memory holds "
                f"{tokens:,}; close other programs, or lower --context"
            )
        return self._apply_improvements(smallest._replace(tokens=tokens), fits)

    def _apply_improvements(
        self, layout: CacheLayout, fits: Callable[[CacheLayout], bool]
    ) -> CacheLayout:
        """Apply each improvement that is useful, and that `fits`."""
        exhausted = set()  # fields that failed once; their larger values are not tried
        for field, value in self._list_improvements(layout.tokens):
            larger = layout._replace(**{field: value})
            if field in exhausted or value <= getattr(layout, field):
                continue
            if self._is_useful(larger, field) and fits(larger):
                layout = larger
            else:
                exhausted.add(field)
        return layout

    def _list_improvements(self, context_tokens: int) -> Iterator[tuple[str, int]]:
        """Yield fields of `CacheLayout` with larger values, the most valuable first."""
        # Room beyond one full-length request, for other requests and cached prefixes.
        extra_tokens = context_tokens
        if not has_dedicated_vram():
            extra_tokens = min(
                context_tokens // 2, MAX_EXTRA_KV_RAM // max(1, sum(self._sizes.kv_bytes_per_token))
            )
        if not self._state_bytes:
            # Requests then cost next to nothing. With the spare sequence, these fill a batch.
            yield "requests", MIN_BATCH - 1
        for batch in (64, 128, 256, CPU_BATCH):
            yield "batch", batch
        yield "checkpoints", 2
        yield "requests", 2
        yield "checkpoints", 4
        yield "snapshots", MAX_MTP_TOKENS
        yield "batch", 1024
        yield "requests", 4
        yield "batch", 2048
        yield "checkpoints", 8
        for quarters in range(1, 5):
            yield "tokens", round_up_to_blocks(context_tokens + extra_tokens * quarters // 4)
        for count in (8, 16, 32):
            yield "requests", count
            yield "snapshots", count - 1
            yield "checkpoints", 2 * count
        yield "requests", MAX_REQUESTS

    def _is_useful(self, layout: CacheLayout, field: str) -> bool:
        """Whether the model can use the value of `field`, and that is worth its memory."""
        # Each request and the spare sequence hold their current state and its snapshots.
        state_bytes = (layout.requests + 1) * (layout.snapshots + 1) * self._state_bytes
        is_within_state_limit = state_bytes <= MAX_STATE_BYTES
        match field:
            case "batch":
                return layout.batch <= max_batch()
            case "checkpoints":
                return self._has_checkpoints and self._checkpoints_fit_on_host(layout)
            case _ if not self._sizes.is_paged:
                return False  # One request runs at a time, and leaves nothing in the context.
            case "requests":
                # The requests' sliding windows must not need more cells than the KV pool has.
                is_cheap = is_within_state_limit and self._window_cells(layout) <= layout.tokens
                fits_one_batch = layout.requests < layout.batch  # along with the spare sequence
                return fits_one_batch and (layout.requests <= 4 or is_cheap)
            case "snapshots":
                # llama.cpp aborts if they outnumber a batch.
                is_possible = self._can_snapshot and layout.batch > MIN_BATCH
                return is_possible and (layout.snapshots <= MAX_MTP_TOKENS or is_within_state_limit)
        return True  # More tokens always help a paged cache.

    def _checkpoints_fit_on_host(self, layout: CacheLayout) -> bool:
        """Whether the host's memory has room for the layout's checkpoints."""
        nbytes = self._checkpoint_bytes(layout)
        if has_dedicated_vram() and nbytes > available_host_memory() // 2:
            return False
        return layout.checkpoints <= 2 or nbytes <= MAX_CHECKPOINT_BYTES

    def _checkpoint_bytes(self, layout: CacheLayout) -> int:
        kv_bytes = (
            0 if self._sizes.is_paged else layout.tokens * sum(self._sizes.kv_bytes_per_token)
        )
        return layout.checkpoints * (self._state_bytes + kv_bytes)

    def _device_bytes(self, layout: CacheLayout) -> int:
        """Return the bytes that a layout takes of the memory that holds the layers."""
        nbytes = self._context_bytes(self._to_context_size(layout))
        return nbytes if has_dedicated_vram() else nbytes + self._checkpoint_bytes(layout)

    def _kv_budget_used(self, layout: CacheLayout, target: CacheTarget) -> int:
        """Return how much of `target.kv_bytes` a layout takes."""
        nbytes = self._device_bytes(layout) - self._overhead_bytes
        if has_dedicated_vram():
            # Beside a discrete GPU, checkpoints count only beyond their own budget on the host.
            nbytes += max(0, self._checkpoint_bytes(layout) - target.host_bytes)
        # Working memory that a small batch leaves is not for KV.
        return max(nbytes, layout.tokens * sum(self._sizes.kv_bytes_per_token))

    def _window_cells(self, layout: CacheLayout) -> int:
        """Return the cells that the sliding windows of all requests take."""
        return layout.requests * min(self._model.window, layout.tokens)

    def _to_context_size(self, layout: CacheLayout) -> ContextSize:
        """Convert a layout to llama.cpp's sizes, with room for a health check's tokens."""
        # Logits are in the step's buffer, in llama.cpp's output, and in our copy of that.
        # Each of the three gets an eighth of the compute budget, but at least room for a token and
        # its draft tokens.
        logits_row_bytes = 4 * self._model.vocab_size  # float32
        outputs = max(self._compute_bytes // 8 // logits_row_bytes, MAX_DRAFT_TOKENS + 1)
        cells = layout.tokens
        if layout.requests > 1 and any(self._sizes.window_bytes_per_token):
            # Requests share a prefix's KV but not its window, and llama.cpp gives all windows
            # together no more cells than the context has.
            cells = max(cells, self._window_cells(layout) + layout.batch)
        return ContextSize(
            cells=pad_cells(cells + len(PROBE_TOKENS)),
            sequences=layout.requests + 1 if self._sizes.is_paged else 1,  # +1: the spare
            snapshots=layout.snapshots,
            batch=layout.batch,
            outputs=min(outputs, layout.batch),
        )

    def _build_cache_spec(self, layout: CacheLayout) -> CacheSpec:
        """Describe the cache to the scheduler, with the sizes of a saved block and state."""
        is_paged = self._sizes.is_paged
        capabilities = Capabilities(
            kv_tokens=layout.tokens,
            prefix_cache=True,
            shares_blocks=True,
            can_rollback=is_paged,
            samples_with_prefill=True,
            host_checkpoints=layout.checkpoints,
            whole_checkpoints=not is_paged,
            max_branches=MAX_BRANCHES if is_paged else 0,
            max_requests=layout.requests,
        )
        metadata = LAYER_METADATA_BYTES * (self._model.layers + 1)
        token_bytes = sum(self._sizes.kv_bytes_per_token)
        kv_bytes = CacheSizes(token_bytes, 0, self._model.hidden_size).block_bytes
        state_bytes = self._state_bytes + CELL_METADATA_BYTES * self._model.window + metadata
        return CacheSpec(
            capabilities,
            state_bytes=state_bytes if self._has_checkpoints else 0,
            block_bytes=kv_bytes + CELL_METADATA_BYTES * BLOCK_TOKENS + metadata,
        )
