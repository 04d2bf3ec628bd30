"""KV offloading: decides which blocks to copy to disk, where they outlive sessions and processes.

The head decides, and each stage copies its own layers' part of a block. Slots have the same numbers
on every stage. A copy is one event, done when all stages have reported it; its blocks and slots are
held until then. Modeled on vLLM's simple CPU offload scheduler.

The blocks of ended requests are stored while the pipeline is idle, the latest request's first. A
busy one stores only blocks that are about to be evicted, and only if they belong to a long
conversation or, as with vLLM's `store_threshold`, if several requests have used them.

A *slot* is the place of one block on disk. Slots are managed by a `BlockPool` too, so
`slots.block_of` returns a slot. A *store* copies blocks to slots, and a *load* copies them back.
Methods only plan a copy: the caller sends the returned `BlockCopy` with a step.

A block's hash moves from `_unstored` (after `used`) to `_storing` (in flight) to `slots` (after
`done`), where `find` sees it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Literal

import msgspec

from pxd.scheduler.blocks import BlockHash, BlockPool
from pxd.wire import BlockCopy

LONG_CONVERSATION_BLOCKS = 32
"""A conversation of this many blocks takes far longer to compute again than to store."""

_UNNUMBERED = 0
"""A placeholder for a copy's event number, which `_send` assigns."""


class LoadPart(msgspec.Struct, frozen=True):
    """One request's part of a load: fills its `blocks`, from index `first` on, from `slots`."""

    request: int
    first: int
    blocks: tuple[int, ...]
    slots: tuple[int, ...]


class _Event:
    """A copy in flight."""

    __slots__ = ("copy", "failed", "leaving", "parts", "waiting")

    def __init__(
        self, copy: BlockCopy, parts: Sequence[LoadPart] = (), *, leaving: bool = False
    ) -> None:
        self.copy = copy
        self.parts = parts  # only for a load
        self.leaving = leaving  # whether a store's blocks are about to be evicted
        self.waiting: set[int] = set()  # the stages that have yet to report
        self.failed: set[int] = set()  # the slots that some stage could not copy

    @property
    def is_store(self) -> bool:
        # Only stores carry hashes.
        return bool(self.copy.hashes)


