"""Keeps state checkpoints in the host's memory; see `Capabilities.host_checkpoints`.

The head still names a checkpoint by blocks, and offloads it block by block. Here it is one buffer,
which is freed as soon as any of its blocks is reused. Those blocks are only names: their ids lie
beyond the KV cache's, and have no memory in it.

A checkpoint is a saved copy of a request's recurrent state, and the head is the pipeline's
scheduler. For offloading, `read` cuts the buffer into blocks of the form tag + payload + zero
padding, and `write` joins such blocks again.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from pxd.executors.kv_cache.state_checkpoints import (
    CheckpointPart,
    StateCheckpoints,
    bad_step_error,
)
from pxd.executors.runner import CHECKPOINT_TAG_BYTES, KVCache
from pxd.executors.worker.request_state import RequestState
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import Buffer, Step


@dataclass(frozen=True, eq=False)
class _Checkpoint:
    blocks: Sequence[int]
    state: Buffer
    tag: bytes
    """A random prefix of each offloaded block. Two saves of one state may order its bytes
    differently, so their blocks must never be mixed."""


class HostCheckpoints(StateCheckpoints):
    """Stores checkpoints as host buffers. Here a step may overwrite one that it restores."""

    def __init__(self, cache: KVCache, requests: Mapping[int, RequestState]) -> None:
        super().__init__(cache, requests)
        self._by_block: dict[int, _Checkpoint] = {}
        # llama.cpp restores a whole sequence only into a context with as many streams, one for each
        # request. Files outlive contexts, so every tag begins with that number.
        capabilities = cache.spec.capabilities
        self._num_streams = capabilities.max_requests if capabilities.whole_checkpoints else 1

    def clear(self) -> None:
        super().clear()
        self._by_block.clear()

    def _check_blocks(self, request: int, blocks: Sequence[int]) -> None:
        if len(set(blocks)) != len(blocks) or min(blocks) < self._spec.num_blocks:
            raise bad_step_error(request, "needs blocks outside the KV cache for its state")

    def open(self, step: Step) -> None:
        for restore in step.restores:
            # Any of its blocks leads to the whole checkpoint.
            self._cache.write_state(restore.request, self._by_block[restore.blocks[0]].state)
            self._requests[restore.request].has_state = True
        self._forget(step.state_blocks)

    def save(self, step: Step) -> None:
        for save in step.saves:
            state = self._cache.read_state(save.request)
            capacity = min(len(save.blocks), self._num_blocks(save.position)) * self._payload_bytes
            if len(state) > capacity:
                raise RuntimeError(f"a checkpoint takes {len(state)} bytes, not {capacity}")
            tag = bytes([self._num_streams]) + os.urandom(CHECKPOINT_TAG_BYTES - 1)
            self._add(save.position, _Checkpoint(save.blocks, state, tag))

    def read(self, block: int) -> Buffer | None:
        if (checkpoint := self._by_block.get(block)) is None:
            return None
        start = self._part_by_block[block].block_index * self._payload_bytes
        payload = memoryview(checkpoint.state)[start : start + self._payload_bytes]
        return (checkpoint.tag + payload).ljust(self._spec.block_bytes, b"\0")

    def is_intact(self, data: Sequence[Buffer]) -> bool:
        """Whether all blocks come from the same save, and this cache can restore it."""
        tags = {bytes(block[:CHECKPOINT_TAG_BYTES]) for block in data}
        return len(tags) == 1 and tags.pop()[0] == self._num_streams

    def write(self, position: int, blocks: Sequence[int], data: Iterable[Buffer]) -> None:
        in_use = [memoryview(block) for block in data][: self._num_blocks(position)]
        state = bytearray().join(block[CHECKPOINT_TAG_BYTES:] for block in in_use)
        self._add(position, _Checkpoint(blocks, state, bytes(in_use[0][:CHECKPOINT_TAG_BYTES])))

    @property
    def _payload_bytes(self) -> int:
        return self._spec.block_bytes - CHECKPOINT_TAG_BYTES

    def _num_blocks(self, position: int) -> int:
        """Return how many blocks the checkpoint after `position` tokens fills on this stage."""
        if self._spec.capabilities.whole_checkpoints:
            # Such a checkpoint also contains all KV before it.
            return self._spec.state_blocks + position // BLOCK_TOKENS
        return self._spec.state_blocks

    def _add(self, position: int, checkpoint: _Checkpoint) -> None:
        """Keep a checkpoint taken after `position` tokens, in place of any that had its blocks."""
        self._forget(checkpoint.blocks)
        capabilities = self._spec.capabilities
        max_blocks = capabilities.host_checkpoints * self._num_blocks(capabilities.kv_tokens)
        used_bytes = sum(len(other.state) for other in set(self._by_block.values()))
        if used_bytes > max_blocks * self._payload_bytes:
            raise MemoryError("the head keeps more checkpoints than this stage has offered")
        for index, block in enumerate(checkpoint.blocks):
            self._by_block[block] = checkpoint
            self._part_by_block[block] = CheckpointPart(position, index)

    def _forget(self, blocks: Sequence[int]) -> None:
        """Drop every checkpoint that has one of `blocks`, with all its other blocks."""
        for checkpoint in {self._by_block[block] for block in blocks if block in self._by_block}:
            super()._forget(checkpoint.blocks)
            for block in checkpoint.blocks:
                del self._by_block[block]
