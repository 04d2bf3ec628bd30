"""Implements pxd's KV cache on a llama.cpp context.

The pipeline's scheduler counts in *blocks* of `BLOCK_TOKENS` tokens, and decides which to assign
and evict. llama.cpp counts in *sequences*, one per running request, and *cells*, one per token.
These classes translate. The context has a cell for every token that the scheduler may assign, so
nothing is allocated here.

*State* is what layers overwrite with each token: recurrent state and sliding windows. It cannot be
shared in blocks, and is saved and restored as a whole. `pxd.worker.runner.KVCache` documents the
methods.

Invariants:
- A sequence in `_free_ids` is empty, except while it is lent out.
- A block that the scheduler reassigns or evicts gives up its cells in that step. Otherwise
  llama.cpp could run out of cells while the scheduler still counts free blocks.

`tests/backends/llama_cpp/test_kv_cache.py` checks outputs after prefix hits, drafts and
offloading.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass

from msgspec.structs import replace

from pxd.backends.llama_cpp.context import LlamaContext
from pxd.backends.llama_cpp.library import free_memory
from pxd.backends.llama_cpp.shared_cells import PARKING_HOLDER, SharedCells
from pxd.bounds import MAX_CONTEXT
from pxd.scheduler.blocks import BLOCK_TOKENS, round_down_to_blocks
from pxd.wire import Buffer, Step
from pxd.worker.kv_cache.paged import PagedKVCache
from pxd.worker.runner import BlockFormat, CacheSpec

_ALL_POSITIONS = range(MAX_CONTEXT)


@dataclass
class _Sequence:
    id: int
    length: int = 0  # in tokens
    has_draft_states: bool = False  # llama.cpp can roll back the state of its latest batch


class LlamaKVCache(PagedKVCache):
    """Implements `pxd.worker.runner.StatefulKVCache`, except for prefix hits."""

    def __init__(self, context: LlamaContext, spec: CacheSpec) -> None:
        super().__init__(spec.num_blocks)
        self.context = context
        self.spec = spec
        self._running: dict[int, _Sequence] = {}  # by request
        self._free_ids = set(range(context.size.sequences))
        self._keeps_draft_states = False  # the latest result of `keep_draft_states`

    def sequence_of(self, request_id: int) -> int:
        return self._running[request_id].id

    def open(self, step: Step) -> None:
        self._tables.open(step.new_requests, step.new_blocks)
        for new in step.new_requests:
            sequence = self._running[new.request_id] = _Sequence(min(self._free_ids))
            self._free_ids.remove(sequence.id)

    def commit(self, request_id: int, start: int, end: int) -> None:
        super().commit(request_id, start, end)
        sequence = self._running[request_id]
        sequence.length = end
        sequence.has_draft_states = self._keeps_draft_states

    def keep_draft_states(self, count: int, *, is_one_call: bool) -> bool:
        """Return whether llama.cpp can roll back `count` draft tokens of the next batch.

        Implements `RunnerConfig.keep_draft_states`. The answer is also remembered: `commit` notes
        it for the batch's requests, and `truncate` then knows how to roll them back.
        """
        model = self.context.model
        # KV that has left a sliding window survives only until the next `llama_decode` call.
        keeps_windows = is_one_call or not model.window
        keeps_recurrent = count <= self.context.size.snapshots or not model.is_recurrent
        self._keeps_draft_states = keeps_windows and keeps_recurrent
        return self._keeps_draft_states

    def snapshot(self, request_id: int) -> Buffer:
        sequence = self.sequence_of(request_id)
        return self.context.save(
            sequence,
            state_only=True,
            on_device=self._has_copy(sequence),
            kv_bytes=self.spec.block_bytes,
        )

    def restore(self, request_id: int, snapshot: object) -> None:
        assert isinstance(snapshot, memoryview)
        sequence = self.sequence_of(request_id)
        self.context.load(sequence, snapshot, state_only=True, on_device=self._has_copy(sequence))

    def _has_copy(self, sequence: int) -> bool:
        """Whether the device has room for a copy of its state. Requests take the lowest free id."""
        return sequence < self.spec.built.layout.state_copies

    def free(self, request_ids: Collection[int]) -> None:
        super().free(request_ids)
        self._remove_sequences(request_ids)

    def discard(self, request_ids: Collection[int]) -> Collection[int]:
        for request_id in self._running.keys() & request_ids:
            self.context.erase_kv(self.sequence_of(request_id))
        self._remove_sequences(request_ids)
        return super().discard(request_ids)

    def clear(self) -> None:
        super().clear()
        self._remove_sequences(list(self._running))

    def _remove_sequences(self, request_ids: Collection[int]) -> None:
        for request_id in request_ids:
            if sequence := self._running.pop(request_id, None):
                self.context.remove(sequence.id)
                self._free_ids.add(sequence.id)

    @contextmanager
    def scratch(self) -> Iterator[int]:
        """Hide the running requests while a health check runs. Yield a block for its tokens."""
        if not self._free_ids:
            raise MemoryError("all of llama.cpp's sequences are in use")
        running = self._running
        self._running = {}
        try:
            with super().scratch() as block:
                yield block
        finally:
            self._remove_sequences(list(self._running))
            self._running = running

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        raise NotImplementedError("blocks never move in a cache of a fixed size")

    def free_memory(self) -> int:
        return free_memory()

    def block_format(self) -> BlockFormat:
        return BlockFormat(self.spec.block_bytes, self.context.saved_layout)


class WholeSequenceCache(LlamaKVCache):
    """For sequences that llama.cpp copies only whole; see `Capabilities.whole_checkpoints`."""

    def check(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        # A cached prefix needs no blocks here, only its checkpoint.
        new_requests = tuple(replace(new, num_cached_tokens=0) for new in step.new_requests)
        super().check(replace(step, new_requests=new_requests), seq_lens)

    def truncate(self, request_id: int, length: int) -> None:
        """Roll a request back to `length` tokens, or leave that to the `restore` that follows."""
        super().truncate(request_id, length)
        sequence = self._running[request_id]
        sequence.length = length
        if sequence.has_draft_states or length == 0:
            self.context.remove(sequence.id, length)

    def restore(self, request_id: int, snapshot: object) -> None:
        super().restore(request_id, snapshot)
        # llama.cpp removes KV only once the recurrent state is no longer ahead of it.
        sequence = self._running[request_id]
        self.context.remove(sequence.id, sequence.length)

    def read(self, blocks: Sequence[int]) -> list[Buffer | None]:
        return [None] * len(blocks)  # No single block can be offloaded.

    def read_state(self, request_id: int) -> Buffer:
        return self.context.save(self.sequence_of(request_id))

    def write_state(self, request_id: int, data: Buffer) -> None:
        self.context.load(self.sequence_of(request_id), data)


class SharedPrefixCache(LlamaKVCache):
    """For KV that divides into blocks: requests share prefixes.

    Health checks need a sequence, and so do blocks on their way to and from the disk. A spare one
    would take as much memory as a request. So if none is free, a running one is *parked*.
    """

    def __init__(self, context: LlamaContext, spec: CacheSpec) -> None:
        super().__init__(context, spec)
        self._cells = SharedCells(context)  # keeps blocks alive after their request has ended
        self._assignees: dict[int, int] = {}  # by block, the request that has got it last

    def open(self, step: Step) -> None:
        """Give new requests their cached prefixes (`hits`), and drop the blocks that are stale."""
        super().open(step)
        in_place: set[int] = set()  # hits that keep their block id in the request's table
        for new in step.new_requests:
            sequence = self.sequence_of(new.request_id)
            self._cells.share(new.hits, sequence)
            if new.num_cached_tokens % BLOCK_TOKENS:
                self.context.remove_kv(sequence, _ALL_POSITIONS[new.num_cached_tokens :])
            pairs = zip(new.hits, self.block_table(new.request_id), strict=False)
            in_place.update(hit for hit, block in pairs if hit == block)
        # A newly assigned block loses its old content, unless it is such a hit. This must follow
        # the sharing above, since a hit may be evicted in the same step.
        assigned = {block: new.request_id for new in step.new_blocks for block in new.blocks}
        self._assignees |= assigned
        self._tables.forget(step.evicted)
        self._cells.remove((*(assigned.keys() - in_place), *step.evicted))
        for new in step.new_requests:
            self.commit(new.request_id, 0, new.num_cached_tokens)

    def free(self, request_ids: Collection[int]) -> None:
        """Keep each request's partly filled block too, until the head evicts it."""
        for request_id in self._running.keys() & request_ids:
            index, count = divmod(self._running[request_id].length, BLOCK_TOKENS)
            last = self.block_table(request_id)[index : index + 1]
            # A release that was lost arrives late, when the block may be another request's.
            if count and not self._in_scratch and self._assignees[last[0]] == request_id:
                self._cells.add(self.sequence_of(request_id), last, index)
        super().free(request_ids)

    def commit(self, request_id: int, start: int, end: int) -> None:
        """Record that positions [start, end) are computed, and keep the full blocks for reuse."""
        super().commit(request_id, start, end)
        first_block = start // BLOCK_TOKENS
        full_blocks = self.block_table(request_id)[first_block : end // BLOCK_TOKENS]
        if full_blocks:
            self._cells.add(self.sequence_of(request_id), full_blocks, first_block)

    def truncate(self, request_id: int, length: int) -> None:
        """Roll a request back to `length` tokens."""
        super().truncate(request_id, length)
        self._cells.remove(self.block_table(request_id)[length // BLOCK_TOKENS :])
        sequence = self._running[request_id]
        if sequence.has_draft_states or length == 0:
            self.context.remove(sequence.id, length)
        else:
            # If there is any state, the engine restores its own snapshot next.
            self.context.remove_kv(sequence.id, range(length, sequence.length))
        sequence.length = length

    def discard(self, request_ids: Collection[int]) -> Collection[int]:
        blocks = self._tables.blocks_in_use()
        lost = super().discard(request_ids)
        self._cells.erase(blocks - self._tables.blocks_in_use())
        return lost

    def clear(self) -> None:
        super().clear()
        if not self._in_scratch:
            self._cells.clear()

    @contextmanager
    def _parked(self, sequence: int) -> Iterator[None]:
        """Free a running sequence for a while. Its KV stays in place, and its state is copied to
        the host. It loses the snapshots for its draft tokens."""
        context = self.context
        state = context.save(sequence, state_only=True, kv_bytes=self.spec.block_bytes)
        context.share_kv(sequence, PARKING_HOLDER, _ALL_POSITIONS)
        context.remove(sequence)
        self._free_ids.add(sequence)
        try:
            yield
        finally:
            self._free_ids.remove(sequence)
            context.remove(sequence)
            context.share_kv(PARKING_HOLDER, sequence, _ALL_POSITIONS)
            context.remove_kv(PARKING_HOLDER, _ALL_POSITIONS)
            try:
                context.load(sequence, state, state_only=True)
            except RuntimeError as error:
                # Its request need not be in the step that fails, and must not go on without state.
                context.model.device_failure = str(error)
                raise

    @contextmanager
    def _borrow_sequence(self) -> Iterator[int]:
        """Yield an empty sequence, and empty it again afterwards."""
        with nullcontext() if self._free_ids else self._parked(0):
            sequence = min(self._free_ids)
            try:
                yield sequence
            finally:
                self.context.remove(sequence)

    @contextmanager
    def scratch(self) -> Iterator[int]:
        with self._borrow_sequence(), super().scratch() as block:
            yield block

    def read_blocks(self, blocks: Sequence[int]) -> list[Buffer]:
        """Return each block's bytes, padded. llama.cpp saves only sequences that can run."""
        if not blocks:
            return []
        saved: list[Buffer] = []
        with self._borrow_sequence() as sequence:
            for block in blocks:
                self._cells.share([block], sequence)
                data = bytearray(self.context.save(sequence))
                saved.append(data.ljust(self.spec.block_bytes, b"\0"))
                self.context.remove(sequence)
        return saved

    def write(self, request_id: int, index: int, data: Sequence[Buffer]) -> None:
        """Load blocks from `read_blocks` into a request, from its block number `index` on."""
        positions = range(index * BLOCK_TOKENS, (index + len(data)) * BLOCK_TOKENS)
        sequence = self.sequence_of(request_id)
        # A load replaces a whole sequence. This one has no state yet, so parking copies nothing.
        with self._parked(sequence):
            for block in data:
                self.context.load(sequence, block)
                self.context.share_kv(sequence, PARKING_HOLDER, positions)
        self.commit(request_id, positions.start, positions.stop)

    def read_state(self, request_id: int) -> Buffer:
        with self._without_full_blocks(request_id) as sequence:
            return self.context.save(sequence, kv_bytes=self.spec.block_bytes)

    def write_state(self, request_id: int, data: Buffer) -> None:
        with self._without_full_blocks(request_id) as sequence:
            self.context.load(sequence, data)

    @contextmanager
    def _without_full_blocks(self, request_id: int) -> Iterator[int]:
        """Yield a request's sequence, which has only its state and its last block meanwhile."""
        sequence = self._running[request_id]
        full = range(round_down_to_blocks(sequence.length))
        self.context.share_kv(sequence.id, PARKING_HOLDER, full)
        self.context.remove_kv(sequence.id, full)
        try:
            yield sequence.id
        finally:
            self.context.share_kv(PARKING_HOLDER, sequence.id, full)
            self.context.remove_kv(PARKING_HOLDER, full)
