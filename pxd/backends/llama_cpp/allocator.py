"""Allocates a stage's llama.cpp context, with the length and the `Layout` that the plan gives it.

A context cannot grow. What it would take is known from a simulation.
"""

import logging
from functools import lru_cache, partial

from msgspec.structs import replace

from pxd.backends.llama_cpp.cache_fit import Allocation, CacheFitter
from pxd.backends.llama_cpp.context import (
    ContextCreationFailed,
    ContextOptions,
    ContextSize,
    LlamaContext,
)
from pxd.backends.llama_cpp.kv_cache import LlamaKVCache, SharedPrefixCache, WholeSequenceCache
from pxd.backends.llama_cpp.library import free_memory, has_dedicated_vram
from pxd.backends.llama_cpp.model import LlamaModel
from pxd.backends.llama_cpp.shared_cells import MAX_BRANCHES
from pxd.backends.llama_cpp.sizes import max_batch, pad_cells, simulate_context_bytes
from pxd.cluster.cache import Cache
from pxd.executors.baseline import PROBE_TOKENS
from pxd.executors.protocol import CacheTarget
from pxd.planning.cost.llama_cpp_cache import LayerSizes
from pxd.planning.layout import full_gguf_layout
from pxd.planning.model import NO_LAYOUT
from pxd.scheduler.blocks import BLOCK_TOKENS, round_up_to_blocks
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.scheduler.capabilities import Capabilities
from pxd.wire import MAX_DRAFT_TOKENS, MAX_MTP_ROWS
from pxd.worker.checks.cached_results import run_once
from pxd.worker.loading.stage_memory import (
    DEFAULT_KV_TOKENS,
    MEMORY_RESERVE_BYTES,
    available_host_memory,
)
from pxd.worker.runner import CacheSpec

log = logging.getLogger(__name__)

