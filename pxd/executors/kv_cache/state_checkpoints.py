"""Saves and restores state that cannot be truncated: recurrent layers', and sliding windows'.

The head decides where to save a checkpoint, and takes blocks for it from its one pool. The state is
stored in them as bytes, so that it is evicted and offloaded like KV. A stage with less state than
others leaves the last of these blocks empty; one without any only keeps track of them.

The head is the pipeline's scheduler. A checkpoint's *position* is the number of tokens that its
state has seen. A request with a cached prefix must restore the checkpoint at the prefix's end
before it runs. `Replay` serves a shorter need: undoing rejected draft tokens.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from pxd.executors.kv_cache.block_tables import move_keys
from pxd.executors.protocol import StepRejected
from pxd.executors.runner import CacheSpec, KVCache, StatefulKVCache
from pxd.executors.worker.request_state import RequestState
from pxd.wire import Buffer, Row, Step, Tensor


class StateCheckpoints:
    """Stores checkpoints in KV blocks. `requests` is the engine's live table of requests."""

    def __init__(self, cache: KVCache, requests: Mapping[int, RequestState]) -> None:
        self._requests = requests
        self._cache = cast(StatefulKVCache, cache)  # Without state, only its `spec` is used.
        # By block: the position of its checkpoint, and the block's index within that checkpoint.
        self._place_of: dict[int, tuple[int, int]] = {}

    @property
    def _spec(self) -> CacheSpec:
        return self._cache.spec

    def clear(self) -> None:
        self._place_of.clear()

    def move(self, moves: Mapping[int, int]) -> None:
        move_keys(self._place_of, moves)

    def forget_from(self, first: int) -> None:
        """Forget the blocks from `first` on."""
        self._forget([block for block in self._place_of if block >= first])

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
        new_requests = {new.request: RequestState.of(new) for new in step.new_requests}
        requests = {**self._requests, **new_requests}
        lacking_state = {number for number, request in requests.items() if request.lacks_state}
        for restore in step.restores:
            self._check_blocks(restore.request, restore.blocks)
            expected_places = [(restore.position, index) for index in range(len(restore.blocks))]
            if (
                restore.request not in lacking_state
                or requests[restore.request].seq_len != restore.position
                or [self._place_of.get(block) for block in restore.blocks] != expected_places
            ):
                raise rejected(restore.request, f"cannot restore position {restore.position}")
            lacking_state.remove(restore.request)
        for row in step.rows:
            if row.request in lacking_state:
                raise rejected(row.request, "has a cached prefix, but no checkpoint for it")

    def _check_saves(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        """Check that each request saves at most once, at the position where its rows end."""
        running = {row.request for row in step.rows}
        for save in step.saves:
            self._check_blocks(save.request, save.blocks)
            if save.request not in running or seq_lens[save.request] != save.position:
                raise rejected(save.request, f"does not end at position {save.position}")
            running.remove(save.request)

    def _check_blocks(self, request: int, blocks: Sequence[int]) -> None:
        spec = self._spec
        if len(set(blocks)) != len(blocks) or len(blocks) < spec.state_blocks:
            raise rejected(request, f"needs {spec.state_blocks} blocks for its state")
        if max(blocks) >= spec.num_blocks:
            raise rejected(request, f"has no block {max(blocks)} for its state")

    def open(self, step: Step) -> None:
        """Restore the step's checkpoints, and forget those whose blocks it reuses. Call it after
        `KVCache.open`."""
        for allocation in step.new_blocks:
            self._forget(allocation.blocks)
        self._forget(step.state_blocks)
        if not self._spec.state_bytes:
            return
        for restore in step.restores:
            if any(block not in self._place_of for block in restore.blocks):
                raise ValueError("the step overwrites a checkpoint that it restores")
            data = bytearray()
            for block in restore.blocks[: self._spec.state_blocks]:
                data += self._cache.read_blocks([block])[0]
            self._cache.write_state(restore.request, data)
            self._requests[restore.request].has_state = True

    def save(self, step: Step) -> None:
        """Save the step's checkpoints, after its rows have run."""
        for save in step.saves:
            self.write(save.position, save.blocks, self._blocks_of(save.request))

    def _blocks_of(self, request: int) -> Iterator[Buffer]:
        """Yield a request's state as padded blocks, one at a time: a state may take a GiB."""
        state = memoryview(self._cache.read_state(request))
        size = self._spec.block_bytes
        for index in range(self._spec.state_blocks):
            yield bytearray(state[index * size : (index + 1) * size]).ljust(size, b"\0")

    def write(self, position: int, blocks: Sequence[int], data: Iterable[Buffer]) -> None:
        """Make `blocks` a checkpoint at `position`. `data` has at least the blocks in use here."""
        for block, part in zip(blocks[: self._spec.state_blocks], data, strict=False):
            self._cache.write_blocks([block], [part])
        self._place_of.update((block, (position, index)) for index, block in enumerate(blocks))

    def read(self, block: int) -> Buffer | None:
        """The bytes of a checkpoint's block, empty if it is unused here; None for other blocks."""
        if block not in self._place_of:
            return None
        _, index = self._place_of[block]
        return self._cache.read_blocks([block])[0] if index < self._spec.state_blocks else b""

    def is_intact(self, data: Sequence[Buffer]) -> bool:  # noqa: ARG002
        """Whether blocks that `read` returned belong together. Any thread may ask."""
        return True

    def _forget(self, blocks: Sequence[int]) -> None:
        for block in blocks:
            self._place_of.pop(block, None)


def rejected(request: int, reason: str) -> StepRejected:
    return StepRejected("bad-step", f"request {request} {reason}", (request,))


@dataclass(frozen=True)
class Replay:
    """A request's state before a step with draft tokens, and its inputs in that step.

    To roll back, the stage restores that state and runs the accepted tokens again, as llama.cpp
    does. That needs no round trip, and neither the head nor other stages know of it.
    """

    position: int
    snapshot: object  # None if the cache is at `position` already
    tensor: Tensor
    body: bytes

    @classmethod
    def of(cls, step: Step, body: Buffer, request: int, snapshot: object) -> "Replay":
        """Keep the inputs of the rows of `request`."""
        spans = []
        start = 0
        for row in step.rows:
            if row.request == request:
                spans.append((start, start + row.count))
            start += row.count
        position = next(row.position for row in step.rows if row.request == request)
        return cls(position, snapshot, *_tokens_of(step.tensor, body, spans))

    def last(self, count: int) -> "Replay":
        """Return a replay of only the last `count` tokens, without a snapshot."""
        end = self.tensor.shape[0]
        inputs = _tokens_of(self.tensor, self.body, [(end - count, end)])
        return Replay(self.position + end - count, None, *inputs)

    def up_to(self, request: int, length: int) -> tuple[Row, Tensor, bytes]:
        """The row and inputs that lead from the snapshot to `length` tokens."""
        count = length - self.position
        row = Row(request, self.position, count, 0)
        return row, *_tokens_of(self.tensor, self.body, [(0, count)])


def _tokens_of(
    tensor: Tensor, body: Buffer, spans: Sequence[tuple[int, int]]
) -> tuple[Tensor, bytes]:
    """Cut the tokens [start, end) of each span out of wire-encoded inputs ``(tokens, …)``."""
    data = memoryview(body).cast("B")
    token_bytes = len(data) // tensor.shape[0]
    parts = [data[start * token_bytes : end * token_bytes] for start, end in spans]
    count = sum(end - start for start, end in spans)
    return Tensor(tensor.dtype, (count, *tensor.shape[1:])), b"".join(parts)