class OffloadManager:
    """Tracks which block each disk slot holds, and the copies in flight.

    Args:
        device: The pool of KV blocks.
        host: The pool of checkpoints, if they have their own.
        slots: The number of slots on each stage. 0 turns offloading off.
        stages: The number of stages.
    """

    def __init__(
        self, device: BlockPool, host: BlockPool | None = None, *, slots: int = 0, stages: int = 1
    ) -> None:
        self.slots = BlockPool(slots)
        self._device = device
        self._host = host or device
        self._stages = range(stages)
        # What each stage's slots held when the session began; all report before anything is stored.
        self._initial_slots: dict[int, Mapping[int, BlockHash]] = {}
        # The blocks that were used since the last idle time, in the order of eviction from slots.
        self._recent: dict[BlockHash, None] = {}
        # The recent blocks that have no slot yet. True means that even a busy pipeline stores one.
        self._unstored: dict[BlockHash, bool] = {}
        self._storing: set[BlockHash] = set()
        self.num_written = 0
        """How many blocks were given a slot. The caller resets this once it has counted them."""
        self._events: dict[int, _Event] = {}
        self._lost: list[_Event] = []  # copies that wait for `resend`
        self._next_event = 0

    @property
    def copying(self) -> bool:
        """Whether a copy holds blocks that come back when it is done."""
        return bool(self._events or self._lost)

    @property
    def oldest(self) -> int | None:
        """The unfinished event that was sent first."""
        return next(iter(self._events), None)

    @property
    def is_pending(self) -> bool:
        """Whether `store_ahead` has work left, or a copy is in flight."""
        return bool(self._recent or self._events)

    @property
    def restoring(self) -> bool:
        """Whether a stage has yet to say what its slots hold from earlier sessions."""
        return bool(self.slots.capacity) and len(self._initial_slots) < len(self._stages)

    def restore_slots(self, stage: int, hashes: Mapping[int, BlockHash]) -> None:
        """Record what a stage's slots hold from earlier sessions, the least recently written first.

        Slots in which all stages have the same block can be loaded.
        """
        if stage in self._initial_slots or stage not in self._stages:
            return
        self._initial_slots[stage] = hashes
        if len(self._initial_slots) < len(self._stages):
            return
        first_report, *other_reports = self._initial_slots.values()
        loadable = {}
        for slot, block_hash in first_report.items():
            all_agree = all(report.get(slot) == block_hash for report in other_reports)
            if all_agree and slot < self.slots.capacity:
                loadable[slot] = block_hash
        self.slots.restore(loadable)

    def used(self, hashes: Sequence[BlockHash], length: int = 0) -> None:
        """Make the blocks of an ended request candidates for storing.

        In `hashes`, a block precedes those that depend on it. `length` is the request's, in blocks.
        """
        hashes = hashes[: self.slots.capacity]
        self.touch(hashes)
        # Move each to the end of `_recent`. A prefix's first block comes last, to stay longest.
        for block_hash in reversed(hashes):
            self._recent.pop(block_hash, None)
            self._recent[block_hash] = None
            if self.slots.block_of(block_hash) is None:
                is_reused = self._unstored.pop(block_hash, None) is not None
                self._unstored[block_hash] = is_reused or length >= LONG_CONVERSATION_BLOCKS
        num_excess = max(0, len(self._recent) - self.slots.capacity)
        self.skip(list(islice(self._recent, num_excess)))

    def skip(self, hashes: Iterable[BlockHash]) -> None:
        """Do not store these blocks, unless a request uses them again."""
        for block_hash in hashes:
            self._recent.pop(block_hash, None)
            self._unstored.pop(block_hash, None)

    def touch(self, hashes: Iterable[BlockHash]) -> None:
        """Mark blocks as just used, so that others go first when slots run out."""
        known = (self.slots.block_of(block_hash) for block_hash in hashes)
        self.slots.touch([slot for slot in known if slot is not None])

    def find(self, hashes: Iterable[BlockHash]) -> list[int]:
        """The slots of the longest prefix of `hashes` that can be loaded."""
        return self.slots.find(hashes)

    def store(self, limit: int, allocated: int) -> BlockCopy | None:
        """Choose blocks to store, among those that allocating `allocated` blocks would evict.

        Call this before the step allocates any. At most `limit` blocks are being stored at a time.
        """
        next_evicted = (block_hash for _, block_hash in self._device.next_evicted(allocated))
        wanted = filter(self.stores_before_eviction, next_evicted)
        return self._store(wanted, limit - len(self._storing), leaving=True)

    def stores_before_eviction(self, block_hash: BlockHash) -> bool:
        """Whether a block has yet to be stored, and is worth that even in a busy pipeline."""
        return self._unstored.get(block_hash, False) and not self._has_slot(block_hash)

    def _has_slot(self, block_hash: BlockHash) -> bool:
        return block_hash in self._storing or self.slots.block_of(block_hash) is not None

    def store_victims(self, hashes: Iterable[BlockHash], limit: int) -> BlockCopy | None:
        """Store up to `limit` blocks that a request waits to evict, after earlier stores."""
        if self._storing:
            return None
        return self._store(filter(self.stores_before_eviction, hashes), limit, leaving=True)

    def store_ahead(self, limit: int) -> BlockCopy | None:
        """Choose up to `limit` blocks to store with a step that computes nothing.

        When all have a slot, they are refreshed, in the order of eviction. Stages then only
        note the time of use, by which they divide a disk among models, and replace lost files.
        """
        if self._events or self.restoring:
            return None
        if copy := self._store([*reversed(self._unstored)], limit, leaving=False):
            return copy
        # Nothing more can be stored, so go on to refresh.
        self._unstored.clear()
        chosen: list[tuple[int, int, BlockHash]] = []
        while self._recent and len(chosen) < limit:
            block_hash = next(iter(self._recent))
            del self._recent[block_hash]
            block = self._block_of(block_hash)
            slot = self.slots.block_of(block_hash)
            if block is not None and slot is not None:
                self.slots.hold(slot)
                chosen.append((block, slot, block_hash))
        # A copy's last slot is evicted first, so the oldest must come last.
        return self._send_store(chosen[::-1], is_refresh=True)

    def _store(self, hashes: Iterable[BlockHash], limit: int, *, leaving: bool) -> BlockCopy | None:
        """Give slots to up to `limit` of `hashes`, and start their store. Each hash that is
        considered is removed from `_unstored`.
        """
        if self.restoring:
            return None
        chosen: list[tuple[int, int, BlockHash]] = []
        for block_hash in hashes:
            if len(chosen) >= limit or not self.slots.free:
                break
            del self._unstored[block_hash]
            block = self._block_of(block_hash)
            if block is not None and not self._has_slot(block_hash):
                chosen.append((block, self.slots.allocate(1)[0], block_hash))
        self.num_written += len(chosen)
        return self._send_store(chosen, leaving=leaving)

    def _send_store(
        self,
        chosen: Sequence[tuple[int, int, BlockHash]],
        *,
        leaving: bool = False,
        is_refresh: bool = False,
    ) -> BlockCopy | None:
        """Start a store of the `chosen` (block, slot, hash). The slots must already be held."""
        if not chosen:
            return None
        blocks, slots, hashes = zip(*chosen, strict=True)
        for block in blocks:
            self._pool_of(block).hold(block)
        self._storing.update(hashes)
        return self._send(
            _Event(BlockCopy(_UNNUMBERED, blocks, slots, hashes, is_refresh), leaving=leaving)
        )

    def load(self, parts: Sequence[LoadPart]) -> BlockCopy:
        """Fill held blocks from slots that `find` has returned."""
        blocks = tuple(block for part in parts for block in part.blocks)
        slots = tuple(slot for part in parts for slot in part.slots)
        for block in blocks:
            self._pool_of(block).hold(block)
        for slot in slots:
            self.slots.hold(slot)
        return self._send(_Event(BlockCopy(_UNNUMBERED, blocks, slots), parts))

    def held_blocks(self) -> set[int]:
        """The blocks that unfinished copies read or fill."""
        return {block for entry in self._unfinished_events() for block in entry.copy.blocks}

    def num_loading(self) -> int:
        """The number of blocks being loaded."""
        return sum(
            len(entry.copy.blocks) for entry in self._unfinished_events() if not entry.is_store
        )

    def done(self, event: int, stage: int, failed: Iterable[int]) -> list[tuple[LoadPart, bool]]:
        """Record a stage's report. Returns a finished load's parts, and whether each worked."""
        entry = self._events.get(event)
        if entry is None or stage not in entry.waiting:
            return []
        entry.waiting.discard(stage)
        entry.failed.update(set(failed).intersection(entry.copy.slots))
        if entry.waiting:
            return []
        del self._events[event]
        if entry.is_store:
            self._finish_store(entry)
            return []
        self._drop(entry.copy.blocks)
        if not entry.parts:
            # The load was sent again after its requests had gone; some stages call that a failure.
            entry.failed.clear()
        self._release_slots(entry)
        return [(part, entry.failed.isdisjoint(part.slots)) for part in entry.parts]

    def lost(self, copy: BlockCopy | None) -> list[LoadPart]:
        """Note that some stages may have missed a copy; `resend` resends it. Returns its parts.

        Stages copy in order, so one that reports the repeated copy has finished the first one too.
        """
        entry = self._events.pop(copy.event, None) if copy is not None else None
        if entry is None:
            return []
        parts = entry.parts
        entry.parts = ()
        self._lost.append(entry)
        return list(parts)

    def resend(self, kind: Literal["store", "load"]) -> BlockCopy | None:
        """Send a lost copy again, with the next step."""
        wants_store = kind == "store"
        for entry in self._lost:
            if entry.is_store == wants_store:
                self._lost.remove(entry)
                return self._send(entry)
        return None

    def _pool_of(self, block: int) -> BlockPool:
        return self._host if block >= self._host.first else self._device

    def _block_of(self, block_hash: BlockHash) -> int | None:
        block = self._device.block_of(block_hash)
        return self._host.block_of(block_hash) if block is None else block

    def _drop(self, blocks: Sequence[int], *, soon: bool = False) -> None:
        for block in reversed(blocks):
            self._pool_of(block).drop([block], soon=soon)

    def _unfinished_events(self) -> Iterator[_Event]:
        yield from self._events.values()
        yield from self._lost

    def _send(self, entry: _Event) -> BlockCopy:
        """Give a copy the next event number, and wait for all stages to report it."""
        entry.copy = msgspec.structs.replace(entry.copy, event=self._next_event)
        entry.waiting = set(self._stages)
        self._events[self._next_event] = entry
        self._next_event += 1
        return entry.copy

    def _finish_store(self, entry: _Event) -> None:
        for slot, block_hash in zip(entry.copy.slots, entry.copy.hashes, strict=True):
            self._storing.discard(block_hash)
            if slot not in entry.failed:
                self.slots.register(slot, block_hash)
        self._release_slots(entry)
        # Those that were about to be evicted stay next in line.
        self._drop(entry.copy.blocks, soon=entry.leaving)

    def _release_slots(self, entry: _Event) -> None:
        for slot in entry.failed:
            self.slots.forget(slot)
        self.slots.drop(entry.copy.slots)
