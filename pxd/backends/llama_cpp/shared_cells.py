"""Keeps blocks of KV in llama.cpp's cells, for later requests to share.

llama.cpp addresses KV by sequence and position, and frees a cell that belongs to no sequence. So
each block is also added to a *holder*: a sequence id that never runs, and has no state. One holder
takes unrelated blocks, as long as their positions differ. Nothing is ever copied.

A *cell* is llama.cpp's KV of one token. A *block* is the scheduler's unit of `BLOCK_TOKENS` tokens.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from pxd.backends.llama_cpp.context import LlamaContext
from pxd.bounds import MAX_CONTEXT
from pxd.model_options import MAX_PARALLEL
from pxd.scheduler.blocks import BLOCK_TOKENS

PARKING_HOLDER = MAX_PARALLEL
"""Holds the KV of a running sequence whose id is needed for a moment."""
HOLDERS = range(PARKING_HOLDER + 1, 256)
"""A unified KV cache has 256 sequence ids, however few of them may run."""
MAX_BRANCHES = len(HOLDERS) - MAX_PARALLEL
"""The max cached blocks at one position. Each running request may need one more holder there."""


class _Slot(NamedTuple):
    holder: int
    position: int  # in blocks


class SharedCells:
    """Maps the scheduler's block ids to cells of a context."""

    def __init__(self, context: LlamaContext) -> None:
        self._context = context
        self._slots: dict[int, _Slot] = {}  # by block id
        self._holders_at: defaultdict[int, set[int]] = defaultdict(set)  # in use, by position

    def add(self, sequence: int, blocks: Sequence[int], first_index: int) -> None:
        """Keep consecutive blocks of a sequence, the first at index `first_index` of its block
        table.

        Raises:
            RuntimeError: The scheduler has exceeded `MAX_BRANCHES`.
        """
        added = {
            block: _Slot(self._find_free_holder(position), position)
            for position, block in enumerate(blocks, first_index)
            if block not in self._slots
        }
        self._slots.update(added)
        for slot in added.values():
            self._holders_at[slot.position].add(slot.holder)
        for holder, positions in _merge_adjacent(added.values()):
            self._context.share_kv(sequence, holder, positions)

    def share(self, blocks: Iterable[int], sequence: int) -> None:
        """Add blocks that are kept to a sequence."""
        for holder, positions in _merge_adjacent(self._slots[block] for block in blocks):
            self._context.share_kv(holder, sequence, positions)

    def remove(self, blocks: Iterable[int]) -> None:
        """Stop keeping these blocks. Unknown ones are ignored."""
        removed = [self._slots.pop(block) for block in blocks if block in self._slots]
        for slot in removed:
            self._holders_at[slot.position].remove(slot.holder)
        for holder, positions in _merge_adjacent(removed):
            self._context.remove_kv(holder, positions)

    def erase(self, blocks: Iterable[int]) -> None:
        """Remove blocks, and zero their cells. llama.cpp is fast only for adjacent cells."""
        for block in self._slots.keys() & blocks:
            self.share([block], PARKING_HOLDER)
            self.remove([block])
            self._context.erase_kv(PARKING_HOLDER)
            self._context.remove_kv(PARKING_HOLDER, range(MAX_CONTEXT))

    def clear(self) -> None:
        self.remove(list(self._slots))

    def _find_free_holder(self, position: int) -> int:
        for holder in HOLDERS:
            if holder not in self._holders_at[position]:
                return holder
        raise RuntimeError(f"more than {len(HOLDERS)} blocks are cached at one position")


def _merge_adjacent(slots: Iterable[_Slot]) -> Iterator[tuple[int, range]]:
    """Merge adjacent slots into ranges of token positions, as each edit may scan all cells."""
    remaining = set(slots)
    for holder, start in sorted(remaining):
        end = start
        while (holder, end) in remaining:
            remaining.remove(_Slot(holder, end))
            end += 1
        if end > start:  # Otherwise, an earlier run has included this slot.
            yield holder, range(start * BLOCK_TOKENS, end * BLOCK_TOKENS)
