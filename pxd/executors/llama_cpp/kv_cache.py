"""The KV cache on llama.cpp, which addresses KV by sequence and position, not by block.

Each request has a sequence. When it ends, the sequence is kept, and a prefix hit shares its cells.
The context is only as large as running requests need. If cells or sequences run out, the oldest
kept blocks move to the `BlockStore`, where checkpoints are, too.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import groupby, takewhile

from msgspec.structs import replace

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.cache_sizes import MAX_RUNNING, CacheSizes
from pxd.engine.capabilities import Capabilities
from pxd.executors.llama_cpp.block_store import BlockStore
from pxd.executors.llama_cpp.context import STATE_HEADER, ContextSize, LlamaContext
from pxd.executors.llama_cpp.library import free_memory
from pxd.executors.llama_cpp.sizes import MIN_BATCH, pad_cells
from pxd.executors.paged_kv_cache import PagedKVCache
from pxd.executors.probe import PROBE_TOKENS
from pxd.executors.protocol import StepRejected
from pxd.executors.runner import BlockFormat, CacheSpec, CannotOffload
from pxd.wire import MAX_DRAFT_TOKENS, Buffer, Step

SPARE = 0
"""The sequence for health checks, and for blocks on their way in or out."""
GROWTH = 1.5
SNAPSHOTS = (3, 15, MAX_DRAFT_TOKENS)
MAX_BORROWED = 1 << 30
CELL_METADATA, LAYER_METADATA = 64, 256
"""Upper bounds of what llama.cpp saves beside the values."""
_LENGTH_BYTES = 8


@dataclass(eq=False)
class _Sequence:
    number: int
    length: int = 0
    blocks: list[int] = field(default_factory=list)  # the full ones
    has_snapshots: bool = False  # llama.cpp can roll back its state


class LlamaKVCache(PagedKVCache):
    """Implements `pxd.executors.runner.StatefulKVCache`.

    Every valid block is in a sequence, or in the store, or both.
    """

    def __init__(
        self,
        context: LlamaContext,
        sizes: CacheSizes,
        capacity: tuple[int, int],
        with_batch: Callable[[ContextSize, int], ContextSize],
        layout: str | None,
        *,
        snapshots: bool,
    ) -> None:
        """`capacity` counts blocks and states, and a state in `sizes` includes one snapshot.
        `with_batch` completes a size, and may use so many spare bytes for its batch.
        Without a `layout` of saved bytes, sequences cannot be cut: requests then run one at a time,
        without prefix caching or rollback. `snapshots` lets llama.cpp roll back recurrent state."""
        super().__init__(capacity[0])
        self.context, self._sizes, self._with_batch = context, sizes, with_batch
        self._layout, self._may_snapshot = layout, snapshots
        self._no_state = context.save(SPARE, state_only=True)
        self.has_state = len(self._no_state) > STATE_HEADER
        self.spec = self._make_spec().resized(*self._limited(*capacity))
        self._store = BlockStore(self.spec.block_bytes)
        self._running: dict[int, _Sequence] = {}
        self._kept: list[_Sequence] = []  # the oldest first
        self._has_room, self._keeps_states = True, False
        self._borrowed = 0  # what the context's batch may take of the budget for KV

    def _make_spec(self) -> CacheSpec:
        if self._layout is None:
            return CacheSpec(
                Capabilities(samples_with_prefill=True), block_bytes=self._sizes.block_bytes
            )
        model = self.context.model
        metadata = LAYER_METADATA * (model.layers + 1)
        state_bytes = self._sizes.state_bytes // 2 + CELL_METADATA * model.window + metadata
        return self.spec._replace(
            capabilities=replace(self.spec.capabilities, samples_with_prefill=True),
            state_bytes=state_bytes if self.has_state else 0,
            block_bytes=self._sizes.block_bytes + CELL_METADATA * BLOCK_TOKENS + metadata,
            sizes=self._sizes,
        )

    def _limited(self, num_blocks: int, max_requests: int) -> tuple[int, int]:
        return num_blocks, 1 if self._layout is None else max_requests

    def sequence_of(self, request: int) -> int:
        return self._running[request].number

    def check(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        super().check(step, seq_lens)
        new = tuple(new.request for new in step.new_requests)
        if self._layout is None and any(new.hits for new in step.new_requests):
            raise StepRejected("bad-step", "this model's caches cannot be shared", new)

    def open(self, step: Step) -> None:
        copies = self._tables.open(step.new_requests, step.new_blocks)
        self._tables.forget(step.state_blocks)
        if self._in_scratch:
            self._running = {new.request: _Sequence(SPARE) for new in step.new_requests}
            return
        if not (step.new_requests or step.new_blocks or step.state_blocks):
            return
        hits = {block for new in step.new_requests for block in new.hits}
        assigned = {block for new in step.new_blocks for block in new.blocks}
        self._forget(assigned.union(step.state_blocks) - hits)
        self._has_room = False
        for new in step.new_requests:
            self._running[new.request] = sequence = self._new_sequence(new.hits)
            self._add_prefix(sequence, new.hits)
        for new in step.new_requests:
            self.commit(new.request, new.cached, new.cached)
        in_place = {block for each in self._running.values() for block in each.blocks}
        self._forget(hits.intersection(assigned.union(step.state_blocks)) - in_place)
        self._forget(hits.intersection(target for _, target in copies))

    def _new_sequence(self, hits: Sequence[int]) -> _Sequence:
        """An unused sequence, or the kept one that begins with most of `hits`."""
        if len(self._running) + 1 == self.context.size.sequences:
            self.make_room(sequences=len(self._running) + 2)
        used = {each.number for each in (*self._running.values(), *self._kept)}
        if unused := set(range(SPARE + 1, self.context.size.sequences)) - used:
            return _Sequence(min(unused))

        def common(sequence: _Sequence) -> int:
            pairs = zip(sequence.blocks, hits, strict=False)
            return len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))

        sequence = max(self._kept, key=common)
        self._cut(sequence, common(sequence))
        self._kept = [each for each in self._kept if each is not sequence]
        return sequence

    def _add_prefix(self, sequence: _Sequence, hits: Sequence[int]) -> None:
        """Share the `hits` that other sequences have, and load the rest."""
        if len(sequence.blocks) == len(hits):
            return
        if not self._holders().keys() >= set(hits):
            self.make_room()
        holders = self._holders()
        for source, run in groupby(hits[len(sequence.blocks) :], key=holders.get):
            blocks, start = list(run), len(sequence.blocks) * BLOCK_TOKENS
            if source is None:
                for block in blocks:
                    self._load_block(sequence, self._store.read(block))
            else:
                self._share(source, sequence.number, start, len(blocks))
            sequence.blocks += blocks

    def _holders(self) -> dict[int, _Sequence]:
        """By block, a sequence that has it."""
        sequences = (*self._kept, *self._running.values())
        return {block: sequence for sequence in sequences for block in sequence.blocks}

    def _share(self, source: _Sequence, target: int, start: int, num_blocks: int) -> None:
        self.context.share(source.number, target, start, start + num_blocks * BLOCK_TOKENS)
        self._drop_state(target)

    def _drop_state(self, sequence: int) -> None:
        """llama.cpp cuts no sequence that has recurrent state, and rolls back no shared state."""
        if self.has_state:
            self.context.load(sequence, self._no_state, state_only=True)

    def _save_block(self, sequence: _Sequence, index: int) -> bytearray:
        context = self.context
        try:
            self._share(sequence, SPARE, index * BLOCK_TOKENS, 1)
            data = context.save(SPARE)
            length = len(data) - context.size_of(SPARE, state_only=True) + STATE_HEADER
        finally:
            context.remove(SPARE)
        data[length:] = bytes(self.spec.block_bytes - length - _LENGTH_BYTES)
        data += length.to_bytes(_LENGTH_BYTES, "little")
        return data

    def _load_block(self, sequence: _Sequence, data: Buffer) -> None:
        saved = bytearray(memoryview(data)[: int.from_bytes(data[-_LENGTH_BYTES:], "little")])
        saved += self._no_state[STATE_HEADER:]
        try:
            self.context.load(SPARE, saved)
            self.context.share(SPARE, sequence.number, -1, -1)
        finally:
            self.context.remove(SPARE)

    def _cut(self, sequence: _Sequence, num_blocks: int, lost: Collection[int] = ()) -> None:
        """Shorten a kept sequence. Blocks that only it has move to the store, unless `lost`."""
        others = (each for each in (*self._kept, *self._running.values()) if each is not sequence)
        elsewhere = {block for each in others for block in each.blocks[num_blocks:]}
        for index, block in enumerate(sequence.blocks[num_blocks:], num_blocks):
            if block not in lost and block not in elsewhere and block not in self._store:
                self._store.write(block, self._save_block(sequence, index))
        self.context.remove(sequence.number, num_blocks * BLOCK_TOKENS)
        del sequence.blocks[num_blocks:]
        if not num_blocks:
            self._kept.remove(sequence)

    def _forget(self, blocks: Collection[int]) -> None:
        """Discard the content of blocks that no running request has written."""
        self._store.drop(blocks)
        for sequence in list(self._kept) if blocks else ():
            lost = (index for index, block in enumerate(sequence.blocks) if block in blocks)
            if (first := next(lost, None)) is not None:
                self._cut(sequence, first, blocks)

    def make_room(self, *, sequences: int = 0, snapshots: int = 0) -> None:
        """Make sure that the context has cells for all blocks of running requests. It also gets so
        many `sequences` and, if the budget allows, `snapshots`. Raises `MemoryError`."""
        now = self.context.size
        if self._in_scratch or (self._has_room and not sequences and snapshots <= now.snapshots):
            return
        needed = self._tables.blocks_in_use()
        size = self._next_size(len(needed), sequences, snapshots)
        self._evict(needed, size.cells)
        for sequence in [each for each in self._kept if each.number >= size.sequences]:
            self._cut(sequence, 0)
        if size[:3] != now[:3] or max(self._spare_bytes(size), 0) < self._borrowed:
            self._borrowed = self._may_borrow(size)
            self.context.resize(self._with_batch(size, self._borrowed))
        self._has_room = True

    def _next_size(self, num_blocks: int, sequences: int, snapshots: int) -> ContextSize:
        now, limits = self.context.size, self.spec.capabilities
        needed = _cells_for(num_blocks)
        cells = now.cells if needed <= now.cells else pad_cells(int(GROWTH * needed))
        cells = max(needed, min(cells, _cells_for(self.num_blocks)))
        wanted = min(2 * sequences - 1 if sequences else now.sequences, MAX_RUNNING + 1)
        wanted = min(wanted, limits.max_requests + 1) if limits.max_requests else wanted
        highest = max((each.number for each in self._running.values()), default=SPARE)
        size = ContextSize(cells, max(wanted, highest + 1, sequences))
        for count in (max(snapshots, now.snapshots), now.snapshots):
            if count and self._snapshots_fit(size._replace(snapshots=count)):
                return size._replace(snapshots=count)
        return size

    def _snapshots_fit(self, size: ContextSize) -> bool:
        """Snapshots enlarge a step's buffer, too, which must not cost prompts their batch size.
        llama.cpp aborts if they outnumber a batch."""
        if self._spare_bytes(size) < 0:
            return False
        batch = self._with_batch(size, self._may_borrow(size)).batch
        return batch > MIN_BATCH and batch >= self._with_batch(size._replace(snapshots=0), 0).batch

    def _may_borrow(self, size: ContextSize) -> int:
        return min(max(self._spare_bytes(size), 0) // 2, MAX_BORROWED)

    def _spare_bytes(self, size: ContextSize) -> int:
        """How much of the budget a context leaves."""
        states = 2 * self.spec.capabilities.max_requests + 1 - size.sequences * (1 + size.snapshots)
        cells = _cells_for(self.num_blocks) - size.cells
        return cells * self._sizes.token_bytes + states * (self._sizes.state_bytes // 2)

    def _evict(self, needed: set[int], cells: int) -> None:
        """Cut the oldest kept sequences until the others fit into `cells`, beside `needed`."""
        room = (cells - len(PROBE_TOKENS)) // BLOCK_TOKENS
        while self._kept and (excess := len(needed.union(self._holders())) - room) > 0:
            self._cut(self._kept[0], max(0, len(self._kept[0].blocks) - excess))

    def keep_draft_states(self, count: int, *, is_one_call: bool) -> bool:
        """See `RunnerConfig.keep_draft_states`. What a window has passed stays until a later call
        overwrites it."""
        context, self._keeps_states = self.context, is_one_call
        if context.model.is_recurrent:
            # Few sizes, since each new one rebuilds the context.
            wanted = next(n for n in SNAPSHOTS if n >= min(count, SNAPSHOTS[-1]))
            self.make_room(snapshots=wanted if self._may_snapshot else 0)
            has_snapshots = context.can_snapshot and count <= context.size.snapshots
            self._keeps_states = has_snapshots and (is_one_call or not context.model.window)
        return self._keeps_states

    def truncate(self, request: int, length: int) -> None:
        sequence = self._running[request]
        if length < sequence.length:
            if not sequence.has_snapshots:
                self._drop_state(sequence.number)  # The engine restores its own snapshot.
            self.context.remove(sequence.number, length)
            sequence.length = length
            del sequence.blocks[length // BLOCK_TOKENS :]
        super().truncate(request, length)

    def commit(self, request: int, start: int, end: int) -> None:
        super().commit(request, start, end)
        sequence = self._running[request]
        sequence.length, sequence.has_snapshots = end, self._keeps_states
        sequence.blocks = list(self.block_table(request)[: end // BLOCK_TOKENS])

    def free(self, requests: Collection[int]) -> None:
        super().free(requests)
        for sequence in self._end(requests):
            if self._layout is None or self._in_scratch:
                self.context.remove(sequence.number)
                continue
            self._drop_state(sequence.number)
            self._kept.append(sequence)
            self._cut(sequence, len(sequence.blocks))
            self._forget({block for block in sequence.blocks if block >= self.num_blocks})
        if self.context.size.cells > _cells_for(self.num_blocks):
            self._has_room = False
            self.make_room()

    def discard(self, requests: Collection[int]) -> Collection[int]:
        for sequence in self._end(requests):
            self.context.remove(sequence.number)
        return super().discard(requests)

    def _end(self, requests: Iterable[int]) -> Iterator[_Sequence]:
        return (self._running.pop(request) for request in requests if request in self._running)

    def clear(self) -> None:
        super().clear()
        for sequence in (*self._running.values(), *self._kept):
            self.context.remove(sequence.number)
        self._running, self._kept = {}, []
        if not self._in_scratch:
            self._store.drop(self._store.blocks())

    def move(self, moves: Mapping[int, int]) -> None:
        self._forget(set(moves.values()) - moves.keys())
        self._store.move(moves)
        self._tables.move(moves)
        for sequence in (*self._running.values(), *self._kept):
            sequence.blocks = [moves.get(block, block) for block in sequence.blocks]

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        raise NotImplementedError("`open` and `move` copy nothing")

    def resize(self, num_blocks: int, max_requests: int) -> None:
        super().resize(*self._limited(num_blocks, max_requests))
        self._forget({b for b in (*self._store.blocks(), *self._holders()) if b >= num_blocks})
        self._has_room = False
        self.make_room()

    def free_memory(self) -> int:
        size, sizes = self.context.size, self._sizes
        allocated = size.cells * sizes.token_bytes + (size.sequences - 1) * sizes.state_bytes // 2
        return free_memory() + allocated - sum(self.usage()) * sizes.block_bytes

    @contextmanager
    def scratch(self) -> Iterator[int]:
        running, kept, self._running, self._kept = self._running, self._kept, {}, []
        try:
            with super().scratch() as block:
                yield block
        finally:
            self._running, self._kept = running, kept
            self.context.remove(SPARE)

    def block_format(self) -> BlockFormat:
        if self._layout is None:
            raise CannotOffload("this model's caches cannot be divided into blocks")
        return BlockFormat(self.spec.block_bytes, self._layout)

    def read_blocks(self, blocks: Sequence[int]) -> list[Buffer]:
        holders = {} if all(block in self._store for block in blocks) else self._holders()
        return [
            self._store.read(block)
            if block in self._store
            else self._save_block(holders[block], holders[block].blocks.index(block))
            for block in blocks
        ]

    def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        for block, content in zip(blocks, data, strict=True):
            self._store.write(block, content)

    def write(self, request: int, index: int, data: Sequence[Buffer]) -> None:
        self.make_room()
        for content in data:
            self._load_block(self._running[request], content)
        self.commit(request, index * BLOCK_TOKENS, (index + len(data)) * BLOCK_TOKENS)

    def read_state(self, request: int) -> Buffer:
        data = self.context.save(self.sequence_of(request), state_only=True)
        if len(data) > self.spec.state_bytes:
            raise RuntimeError(f"a state takes {len(data)} bytes, not {self.spec.state_bytes}")
        return data

    def write_state(self, request: int, data: Buffer) -> None:
        self.context.load(self.sequence_of(request), data, state_only=True)

    snapshot = read_state

    def restore(self, request: int, snapshot: object) -> None:
        assert isinstance(snapshot, bytearray)
        self.write_state(request, snapshot)


def _cells_for(num_blocks: int) -> int:
    return pad_cells(num_blocks * BLOCK_TOKENS + len(PROBE_TOKENS))
