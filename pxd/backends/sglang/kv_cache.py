"""The KV cache on SGLang: its own memory pools, addressed by pxd's block numbers.

The scheduler on the pipeline's first stage allocates the blocks. SGLang calls a block a *page*.
Recurrent layers, and Gemma 4's sliding windows, have fixed-size *state* for each request instead,
in a second pool.

Each rank has `CachePools`. Only rank 0 has the cache, which knows what they hold. The bytes of a
block or a state are those of all ranks, in order.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, cast
from weakref import WeakSet

import torch

from pxd.backends.sglang.ranks import Ranks
from pxd.executors.protocol import ModelRefused
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import Buffer
from pxd.worker.kv_cache.paged import PagedKVCache
from pxd.worker.runner import BlockFormat


@dataclass(eq=False)
class _Snapshot:
    """Stands for the ranks' copies of a state. They are needed as long as this object lives."""

    slot: int


class CachePools:
    """Reads and writes SGLang's pools on one GPU.

    Block b is page b + 1, because the first page is for padding. SGLang's allocators and its radix
    cache are not used. The pool cannot be resized: CUDA graphs hold its addresses.
    """

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._snapshots: dict[int, list[torch.Tensor]] = {}  # by state slot

    def attach(self, buffers: Sequence[torch.Tensor], states: Sequence[torch.Tensor]) -> None:
        """Wrap contiguous KV `buffers` ``(slots, ...)`` and `states` ``(layers, slots, ...)``."""
        self.states = [state.view(torch.uint8).flatten(2) for state in states]
        # One uint8 view ``(pages, bytes)`` of each buffer.
        self.pages = [
            buffer.view(torch.uint8).view(len(buffer) // BLOCK_TOKENS, -1) for buffer in buffers
        ]
        self._device = buffers[0].device

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        sources, targets = (torch.tensor(pairs, device=self._device) + 1).unbind(1)
        for pages in self.pages:
            pages[targets] = pages[sources]

    def zero_pages(self, page_ids: torch.Tensor) -> None:
        """Fill the pages int64 ``(n,)`` with zeros. Some kernels read whole pages and multiply the
        unwritten positions by 0, so NaN that an earlier request left would reach the output."""
        for pages in self.pages:
            pages.index_fill_(0, page_ids, 0)

    def read_block(self, block: int) -> Buffer:
        return _copy_to_host([pages[block + 1] for pages in self.pages])

    def write_block(self, block: int, data: Buffer) -> None:
        _copy_from_host([pages[block + 1] for pages in self.pages], data, self._rank)

    def clear_state(self, slot: int) -> None:
        for state in self.states:
            state[:, slot].zero_()

    def read_state(self, slot: int, blocks: Sequence[int]) -> Buffer:
        return _copy_to_host(self._view_state(slot, blocks))

    def write_state(self, slot: int, blocks: Sequence[int], data: Buffer) -> None:
        _copy_from_host(self._view_state(slot, blocks), data, self._rank)

    def _view_state(self, slot: int, blocks: Sequence[int]) -> list[torch.Tensor]:
        kv = [pages[block + 1] for block in blocks for pages in self.pages]
        return [*(state[:, slot] for state in self.states), *kv]

    def snapshot(self, slot: int, kept_slots: set[int]) -> None:
        """Copy a slot's state, after dropping all copies but those of `kept_slots`."""
        for unused in self._snapshots.keys() - kept_slots:
            del self._snapshots[unused]
        self._snapshots[slot] = [state[:, slot].clone() for state in self.states]

    def restore(self, slot: int) -> None:
        for state, saved in zip(self.states, self._snapshots.pop(slot), strict=True):
            state[:, slot].copy_(saved)


class SglangKVCache(PagedKVCache):
    """Maps pxd's blocks onto the pools of all ranks. `pools` are those of rank 0."""

    def __init__(self, pools: CachePools, ranks: Ranks, num_blocks: int) -> None:
        super().__init__(num_blocks)
        self._pools = pools
        self._ranks = ranks
        self.spec = self.spec._replace(block_bytes=self.block_format().nbytes)

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        self._ranks.call(self._pools.copy_blocks, pairs)

    def block_format(self) -> BlockFormat:
        widths = [pages.shape[1] for pages in self._pools.pages] * self._ranks.count
        return BlockFormat(sum(widths), f"sglang {widths}")

    def read_blocks(self, blocks: Sequence[int]) -> list[Buffer]:
        return [_concatenate(self._ranks.call(self._pools.read_block, block)) for block in blocks]

    def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        for block, body in zip(blocks, data, strict=True):
            self._ranks.call(self._pools.write_block, block, body)


class StatefulSglangKVCache(SglangKVCache):
    """Implements `pxd.worker.runner.StatefulKVCache`. Each request has a slot of SGLang's
    `MambaPool`, or a ring (`window_rings.py`). The first slot is for padding, and one more is for
    health checks."""

    def __init__(self, pools: CachePools, ranks: Ranks, num_blocks: int, max_requests: int) -> None:
        super().__init__(pools, ranks, num_blocks)
        self._slots: dict[int, int] = {}  # request id -> state slot
        self._snapshots: WeakSet[_Snapshot] = WeakSet()
        self._free_slots = list(range(1, pools.states[0].shape[1]))
        self.spec = self.spec.resized(num_blocks, max_requests)._replace(
            state_bytes=ranks.count * sum(state[:, 0].numel() for state in pools.states)
        )

    def get_state_slot(self, request_id: int) -> int:
        """Return the request's state slot. The first call allocates it and fills it with 0."""
        if request_id not in self._slots:
            self._slots[request_id] = self._free_slots.pop()
            self._ranks.call(self._pools.clear_state, self._slots[request_id])
        return self._slots[request_id]

    def free(self, request_ids: Collection[int]) -> None:
        super().free(request_ids)
        self._free_slots += [
            self._slots.pop(request_id) for request_id in request_ids if request_id in self._slots
        ]

    def discard(self, request_ids: Collection[int]) -> Collection[int]:
        lost = super().discard(request_ids)
        self.free(request_ids)
        return lost

    def clear(self) -> None:
        super().clear()
        self.free(list(self._slots))

    @contextmanager
    def scratch(self) -> Iterator[int]:
        """Hide all requests within the context, and yield the one block that may be used."""
        slots = self._slots
        self._slots = {}
        try:
            with super().scratch() as block:
                yield block
        finally:
            self._free_slots += self._slots.values()
            self._slots = slots

    def block_format(self) -> BlockFormat:
        kv_format = super().block_format()
        shapes = [tuple(state[:, 0].shape) for state in self._pools.states]
        return kv_format._replace(layout=f"{kv_format.layout} {shapes}")

    def read_state(self, request_id: int) -> Buffer:
        slot = self.get_state_slot(request_id)
        blocks = self._tables.partial_blocks(request_id)
        return _concatenate(self._ranks.call(self._pools.read_state, slot, blocks))

    def write_state(self, request_id: int, data: Buffer) -> None:
        blocks = self._tables.partial_blocks(request_id)
        self._ranks.call(self._pools.write_state, self.get_state_slot(request_id), blocks, data)

    def snapshot(self, request_id: int) -> object:
        snapshot = _Snapshot(self.get_state_slot(request_id))
        kept_slots = {other.slot for other in self._snapshots} - {snapshot.slot}
        self._ranks.call(self._pools.snapshot, snapshot.slot, kept_slots)
        self._snapshots.add(snapshot)
        return snapshot

    def restore(self, _request: int, snapshot: object) -> None:
        self._ranks.call(self._pools.restore, cast(_Snapshot, snapshot).slot)


def _concatenate(parts: Sequence[Buffer]) -> Buffer:
    return parts[0] if len(parts) == 1 else bytearray().join(parts)


def _copy_to_host(parts: Sequence[torch.Tensor]) -> Buffer:
    """Concatenate uint8 tensors of any shapes into one buffer on the host."""
    return torch.cat([part.flatten() for part in parts]).cpu().numpy().data


def _copy_from_host(parts: Sequence[torch.Tensor], data: Buffer, rank: int) -> None:
    """Fill `parts` from a rank's share of `data`, which must be writable, and may be longer."""
    sizes = [part.numel() for part in parts]
    share = slice(rank * sum(sizes), (rank + 1) * sum(sizes))
    values = torch.frombuffer(data, dtype=torch.uint8)[share].to(parts[0].device)
    for part, source in zip(parts, values.split(sizes), strict=True):
        part.copy_(source.view(part.shape))


def get_kv_buffers(pool: Any) -> list[torch.Tensor]:
    """Return the KV buffers ``(slots, ...)`` of all layers without state. Raises `ModelRefused`
    for a pool that holds anything besides keys and values by slot."""
    from sglang.srt.mem_cache import memory_pool
    from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool

    if type(pool) in (memory_pool.HybridLinearKVPool, SWAKVPool):
        return get_kv_buffers(pool.full_kv_pool)
    # "nhd" is the axis order (slots, heads, head_dim).
    if type(pool) is memory_pool.MHATokenToKVPool and pool.kv_cache_layout == "nhd":
        return [*pool.k_buffer, *pool.v_buffer]
    if type(pool) is memory_pool.MLATokenToKVPool:
        return list(pool.kv_buffer)
    raise ModelRefused(f"SGLang keeps its KV in a {type(pool).__name__}, which pxd does not know")


def get_state_buffers(requests: Any) -> list[torch.Tensor]:
    """Return the recurrent state ``(layers, slots, ...)`` in SGLang's request pool."""
    state = requests.mamba_pool.mamba_cache
    return [*state.conv, state.temporal]
