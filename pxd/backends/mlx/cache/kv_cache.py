"""Implements the engine's KV cache interface on top of mlx-lm's contiguous per-request caches.

MLX has no paged attention, so the scheduler's blocks are only bookkeeping here. `MlxKVCache` keeps
the table of running requests, and delegates the work on arrays:

- `request_caches.py` merges requests that decode together into a padded batch.
- `prefix_cache.py` retains the KV of finished requests, and copies it on a prefix hit.
- `state.py` and `serialization.py` save and restore recurrent state and offloaded blocks.
- `draft_states.py` undoes rejected draft tokens in that state.

The scheduler counts only blocks. So this class maintains the following invariant, in tokens:

    allocated blocks + padding of batches + garbage <= capacity

Garbage is prefix KV that the scheduler has evicted, but whose array has not been compacted yet.
`tests/worker/kv_cache/test_resize.py` checks the memory that the cache really holds.

The members of a batch share arrays. So `unbatch` a request before changing its caches alone.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import mlx.core as mx

from pxd.backends.mlx.cache import serialization, state
from pxd.backends.mlx.cache.draft_states import DraftStates
from pxd.backends.mlx.cache.prefix_cache import PrefixCache
from pxd.backends.mlx.cache.request_caches import (
    DecodeBatch,
    RequestCaches,
    free_caches,
    group_by_length,
    merge_into_batch,
    unbatch,
)
from pxd.backends.mlx.measure import free_memory
from pxd.backends.mlx.stage import Caches, MlxStage
from pxd.executors.protocol import StepRejected
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.wire import Buffer, Step
from pxd.worker.runner import BlockFormat, CacheSpec, CannotOffload
from pxd.worker.step_checks import check_capacity

MIN_PASS_COST_TOKENS = 1024
"""An extra forward pass is assumed to cost at least as much as this many tokens of padding."""


class MlxKVCache:
    """Implements `pxd.worker.runner.StatefulKVCache`."""

    def __init__(
        self, stage: MlxStage, dtype: mx.Dtype, spec: CacheSpec, *, enforce_capacity: bool
    ) -> None:
        """Create an empty cache. Without `enforce_capacity`, it may outgrow `spec`."""
        self._stage = stage
        self._dtype = dtype
        self.spec = spec
        self._enforces_capacity = enforce_capacity
        self._kv_bytes_per_token = spec.sizes.token_bytes if spec.sizes else 0
        self._requests: dict[int, RequestCaches] = {}
        # None if the model's caches cannot be shared between requests.
        self._prefix_cache = PrefixCache(self._requests) if spec.capabilities.prefix_cache else None
        self._layouts: dict[int, state.CacheLayout | None] = {}  # by the number of layers that run

    # Batching: the runner calls these to get the caches for a forward pass.

    def unbatch_request(self, request_id: int) -> Caches:
        """Take a request out of any batch, and return its caches, with a batch size of 1."""
        return unbatch(self._requests[request_id])

    def plan_decode_batches(self, lengths: Mapping[int, int], weight_bytes: int) -> list[list[int]]:
        """Divide decoding requests into batches, and make room for their padding.

        Args:
            lengths: The number of cached tokens, by request id.
            weight_bytes: The size of the weights, which each extra batch has to read again.
        """
        if not self._kv_bytes_per_token:
            return [list(lengths)]  # No KV, or none of known size, so padding does not matter.
        decoding = {self._requests[request_id]: length for request_id, length in lengths.items()}

        # A batch with a member that is not decoding now stays as it is, and keeps its padding.
        padding_budget = self._count_unallocated_tokens()
        batches_to_regroup = []
        for batch in self._list_batches():
            if all(member in decoding for member in batch.members):
                batches_to_regroup.append(batch)
            else:
                padding_budget -= batch.padding

        pass_cost = max(weight_bytes // self._kv_bytes_per_token, MIN_PASS_COST_TOKENS)
        groups, padding = group_by_length(decoding, pass_cost, padding_budget)
        for batch in batches_to_regroup:
            stays_together = any(set(group).issuperset(batch.members) for group in groups)
            if not stays_together:
                batch.dissolve()
        if self._prefix_cache is not None:
            self._prefix_cache.copy_hits_and_compact(hits={}, max_garbage=padding_budget - padding)
        return [[entry.request_id for entry in group] for group in groups]

    def merge_into_batch(
        self, request_ids: Sequence[int], *, in_order: bool = False
    ) -> tuple[list[int], Caches]:
        """Merge the caches of requests. Returns the request in each row, and the batch caches.

        The rows follow the order of `request_ids` only if `in_order` is set, which may cost a copy.
        """
        members = [self._requests[request_id] for request_id in request_ids]
        batch = merge_into_batch(members)
        if in_order and batch.members != members:
            batch.reorder(members)
        return [member.request_id for member in batch.members], batch.caches

    # The life cycle of requests. For each step, the engine calls `free`, `check`, `open` and, after
    # rejected drafts, `truncate`. It then runs the forward pass, and calls `commit`.

    def check(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        """Raise `StepRejected` if a prefix hit is missing, or the step exceeds the capacity."""
        if self._prefix_cache is not None:
            self._prefix_cache.check(step)
        elif any(new_request.num_cached_tokens for new_request in step.new_requests):
            raise StepRejected("bad-step", "this model's caches cannot be shared")
        if step.rows and self._enforces_capacity:
            check_capacity(step, seq_lens, self.spec.capabilities.kv_tokens)

    def open(self, step: Step) -> None:
        """Open the step's new requests with their cached prefixes, and assign its new blocks."""
        hits = self._prefix_cache.assign(step) if self._prefix_cache is not None else {}
        for new in step.new_requests:
            caches = self._stage.make_caches()
            self._requests[new.request_id] = RequestCaches(
                new.request_id, new.num_cached_tokens, caches
            )
        for allocation in step.new_blocks:
            if (entry := self._requests.get(allocation.request_id)) is not None:
                entry.num_blocks += len(allocation.blocks)
        unused_tokens = self._shrink_padding_to_fit()
        if self._prefix_cache is not None:
            self._prefix_cache.copy_hits_and_compact(hits, max_garbage=unused_tokens)

    def _shrink_padding_to_fit(self) -> float:
        """Dissolve the most padded batches until the others fit. Return the tokens left over."""
        unused_tokens = self._count_unallocated_tokens()
        for batch in sorted(self._list_batches(), key=lambda batch: batch.padding):
            if batch.padding > unused_tokens:
                batch.dissolve()
            else:
                unused_tokens -= batch.padding
        return unused_tokens

    def _count_unallocated_tokens(self) -> float:
        """Return the capacity that the scheduler has not allocated; infinite if unlimited."""
        if not self._enforces_capacity or not self._kv_bytes_per_token:
            return math.inf
        used_blocks = sum(entry.num_blocks for entry in self._requests.values())
        if self._prefix_cache is not None:
            used_blocks += self._prefix_cache.num_live_blocks
        return self.spec.capabilities.kv_tokens - used_blocks * BLOCK_TOKENS

    def _list_batches(self) -> list[DecodeBatch]:
        batches = [entry.batch for entry in self._requests.values() if entry.batch is not None]
        return list(dict.fromkeys(batches))  # without duplicates

    def move(self, moves: Mapping[int, int]) -> None:
        """Renumber blocks {old id: new id}. No KV is copied."""
        if self._prefix_cache is not None:
            self._prefix_cache.move(moves)

    def block_table(self, _request: int) -> Sequence[int]:
        return ()  # KV is not addressed by block.

    def truncate(self, request_id: int, length: int) -> None:
        entry = self._requests[request_id]
        if length < entry.seq_len:
            for cache in state.get_kv_caches(unbatch(entry)):
                cache.trim(entry.seq_len - length)
            if entry.draft_states is not None:
                entry.draft_states.undo(entry.seq_len - length)
            entry.seq_len = length
        entry.draft_states = None

    def commit(self, request_id: int, _start: int, end: int) -> None:
        self._requests[request_id].seq_len = end

    def free(self, request_ids: Collection[int]) -> None:
        """End requests, and keep their KV as prefixes."""
        open_ids = filter(self._requests.__contains__, request_ids)
        ended = [self._requests.pop(request_id) for request_id in open_ids]
        if self._prefix_cache is not None:
            for entry in ended:
                self._prefix_cache.release(entry)
        free_caches(ended)

    def discard(self, request_ids: Collection[int]) -> Collection[int]:
        """Drop the requests of a failed step. Return the others that were lost with them."""
        batch_mates = self._find_batch_mates(request_ids)
        for request_id in (*request_ids, *batch_mates):
            if (entry := self._requests.pop(request_id, None)) is not None:
                entry.batch = entry.caches = None
            if self._prefix_cache is not None:
                self._prefix_cache.discard(request_id)
        mx.clear_cache()
        return batch_mates

    def _find_batch_mates(self, request_ids: Collection[int]) -> list[int]:
        """Return the other requests whose KV is in the same arrays as that of `request_ids`."""
        batch_mates = []
        for request_id in request_ids:
            entry = self._requests.get(request_id)
            if entry is None or entry.batch is None:
                continue
            for member in entry.batch.members:
                if member.request_id not in request_ids and member.request_id not in batch_mates:
                    batch_mates.append(member.request_id)
        return batch_mates

    def clear(self) -> None:
        free_caches(self._requests.values())
        self._requests.clear()
        if self._prefix_cache is not None:
            self._prefix_cache.clear()

    def usage(self) -> tuple[int, int]:
        """Return the numbers of blocks of running requests, and of ended ones."""
        running_blocks = sum(blocks_for(entry.seq_len) for entry in self._requests.values())
        if self._prefix_cache is None:
            return running_blocks, 0
        return running_blocks, self._prefix_cache.num_retained_blocks

    def resize(self, num_blocks: int, max_requests: int) -> None:
        self.spec = self.spec.resized(num_blocks, max_requests)
        if self._prefix_cache is not None:
            self._prefix_cache.evict_blocks_from(num_blocks)
        unused_tokens = self._shrink_padding_to_fit()
        if self._prefix_cache is not None:
            self._prefix_cache.copy_hits_and_compact(hits={}, max_garbage=unused_tokens)
        mx.clear_cache()

    def free_memory(self) -> int:
        return free_memory()

    @contextmanager
    def scratch(self) -> Iterator[int]:
        """Act as an empty cache within the context. Yields a block id to use; any would do."""
        saved_requests = self._requests
        saved_prefix_cache = self._prefix_cache
        saved_enforces_capacity = self._enforces_capacity
        self._requests = {}
        self._prefix_cache = None
        self._enforces_capacity = False
        try:
            yield 0
        finally:
            self._requests = saved_requests
            self._prefix_cache = saved_prefix_cache
            self._enforces_capacity = saved_enforces_capacity

    # Offloading KV blocks to disk.

    def block_format(self) -> BlockFormat:
        """Describe an offloaded block: the keys and values of one cache after the other.

        The size is that for all loaded layers. If fewer are active, blocks are padded with zeros.
        """
        self._require_prefix_cache()
        return BlockFormat(self.spec.block_bytes, f"mlx {self._get_layout()}")

    def owners(self, blocks: Sequence[int]) -> list[tuple[int | None, int]]:
        return self._require_prefix_cache().owners(blocks)

    def read(self, blocks: Sequence[int]) -> list[Buffer | None]:
        """Serialize blocks for offloading; None for a block whose KV is gone."""
        layout = self._get_layout()
        serialized: list[Buffer | None] = []
        for arrays in self._require_prefix_cache().get_block_arrays(blocks):
            if arrays is None:
                serialized.append(None)
            else:
                data = serialization.serialize_kv_block(arrays, layout)
                serialized.append(data.ljust(self.spec.block_bytes, b"\0"))
        return serialized

    def write(self, request_id: int, index: int, data: Sequence[Buffer]) -> None:
        """Append blocks from `read` to a request that has `index` full blocks."""
        layout = self._get_layout()
        serialization.append_kv_blocks(self.unbatch_request(request_id), layout, data)
        self.commit(request_id, index * BLOCK_TOKENS, (index + len(data)) * BLOCK_TOKENS)

    # The state of recurrent and sliding-window layers. It is serialized into checkpoints for
    # the prefix cache, and snapshotted on the device to roll back rejected draft tokens.

    def read_state(self, request_id: int) -> Buffer:
        entry = self._requests[request_id]
        return serialization.serialize_state(unbatch(entry), self._get_layout(), entry.seq_len)

    def write_state(self, request_id: int, data: Buffer) -> None:
        entry = self._requests[request_id]
        serialization.load_state(unbatch(entry), self._get_layout(), data, entry.seq_len)

    def record_draft_states(self, request_id: int) -> AbstractContextManager[None]:
        """Let the next `truncate` roll back the state of the pass that this block builds."""
        entry = self._requests[request_id]
        entry.draft_states = DraftStates(unbatch(entry))
        return entry.draft_states.record()

    def snapshot(self, request_id: int) -> object:
        return state.snapshot(self.unbatch_request(request_id))

    def restore(self, request_id: int, snapshot: Any) -> None:
        state.restore(self.unbatch_request(request_id), snapshot)

    def _require_prefix_cache(self) -> PrefixCache:
        if self._prefix_cache is None:
            raise CannotOffload("this model's caches cannot be divided into blocks")
        return self._prefix_cache

    def _get_layout(self) -> state.CacheLayout:
        """Return the layout for the layers that run now."""
        num_layers = len(self._stage.active_layers)
        if num_layers not in self._layouts:
            self._layouts[num_layers] = state.infer_cache_layout(self._stage, self._dtype)
        if (layout := self._layouts[num_layers]) is None:
            raise CannotOffload("this model's caches cannot be divided into blocks")
        return layout
