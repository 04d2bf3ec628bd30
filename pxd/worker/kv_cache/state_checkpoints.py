"""Saves and restores state that cannot be truncated: recurrent layers', and sliding windows'.

The head decides where to save a checkpoint, names it by blocks, and offloads it block by block.
Here it is one buffer in the host's memory, which is freed as soon as any of its blocks is reused.
Those blocks are only names: their ids begin at `FIRST_CHECKPOINT_BLOCK`, beyond the KV cache's. A
stage with less state than others leaves the last of them empty.

A checkpoint's *position* is the number of tokens that its state has seen. It also holds the KV
after the last full block, even on a stage without state. So a request opens with the full blocks of
a cached prefix, and must restore the checkpoint that follows them before it runs.

`tests/worker/kv_cache/test_state_checkpoints.py` runs this with the real scheduler, through
prefix hits, resizing and offloading.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from pxd.executors.protocol import StepRejected
from pxd.scheduler.blocks import BLOCK_TOKENS, FIRST_CHECKPOINT_BLOCK, round_down_to_blocks
from pxd.scheduler.cache_sizes import MAX_RUNNING
from pxd.wire import Buffer, Row, Step
from pxd.worker.kv_cache.block_tables import move_keys
from pxd.worker.request_state import RequestState
from pxd.worker.runner import CHECKPOINT_TAG_BYTES, CacheSpec, KVCache


@dataclass(eq=False)
class _Checkpoint:
    position: int
    blocks: tuple[int, ...]
    state: Buffer
    tag: bytes
    """A prefix of each offloaded block: the number of streams, the tokens after the last full
    block, and random bytes. Two saves of one state may order its bytes differently, so their blocks
    must never be mixed."""


class StateCheckpoints:
    """Holds a stage's checkpoints. `requests` is the engine's live table of requests."""

    def __init__(self, cache: KVCache, requests: Mapping[int, RequestState]) -> None:
        self._requests = requests
        self._cache = cache
        self._by_block: dict[int, _Checkpoint] = {}
        # llama.cpp restores a whole sequence only into a context with as many streams, one for each
        # request. Files outlive contexts, so every tag begins with that number.
        capabilities = cache.spec.capabilities
        self._num_streams = capabilities.max_requests if capabilities.whole_checkpoints else 1

    @property
    def _spec(self) -> CacheSpec:
        return self._cache.spec

    @property
    def nbytes(self) -> int:
        return sum(len(checkpoint.state) for checkpoint in set(self._by_block.values()))

    def clear(self) -> None:
        self._by_block.clear()

    def move(self, moves: Mapping[int, int]) -> None:
        """Renumber blocks {source: target}, all at once. The targets lose their old content."""
        self._forget(target for target in moves.values() if target not in moves)
        move_keys(self._by_block, moves)
        for checkpoint in set(self._by_block.values()):
            checkpoint.blocks = tuple(moves.get(block, block) for block in checkpoint.blocks)

    def drop_excess(self) -> None:
        """Free the checkpoints that lie beyond the head's pool, once the cache has shrunk."""
        count = self._spec.capabilities.num_checkpoints
        self._forget(
            block
            for block, checkpoint in self._by_block.items()
            if block >= FIRST_CHECKPOINT_BLOCK + count * len(checkpoint.blocks)
        )

    def check(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        """Check that every row continues from the right state. Raises `StepRejected`.

        `seq_lens` are the requests' lengths after the step.
        """
        max_requests = self._spec.capabilities.max_requests
        if 0 < max_requests < len(seq_lens):  # 0 means no limit
            raise StepRejected(
                "bad-step",
                f"this stage has room for the state of {max_requests} requests",
                tuple(new.request_id for new in step.new_requests),
            )
        if not (self._spec.state_bytes or step.restores or step.state_blocks):
            return
        for new in step.new_requests:
            if new.state_blocks:
                self._check_blocks(new.request_id, new.state_blocks)
        self._check_restores(step)
        self._check_saves(step, seq_lens)

    def _check_restores(self, step: Step) -> None:
        """Check that each request restores a complete checkpoint at its length before it runs."""
        new_requests = {
            new.request_id: RequestState.from_new_request(new) for new in step.new_requests
        }
        requests = {**self._requests, **new_requests}
        lacking_state = {
            request_id for request_id, request in requests.items() if request.lacks_state
        }
        for restore in step.restores:
            found = self._by_block.get(restore.blocks[0])
            if (
                restore.request_id not in lacking_state
                or requests[restore.request_id].seq_len != round_down_to_blocks(restore.position)
                or found is None
                or (found.position, found.blocks) != (restore.position, restore.blocks)
            ):
                raise bad_step_error(
                    restore.request_id, f"cannot restore position {restore.position}"
                )
            lacking_state.remove(restore.request_id)
        for row in step.rows + step.final_rows:
            if row.request_id in lacking_state:
                raise bad_step_error(
                    row.request_id, "has a cached prefix, but no checkpoint for it"
                )

    def _check_saves(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        """Check that each request saves at most once, at the position where its rows end."""
        running = {row.request_id for row in step.rows + step.final_rows}
        for save in step.saves:
            self._check_blocks(save.request_id, save.blocks)
            if save.request_id not in running or seq_lens[save.request_id] != save.position:
                raise bad_step_error(save.request_id, f"does not end at position {save.position}")
            running.remove(save.request_id)

    def _check_blocks(self, request_id: int, blocks: Sequence[int]) -> None:
        spec = self._spec
        if len(set(blocks)) != len(blocks) or len(blocks) < spec.checkpoint_blocks:
            raise bad_step_error(request_id, f"needs {spec.checkpoint_blocks} blocks for its state")
        if min(blocks) < FIRST_CHECKPOINT_BLOCK:
            raise bad_step_error(request_id, "needs blocks outside the KV cache for its state")

    def open(self, step: Step) -> None:
        """Restore the step's checkpoints, and then forget those whose blocks it reuses. Call it
        after `KVCache.open`."""
        for restore in step.restores:
            request = self._requests[restore.request_id]
            self._cache.commit(restore.request_id, request.seq_len, restore.position)
            self._cache.write_state(restore.request_id, self._by_block[restore.blocks[0]].state)
            request.seq_len = restore.position
            request.has_state = True
        self._forget(step.state_blocks)

    def save(self, step: Step, rows: Sequence[Row]) -> None:
        """Save the step's checkpoints that follow `rows`, after those have run."""
        for save in step.saves:
            if all(row.request_id != save.request_id for row in rows):
                continue
            state = self._cache.read_state(save.request_id)
            capacity = min(len(save.blocks), self._num_blocks(save.position)) * self._payload_bytes
            if len(state) > capacity:
                raise RuntimeError(f"a checkpoint takes {len(state)} bytes, not {capacity}")
            tag = bytes([self._num_streams, save.position % BLOCK_TOKENS])
            tag += os.urandom(CHECKPOINT_TAG_BYTES - len(tag))
            self._add(_Checkpoint(save.position, save.blocks, state, tag))

    def read(self, block: int) -> Buffer | None:
        """Return a checkpoint's block as tag, payload and padding; None for other blocks."""
        if (checkpoint := self._by_block.get(block)) is None:
            return None
        start = checkpoint.blocks.index(block) * self._payload_bytes
        payload = memoryview(checkpoint.state)[start : start + self._payload_bytes]
        return (checkpoint.tag + payload).ljust(self._spec.block_bytes, b"\0")

    def is_intact(self, data: Sequence[Buffer]) -> bool:
        """Whether blocks from `read` are of one save that this cache can restore. Thread-safe."""
        tags = {bytes(block[:CHECKPOINT_TAG_BYTES]) for block in data}
        return len(tags) == 1 and tags.pop()[0] == self._num_streams

    def write(self, start: int, blocks: tuple[int, ...], data: Sequence[Buffer]) -> None:
        """Make `blocks` the checkpoint that `read` returned. Its full blocks end at `start`."""
        in_use = [memoryview(block) for block in data[: self._num_blocks(start)]]
        state = bytearray().join(block[CHECKPOINT_TAG_BYTES:] for block in in_use)
        tag = bytes(in_use[0][:CHECKPOINT_TAG_BYTES])
        self._add(_Checkpoint(start + tag[1], blocks, state, tag))

    @property
    def _payload_bytes(self) -> int:
        return self._spec.block_bytes - CHECKPOINT_TAG_BYTES

    def _num_blocks(self, position: int) -> int:
        """Return how many blocks the checkpoint after `position` tokens fills on this stage."""
        if self._spec.capabilities.whole_checkpoints:
            # Such a checkpoint also contains all KV before it.
            return self._spec.checkpoint_blocks + position // BLOCK_TOKENS
        return self._spec.checkpoint_blocks

    def _add(self, checkpoint: _Checkpoint) -> None:
        """Keep a checkpoint, in place of any that had its blocks."""
        self._forget(checkpoint.blocks)
        capabilities = self._spec.capabilities
        # A stage without state sets the head no limit.
        count = capabilities.num_checkpoints if self._spec.state_bytes else MAX_RUNNING
        max_blocks = count * self._num_blocks(capabilities.kv_tokens)
        if self.nbytes > max_blocks * self._payload_bytes:
            raise MemoryError("the head keeps more checkpoints than this stage has offered")
        self._by_block.update(dict.fromkeys(checkpoint.blocks, checkpoint))

    def _forget(self, blocks: Iterable[int]) -> None:
        """Drop every checkpoint that has one of `blocks`, with all its other blocks."""
        for checkpoint in {self._by_block[block] for block in blocks if block in self._by_block}:
            for block in checkpoint.blocks:
                del self._by_block[block]


def bad_step_error(request_id: int, reason: str) -> StepRejected:
    return StepRejected("bad-step", f"request {request_id} {reason}", (request_id,))