CELL_METADATA_BYTES = 64
LAYER_METADATA_BYTES = 256
"""Upper bounds of the bytes that llama.cpp saves beside the values."""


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
        draft_bytes: int = 0,
    ) -> None:
        """Prepare for `allocate`. This takes no memory yet.

        Args:
            simulated: The same model, without weights.
            compute_bytes: The part of the working memory that is for llama.cpp's buffers.
            spare_bytes: What the plan counts for weights that are not on the device.
            min_batch: The most tokens that must run in one call, such as an image's.
            snapshots: Whether llama.cpp may roll back recurrent state.
            draft_bytes: What a `DraftModel` takes. The runner loads it, if the layout has room.
        """
        self._model = model
        self._options = options
        self._sizes = sizes
        self._compute_bytes = compute_bytes
        self._min_batch = min_batch
        self._can_snapshot = snapshots
        self._draft_bytes = draft_bytes
        self._state_bytes = sum(sizes.state_bytes)

        @lru_cache
        def simulate(size: ContextSize) -> int:
            # Free memory decides these two options. The others are the same in each such load.
            name = f"bytes of {tuple(size)}, {options.feeds_mtp}, {options.finds_candidates}"
            return run_once(name, int, partial(simulate_context_bytes, simulated, size, options))

        warm_buffer_bytes = 0 if has_dedicated_vram() else self._state_bytes

        def context_bytes(allocation: Allocation) -> int:
            return simulate(self._to_context_size(allocation)) + warm_buffer_bytes

        self._fitter = CacheFitter(
            sizes=sizes,
            context_bytes=context_bytes,
            overhead_bytes=compute_bytes + spare_bytes + sum(sizes.planned_overhead_bytes),
            has_vram=has_dedicated_vram(),
            uploads_experts=model.host_layers > 0,
            read_free_ram=available_host_memory,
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
            allocation = self._fitter.fit(target, free_bytes)
            try:
                context = LlamaContext(
                    self._model, self._to_context_size(allocation), self._options
                )
            except ContextCreationFailed as error:
                log.warning("llama.cpp cannot allocate %s: %s", allocation, error)
                # Try again with 10% less. `fit` ends the loop when nothing fits anymore.
                free_bytes = self._fitter.device_bytes(allocation) * 9 // 10
                continue
            log.info("llama.cpp has allocated %s", allocation)
            cache_class = SharedPrefixCache if self._sizes.is_paged else WholeSequenceCache
            cache_spec = self._build_cache_spec(allocation, context.size)
            layout = replace(
                allocation.layout, batch=context.size.batch, snapshots=context.size.snapshots
            )
            built = Cache(
                self._fitter.kv_budget_used(allocation, target), allocation.tokens, layout
            )
            return cache_class(context, cache_spec._replace(built=built))

    def _fill_in_defaults(self, target: CacheTarget) -> CacheTarget:
        """Fill in the fields that are 0, as they are for a stage that is in no plan."""
        token_bytes = sum(self._sizes.planned_kv_bytes_per_token)
        sizes = CacheSizes(token_bytes, self._state_bytes, self._model.hidden_size)
        kv_bytes = target.kv_bytes or sizes.bytes_for(DEFAULT_KV_TOKENS)
        context = target.context or sizes.num_blocks(kv_bytes) * BLOCK_TOKENS
        context = round_up_to_blocks(context)
        layout = target.layout
        if layout == NO_LAYOUT:
            layout = full_gguf_layout(
                context,
                state_bytes=self._state_bytes,
                window=self._model.window,
                is_paged=self._sizes.is_paged,
                can_snapshot=self._can_snapshot,
            )
        layout = replace(layout, batch=min(layout.batch, max_batch()))
        if not self._can_snapshot:
            layout = replace(layout, snapshots=0, state_copies=0)
        if layout.draft_bytes or target.layout == NO_LAYOUT:
            layout = replace(layout, draft_bytes=self._draft_bytes)
        return replace(target, kv_bytes=kv_bytes, context=context, layout=layout)

    def _to_context_size(self, allocation: Allocation) -> ContextSize:
        """Convert an allocation to llama.cpp's sizes, with room for a health check's tokens."""
        # A call's logits get an eighth of the compute budget, but at least room for a token and its
        # draft tokens. `pinned_output_bytes` counts what follows from that in the host's memory.
        logits_row_bytes = 4 * self._model.vocab_size  # float32
        outputs = max(self._compute_bytes // 8 // logits_row_bytes, MAX_DRAFT_TOKENS + 1)
        layout = allocation.layout
        batch = max(layout.batch, self._min_batch)
        cells = allocation.tokens
        is_paged = self._sizes.is_paged
        if is_paged and layout.requests > 1 and self._model.window and self._state_bytes:
            # Requests share a prefix's KV but not its window, and llama.cpp gives all windows
            # together no more cells than the context has.
            cells = max(cells, layout.requests * min(self._model.window, cells) + batch)
        return ContextSize(
            cells=pad_cells(cells + len(PROBE_TOKENS)),
            sequences=layout.requests,
            snapshots=layout.snapshots,
            batch=batch,
            outputs=min(outputs, batch),
            # DeepSeek V4 has no unified cache, and MiniMax M3's attention would be dense in one.
            is_unified=is_paged,
            holds_prefixes=is_paged,
        )

    def _build_cache_spec(self, allocation: Allocation, size: ContextSize) -> CacheSpec:
        """Describe the cache to the scheduler, with the sizes of a saved block and state."""
        is_paged = self._sizes.is_paged
        capabilities = Capabilities(
            kv_tokens=allocation.tokens,
            prefix_cache=True,
            shares_blocks=True,
            can_rollback=is_paged or self._sizes.can_snapshot,
            # Another request's pass may reuse the cells to which a sliding window must roll back.
            max_drafting_requests=1 if self._model.window else MAX_MTP_ROWS,
            samples_with_prefill=True,
            host_checkpoints=allocation.checkpoints,
            whole_checkpoints=not is_paged,
            max_branches=MAX_BRANCHES if is_paged else 0,
            max_requests=allocation.layout.requests,
            batch=size.batch,
            snapshots=size.snapshots if self._model.is_recurrent else MAX_DRAFT_TOKENS,
        )
        metadata = LAYER_METADATA_BYTES * (self._model.layers + 1)
        token_bytes = sum(self._sizes.kv_bytes_per_token)
        kv_bytes = CacheSizes(token_bytes, 0, self._model.hidden_size).block_bytes
        state_bytes = self._state_bytes + CELL_METADATA_BYTES * self._model.window + metadata
        return CacheSpec(
            capabilities,
            state_bytes=state_bytes if self._fitter.has_checkpoints else 0,
            block_bytes=kv_bytes + CELL_METADATA_BYTES * BLOCK_TOKENS + metadata,
        )
