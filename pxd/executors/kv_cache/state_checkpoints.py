"""Saves and restores state that cannot be truncated: recurrent layers', and sliding windows'.

The head decides where to save a checkpoint, and takes blocks for it from its one pool. The state is
stored in them as bytes, so that it is evicted and offloaded like KV. A stage with less state than
others leaves the last of these blocks empty; one without any only keeps track of them.

The head is the pipeline's scheduler. A checkpoint's *position* is the number of tokens that its
state has seen. A request with a cached prefix must restore the checkpoint at the prefix's end
before it runs.

`_part_by_block` must follow every reuse, move or loss of a block, or other bytes could be restored
as state. `HostCheckpoints` subclasses the store.
`tests/executors/kv_cache/test_state_checkpoints.py` runs it with the real scheduler, through prefix
hits, resizing and offloading.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, cast

from pxd.executors.kv_cache.block_tables import move_keys
from pxd.executors.protocol import StepRejected
from pxd.executors.runner import CacheSpec, KVCache, StatefulKVCache
from pxd.executors.worker.request_state import RequestState
from pxd.wire import Buffer, Step


class CheckpointPart(NamedTuple):
    """Says which part of which checkpoint a block holds."""

    position: int  # the checkpoint's, in tokens
    block_index: int  # within the checkpoint


class StateCheckpoints:
    """Stores checkpoints in KV blocks. `requests` is the engine's live table of requests."""

    def __init__(self, cache: KVCache, requests: Mapping[int, RequestState]) -> None:
        self._requests = requests
        self._cache = cast(StatefulKVCache, cache)  # Without state, only its `spec` is used.
        self._part_by_block: dict[int, CheckpointPart] = {}

    @property
    def _spec(self) -> CacheSpec:
        return self._cache.spec

    def clear(self) -> None:
        self._part_by_block.clear()

    def move(self, moves: Mapping[int, int]) -> None:
        move_keys(self._part_by_block, moves)

    def forget_from(self, first: int) -> None:
        """Forget the blocks from `first` on."""
        self._forget([block for block in self._part_by_block if block >= first])

    def check(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        """Check that every row continues from the right state. Raises `StepRejected`.

        `seq_lens` are the requests' lengths after the step.
        """
        max_requests = self._spec.capabilities.max_requests
        if 0 < max_requests < len(seq_lens):  # 0 means no limit
            raise StepRejected(
                "bad-step",
                f"this stage has room for the state of {max_requests} requests",
                tuple(new.request for new in step.new_requests),
            )
        if not self._spec.state_bytes:
            return
        for new in step.new_requests:
            if new.state_blocks:
                self._check_blocks(new.request, new.state_blocks)
        self._check_restores(step)
        self._check_saves(step, seq_lens)

    def _check_restores(self, step: Step) -> None:
        """Check that each request restores a complete checkpoint at its length before it runs."""
        new_requests = {
            new.request: RequestState.from_new_request(new) for new in step.new_requests
        }
        requests = {**self._requests, **new_requests}
        lacking_state = {number for number, request in requests.items() if request.lacks_state}
        for restore in step.restores:
            self._check_blocks(restore.request, restore.blocks)
            expected_parts = [
                CheckpointPart(restore.position, index) for index in range(len(restore.blocks))
            ]
            if (
                restore.request not in lacking_state
                or requests[restore.request].seq_len != restore.position
                or [self._part_by_block.get(block) for block in restore.blocks] != expected_parts
            ):
                raise bad_step_error(restore.request, f"cannot restore position {restore.position}")
            lacking_state.remove(restore.request)
        for row in step.rows:
            if row.request in lacking_state:
                raise bad_step_error(row.request, "has a cached prefix, but no checkpoint for it")

    def _check_saves(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        """Check that each request saves at most once, at the position where its rows end."""
        running = {row.request for row in step.rows}
        for save in step.saves:
            self._check_blocks(save.request, save.blocks)
            if save.request not in running or seq_lens[save.request] != save.position:
                raise bad_step_error(save.request, f"does not end at position {save.position}")
            running.remove(save.request)

    def _check_blocks(self, request: int, blocks: Sequence[int]) -> None:
        spec = self._spec
        if len(set(blocks)) != len(blocks) or len(blocks) < spec.state_blocks:
            raise bad_step_error(request, f"needs {spec.state_blocks} blocks for its state")
        if max(blocks) >= spec.num_blocks:
            raise bad_step_error(request, f"has no block {max(blocks)} for its state")

    def open(self, step: Step) -> None:
        """Restore the step's checkpoints, and forget those whose blocks it reuses. Call it after
        `KVCache.open`."""
        for allocation in step.new_blocks:
            self._forget(allocation.blocks)
        self._forget(step.state_blocks)
        if not self._spec.state_bytes:
            return
        for restore in step.restores:
            if any(block not in self._part_by_block for block in restore.blocks):
                raise ValueError("the step overwrites a checkpoint that it restores")
            data = bytearray()
            for block in restore.blocks[: self._spec.state_blocks]:
                data += self._cache.read_blocks([block])[0]
            self._cache.write_state(restore.request, data)
            self._requests[restore.request].has_state = True

    def save(self, step: Step) -> None:
        """Save the step's checkpoints, after its rows have run."""
        for save in step.saves:
            self.write(save.position, save.blocks, self._split_state_into_blocks(save.request))

    def _split_state_into_blocks(self, request: int) -> Iterator[Buffer]:
        """Yield a request's state as padded blocks, one at a time: a state may take a GiB."""
        state = memoryview(self._cache.read_state(request))
        size = self._spec.block_bytes
        for index in range(self._spec.state_blocks):
            yield bytearray(state[index * size : (index + 1) * size]).ljust(size, b"\0")

    def write(self, position: int, blocks: Sequence[int], data: Iterable[Buffer]) -> None:
        """Make `blocks` a checkpoint at `position`. `data` has at least the blocks in use here."""
        for block, part in zip(blocks[: self._spec.state_blocks], data, strict=False):
            self._cache.write_blocks([block], [part])
        for index, block in enumerate(blocks):
            self._part_by_block[block] = CheckpointPart(position, index)

    def read(self, block: int) -> Buffer | None:
        """The bytes of a checkpoint's block, empty if it is unused here; None for other blocks."""
        if block not in self._part_by_block:
            return None
        if self._part_by_block[block].block_index >= self._spec.state_blocks:
            return b""  # Only stages with a larger state fill this block.
        return self._cache.read_blocks([block])[0]

    def is_intact(self, data: Sequence[Buffer]) -> bool:  # noqa: ARG002
        """Whether blocks that `read` returned belong together. Any thread may ask.

        Only `HostCheckpoints` has to check, as two of its saves of one state may differ.
        """
        return True

    def _forget(self, blocks: Sequence[int]) -> None:
        for block in blocks:
            self._part_by_block.pop(block, None)


def bad_step_error(request: int, reason: str) -> StepRejected:
    return StepRejected("bad-step", f"request {request} {reason}", (request,))
