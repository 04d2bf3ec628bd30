"""Tracks which request uses each KV block, on stages that store KV by block id.

The head allocates blocks, and a block's id is its index in the stage's storage. This module tracks
which request's table each block is in, and how many positions it holds. See
`pxd.backends.mlx.cache.block_mirror` for stages that keep each request's KV contiguous.

The head is the pipeline's scheduler. A request's *table* lists its blocks in order. Its *hits* are
blocks of earlier requests that hold its prefix. Blocks keep their content after their request ends,
so that they can become hits.

A block is a valid hit only as far as it is written, and only at the same table index. So
whatever reassigns, truncates or loses a block must update `_contents`
(`tests/worker/kv_cache/test_block_tables.py`).
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.units import cdiv
from pxd.wire import NewBlocks, NewRequest


def move_keys[ValueT](by_block: dict[int, ValueT], moves: Mapping[int, int]) -> None:
    """Move entries from source to target blocks, all at once. Targets lose their old entries."""
    moved = {moves[block]: by_block.pop(block) for block in moves if block in by_block}
    for target in moves.values():
        by_block.pop(target, None)
    by_block.update(moved)


class _Content(NamedTuple):
    """What a block holds."""

    table_index: int  # the block's place in its sequence
    num_written: int  # token positions with valid KV


class TableError(Exception):
    """The head contradicts its earlier messages; nothing has been changed."""


class BlockTables:
    """Tracks blocks 0 to `capacity` - 1. For each step, call `release`, `check`, `open`, and then
    `mark_written` for each row."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._tables: dict[int, list[int]] = {}  # by request
        self._contents: dict[int, _Content] = {}  # by block

    @property
    def num_used(self) -> int:
        """The number of blocks in a table."""
        return len(self.blocks_in_use())

    def blocks_in_use(self) -> set[int]:
        return {block for table in self._tables.values() for block in table}

    @property
    def num_cached(self) -> int:
        """The number of blocks that are in no table but still hold KV."""
        in_use = self.blocks_in_use()
        with_kv = {block for block, content in self._contents.items() if content.num_written > 0}
        return len(with_kv - in_use)

    def clear(self) -> None:
        """Forget all tables and what the blocks hold."""
        self._tables.clear()
        self._contents.clear()

    def resize(self, capacity: int) -> None:
        """Forget what the blocks beyond the new capacity hold."""
        self.capacity = capacity
        self.forget([block for block in self._contents if block >= capacity])

    def move(self, moves: Mapping[int, int]) -> None:
        move_keys(self._contents, moves)
        for table in self._tables.values():
            table[:] = (moves.get(block, block) for block in table)

    def table(self, request_id: int) -> Sequence[int]:
        """The request's blocks in the order of its positions."""
        return self._tables[request_id]

    def owners(self, blocks: Sequence[int]) -> list[tuple[int | None, int]]:
        """Return (request, index in its table) for each block; (None, 0) if it is in no table."""
        owners: dict[int, tuple[int | None, int]] = {
            block: (request_id, index)
            for request_id, table in self._tables.items()
            for index, block in enumerate(table)
        }
        return [owners.get(block, (None, 0)) for block in blocks]

    def partial_blocks(self, request_id: int) -> list[int]:
        """Return the request's partly written block, if it has one."""
        table = self._tables[request_id]
        return [block for block in table if self._contents[block].num_written % BLOCK_TOKENS]

    def is_full(self, block: int) -> bool:
        """Whether all of the block's positions are written. It need not be in a table."""
        content = self._contents.get(block)
        return content is not None and content.num_written == BLOCK_TOKENS

    def check(
        self,
        new_requests: Sequence[NewRequest],
        new_blocks: Iterable[NewBlocks],
        lengths: Mapping[int, int],
    ) -> None:
        """Check that all hits are present, and that requests get the blocks for their `lengths`.

        Raises `TableError` otherwise.
        """
        for new_request in new_requests:
            if cdiv(new_request.num_cached_tokens, BLOCK_TOKENS) != len(new_request.hits):
                raise TableError(
                    f"{len(new_request.hits)} blocks for {new_request.num_cached_tokens} positions"
                )
            for index, block in enumerate(new_request.hits):
                content = self._contents.get(block, _Content(index, 0))
                num_needed = min(new_request.num_cached_tokens - index * BLOCK_TOKENS, BLOCK_TOKENS)
                if content.table_index != index or content.num_written < num_needed:
                    raise TableError(f"block {block} does not hold block {index} of a prefix")
        num_blocks = {request_id: len(table) for request_id, table in self._tables.items()}
        num_blocks.update((new_request.request_id, 0) for new_request in new_requests)
        for allocation in new_blocks:
            beyond = [block for block in allocation.blocks if block >= self.capacity]
            if beyond:
                raise TableError(f"no block {beyond[0]}: this stage has {self.capacity}")
            if allocation.request_id in num_blocks:
                num_blocks[allocation.request_id] += len(allocation.blocks)
        for request_id, length in lengths.items():
            if num_blocks.get(request_id, 0) * BLOCK_TOKENS < length:
                raise TableError(f"request {request_id} has too few blocks for {length} positions")

    def open(
        self, new_requests: Sequence[NewRequest], new_blocks: Iterable[NewBlocks]
    ) -> list[tuple[int, int]]:
        """Create and extend tables.

        Returns (source, target) pairs of blocks, which must be copied before any block is written.
        """
        hits = {new_request.request_id: new_request.hits for new_request in new_requests}
        self._tables.update((request_id, []) for request_id in hits)
        copies = []
        for allocation in new_blocks:
            table = self._tables.get(allocation.request_id)
            if table is None:
                continue
            prefix = hits.get(allocation.request_id, ())
            for block in allocation.blocks:
                index = len(table)
                if index < len(prefix) and prefix[index] != block:
                    # The head gave the request a block of its own, rather than share the hit.
                    copies.append((prefix[index], block))
                table.append(block)
                num_written = BLOCK_TOKENS if index < len(prefix) else 0
                self._contents[block] = _Content(index, num_written)
        for new_request in new_requests:
            self.truncate(
                new_request.request_id, new_request.num_cached_tokens
            )  # Its last hit may be partial.
        return copies

    def mark_written(self, request_id: int, start: int, end: int) -> None:
        """Record that the request holds its positions [start, end), and none after them."""
        table = self._tables[request_id]
        for index in range(start // BLOCK_TOKENS, cdiv(end, BLOCK_TOKENS)):
            self._contents[table[index]] = _Content(
                index, min(end - index * BLOCK_TOKENS, BLOCK_TOKENS)
            )

    def truncate(self, request_id: int, length: int) -> None:
        """Record that the request holds no positions from `length` on."""
        table = self._tables[request_id]
        for index in range(length // BLOCK_TOKENS, len(table)):
            block = table[index]
            max_written = max(0, length - index * BLOCK_TOKENS)
            num_written = min(self._contents[block].num_written, max_written)
            self._contents[block] = _Content(index, num_written)

    def forget(self, blocks: Iterable[int]) -> None:
        """Record that blocks hold no KV any more."""
        for block in blocks:
            self._contents.pop(block, None)

    def release(self, request_ids: Iterable[int]) -> None:
        """End requests; their blocks keep their content. Unknown requests are ignored."""
        for request_id in request_ids:
            self._tables.pop(request_id, None)

    def discard(self, request_id: int) -> None:
        """Forget a request and the content of its blocks, which can no longer be relied on.

        Blocks shared with other requests keep theirs: they are full, so nothing writes to them.
        """
        lost = set(self._tables.pop(request_id, ()))
        for block in lost.difference(*self._tables.values()):
            self._contents.pop(block, None)
