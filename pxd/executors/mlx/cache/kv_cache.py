"""The KV cache on MLX: mlx-lm's own caches, contiguous for each request.

The scheduler allocates KV in blocks, but here they are only bookkeeping. A prefix hit is a copy
(`prefix_cache.py`), and requests that decode together share mlx-lm's batch caches
(`request_caches.py`).

So two things take memory that the scheduler does not count: the *padding* of a batch to its longest
request, and *garbage*, the evicted blocks within the KV of ended requests. Both must fit into the
*spare* capacity, which is not allocated as blocks. All three are counted in token positions.

*State* is the fixed-size data of recurrent layers and sliding windows. A *checkpoint* is a copy of
it for the prefix cache, stored as bytes under block ids.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import mlx.core as mx

from pxd.executors.kv_cache.block_tables import move_keys
from pxd.executors.mlx.cache import state
from pxd.executors.mlx.cache.block_mirror import BlockRun
from pxd.executors.mlx.cache.prefix_cache import PrefixCache
from pxd.executors.mlx.cache.request_caches import (
    DecodeBatch,
    RequestCaches,
    drop,
    group_by_length,
    grow_by_blocks,
    merge_into_batch,
    unbatch,
)
from pxd.executors.mlx.measure import free_memory
from pxd.executors.mlx.stage import Caches, MlxStage, dummy_inputs
from pxd.executors.protocol import StepRejected
from pxd.executors.runner import BlockFormat, CacheSpec, CannotOffload
from pxd.executors.worker.step_checks import check_capacity
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.wire import Buffer, Step

MIN_PASS_COST = 1024
"""The min cost of one more forward pass, in positions of padding."""


class MlxKVCache:
    """Implements `pxd.executors.runner.StatefulKVCache`."""

    def __init__(self, stage: MlxStage, dtype: mx.Dtype, spec: CacheSpec, *, limited: bool) -> None:
        """Create an empty cache. If `limited`, it rejects steps beyond the capacity of `spec`."""
        self._stage = stage
        self._dtype = dtype
        self.spec = spec
        self._enforces_capacity = limited
        # The KV bytes per token; 0 if unknown or if there is only state. Padding is then ignored.
        self._token_bytes = spec.sizes.token_bytes if spec.sizes else 0
        self._requests: dict[int, RequestCaches] = {}
        # None if the model's caches cannot be shared between requests.
        self._prefixes = PrefixCache(self._requests) if spec.capabilities.prefix_cache else None
        self._checkpoint_blocks: dict[int, Buffer] = {}  # by block id
        self._layouts: dict[int, state.CacheLayout | None] = {}  # by the number of layers that run

    def caches_of(self, request: int) -> Caches:
        """Take a request out of any batch, and return its caches, with a batch size of 1."""
        return unbatch(self._requests[request])

    def group(self, lengths: Mapping[int, int], weight_bytes: int) -> list[list[int]]:
        """Divide decoding requests into batches, and make room for their padding.

        Args:
            lengths: The number of cached tokens, by request id.
            weight_bytes: What each batch reads beside its KV: the cost of one more batch.
        """
        if not self._token_bytes:
            return [list(lengths)]
        entries = {self._requests[request]: length for request, length in lengths.items()}
        # Only batches whose members all decode now are formed anew. The others keep their padding.
        regrouped = [batch for batch in self._batches() if entries.keys() >= set(batch.members)]
        other_padding = sum(batch.padding for batch in self._batches() if batch not in regrouped)
        spare = self._spare_positions() - other_padding
        pass_cost = weight_bytes // self._token_bytes
        groups, padding = group_by_length(entries, max(pass_cost, MIN_PASS_COST), spare)
        for batch in regrouped:
            # A batch survives only if its members stay together.
            if not any(set(group).issuperset(batch.members) for group in groups):
                batch.dissolve()
        if self._prefixes is not None:
            self._prefixes.fill(hits={}, max_garbage=spare - padding)
        return [[entry.request for entry in group] for group in groups]

    def merge_into_batch(
        self, requests: Sequence[int], *, in_order: bool = False
    ) -> tuple[list[int], Caches]:
        """Merge the caches of requests. Returns the request in each row, and the batch caches.

        The rows follow the order of `requests` only if `in_order` is set, which may cost a copy.
        """
        members = [self._requests[request] for request in requests]
        batch = merge_into_batch(members)
        if in_order and batch.members != members:
            batch.reorder(members)
        return [member.request for member in batch.members], batch.caches

    def check(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        """Raise `StepRejected` if a prefix hit is missing, or the step exceeds the capacity."""
        if self._prefixes is not None:
            self._prefixes.check(step)
        elif any(new_request.cached for new_request in step.new_requests):
            raise StepRejected("bad-step", "this model's caches cannot be shared")
        if step.rows and self._enforces_capacity:
            check_capacity(step, seq_lens, self.spec.capabilities.kv_tokens)

    def open(self, step: Step) -> None:
        """Open the step's new requests with their cached prefixes, and assign its new blocks."""
        hits = self._prefixes.assign(step) if self._prefixes is not None else {}
        for new in step.new_requests:
            caches = self._stage.make_caches()
            self._requests[new.request] = RequestCaches(new.request, new.cached, caches)
        self._drop_checkpoint_blocks(step.evicted)
        for allocation in step.new_blocks:
            self._drop_checkpoint_blocks(allocation.blocks)
            if (entry := self._requests.get(allocation.request)) is not None:
                entry.num_blocks += len(allocation.blocks)
        # These count as used from now on. `write_blocks` fills them later.
        self._checkpoint_blocks.update(dict.fromkeys(step.state_blocks, b""))
        self._make_room(hits)

    def _make_room(self, hits: Mapping[int, Sequence[BlockRun]]) -> None:
        """Shrink padding and garbage to the spare capacity, and copy the prefix `hits`."""
        spare = self._spare_positions()
        padding = 0
        for batch in sorted(self._batches(), key=lambda batch: batch.padding):
            if padding + batch.padding > spare:
                batch.dissolve()
            else:
                padding += batch.padding
        if self._prefixes is not None:
            self._prefixes.fill(hits, spare - padding)

    def _spare_positions(self) -> float:
        """Return the positions of the capacity that are not allocated as blocks."""
        if not self._enforces_capacity or not self._token_bytes:
            return math.inf
        used_blocks = sum(entry.num_blocks for entry in self._requests.values()) + len(
            self._checkpoint_blocks
        )
        if self._prefixes is not None:
            used_blocks += self._prefixes.live_blocks
        return self.spec.capabilities.kv_tokens - used_blocks * BLOCK_TOKENS

    def _batches(self) -> list[DecodeBatch]:
        return [*dict.fromkeys(entry.batch for entry in self._requests.values() if entry.batch)]

    def move(self, moves: Mapping[int, int]) -> None:
        """Renumber blocks {old id: new id}. No KV is copied."""
        move_keys(self._checkpoint_blocks, moves)
        if self._prefixes is not None:
            self._prefixes.move(moves)

    def block_table(self, _request: int) -> Sequence[int]:
        return ()  # KV is not addressed by block.

    def truncate(self, request: int, length: int) -> None:
        entry = self._requests[request]
        if length < entry.seq_len:
            for cache in state.kv_of(unbatch(entry)):
                cache.trim(entry.seq_len - length)
            entry.seq_len = length

    def commit(self, request: int, _start: int, end: int) -> None:
        self._requests[request].seq_len = end

    def free(self, requests: Collection[int]) -> None:
        """End requests, and keep their KV as prefixes."""
        ended = [self._requests.pop(request) for request in requests if request in self._requests]
        if self._prefixes is not None:
            for entry in ended:
                self._prefixes.release(entry)
        drop(ended)

    def discard(self, requests: Collection[int]) -> Collection[int]:
        """Drop these requests and all that share batch caches with them. Return the latter."""
        entries = [self._requests[request] for request in requests if request in self._requests]
        members = (member for entry in entries if entry.batch for member in entry.batch.members)
        others = dict.fromkeys(
            member.request for member in members if member.request not in requests
        )
        for request in (*requests, *others):
            if (entry := self._requests.pop(request, None)) is not None:
                entry.batch = entry.caches = None
            if self._prefixes is not None:
                self._prefixes.discard(request)
        mx.clear_cache()
        return others.keys()

    def clear(self) -> None:
        drop(self._requests.values())
        self._requests.clear()
        self._checkpoint_blocks.clear()
        if self._prefixes is not None:
            self._prefixes.clear()

    def usage(self) -> tuple[int, int]:
        """Return the numbers of blocks of running requests, and of ended ones."""
        running_blocks = sum(blocks_for(entry.seq_len) for entry in self._requests.values())
        return running_blocks, self._prefixes.blocks_kept if self._prefixes is not None else 0

    def resize(self, num_blocks: int, max_requests: int) -> None:
        self.spec = self.spec.resized(num_blocks, max_requests)
        self._drop_checkpoint_blocks(
            [block for block in self._checkpoint_blocks if block >= num_blocks]
        )
        if self._prefixes is not None:
            self._prefixes.forget_from(num_blocks)
        self._make_room(hits={})
        mx.clear_cache()

    def free_memory(self) -> int:
        return free_memory()

    @contextmanager
    def scratch(self) -> Iterator[int]:
        """Act as an empty cache within the context. Yields a block id to use; any would do."""
        saved = self._requests, self._prefixes, self._enforces_capacity, self._checkpoint_blocks
        self._requests = {}
        self._prefixes = None
        self._enforces_capacity = False
        self._checkpoint_blocks = {}
        try:
            yield 0
        finally:
            self._requests, self._prefixes, self._enforces_capacity, self._checkpoint_blocks = saved

    def block_format(self) -> BlockFormat:
        """Describe an offloaded block: the keys and values of one cache after the other.

        A block is padded while the stage skips layers.
        """
        self._require_prefixes()
        return BlockFormat(self.spec.block_bytes, f"mlx {self._layout()}")

    def owners(self, blocks: Sequence[int]) -> list[tuple[int | None, int]]:
        return self._require_prefixes().owners(blocks)

    def read(self, blocks: Sequence[int]) -> list[Buffer | None]:
        """Serialize blocks for offloading; None for a block whose KV is gone."""
        parts = self._block_parts()
        size = self.spec.block_bytes
        return [
            None if arrays is None else state.to_bytes(arrays, parts).ljust(size, b"\0")
            for arrays in self._require_prefixes().arrays_of(blocks)
        ]

    def write(self, request: int, index: int, data: Sequence[Buffer]) -> None:
        """Append blocks from `read` to a request that has `index` full blocks."""
        blocks = [state.from_bytes(block, self._block_parts()) for block in data]
        # Join the blocks along the position axis. Keys and values alternate in the result.
        arrays = [mx.concatenate(list(parts), axis=2) for parts in zip(*blocks, strict=True)]
        caches = state.kv_of(self.caches_of(request))
        grow_by_blocks(caches, len(data) * BLOCK_TOKENS)
        for cache, keys, values in zip(caches, arrays[::2], arrays[1::2], strict=True):
            cache.update_and_fetch(keys, values)
        mx.eval([cache.state for cache in caches])
        self.commit(request, index * BLOCK_TOKENS, (index + len(data)) * BLOCK_TOKENS)

    def read_state(self, request: int) -> Buffer:
        return state.read_state(self.caches_of(request), self._layout())

    def write_state(self, request: int, data: Buffer) -> None:
        entry = self._requests[request]
        state.write_state(unbatch(entry), self._layout(), data, entry.seq_len)

    def snapshot(self, request: int) -> object:
        return state.snapshot(self.caches_of(request))

    def restore(self, request: int, snapshot: Any) -> None:
        state.restore(self.caches_of(request), snapshot)

    def read_blocks(self, blocks: Sequence[int]) -> list[Buffer]:
        return [self._checkpoint_blocks[block] for block in blocks]

    def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        self._checkpoint_blocks.update(zip(blocks, data, strict=True))

    def _drop_checkpoint_blocks(self, blocks: Iterable[int]) -> None:
        for block in blocks:
            self._checkpoint_blocks.pop(block, None)

    def _require_prefixes(self) -> PrefixCache:
        if self._prefixes is None:
            raise CannotOffload("this model's caches cannot be divided into blocks")
        return self._prefixes

    def _layout(self) -> state.CacheLayout:
        """Return the layout for the layers that run now."""
        layers = len(self._stage.own_layers)
        if layers not in self._layouts:
            self._layouts[layers] = state.layout_of(self._stage, self._dtype)
        if (layout := self._layouts[layers]) is None:
            raise CannotOffload("this model's caches cannot be divided into blocks")
        return layout

    def _block_parts(self) -> list[state.ArraySpec]:
        """Return the shapes and dtypes of one block: the keys, then the values, of each cache."""
        return [
            # (1, kv_heads, BLOCK_TOKENS, head_dim)
            state.ArraySpec((*part.shape[:2], BLOCK_TOKENS, part.shape[3]), part.dtype)
            for part in self._layout().kv
        ]


def example_caches(stage: MlxStage, dtype: mx.Dtype) -> Caches:
    """Return caches of two tokens, to read shapes and dtypes from; nothing is evaluated."""
    caches = stage.make_caches()
    stage.forward(dummy_inputs(stage, 2, dtype), caches)
    return caches
