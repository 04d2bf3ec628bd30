"""The `KVCache` of backends that keep KV in a pool of blocks, indexed by the head's block ids.

The head, the pipeline's scheduler, decides which request gets which block. Methods without a
docstring are documented in `pxd.worker.runner.KVCache`.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

from pxd.executors.protocol import StepRejected
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.capabilities import Capabilities
from pxd.wire import Buffer, Step
from pxd.worker.kv_cache.block_tables import BlockTables, TableError
from pxd.worker.runner import BlockFormat, CacheSpec, CannotOffload


class PagedKVCache(ABC):
    """Does the bookkeeping of `pxd.worker.runner.KVCache`; a subclass holds the arrays.

    A subclass allocates `num_allocated` + 1 blocks, the last for health checks, and implements
    `copy_blocks`. For offloading, it overrides `block_format`, `read_blocks` and `write_blocks`. To
    take memory as needed, it overrides `reserve`, `resize` and `free_memory`.

    Checkpoints need those for offloading, and `spec.block_bytes`. A `StatefulKVCache` also sets
    `spec.state_bytes`, and extends `read_state` and `write_state`.
    """

    def __init__(self, num_blocks: int) -> None:
        # `num_blocks` is the capacity. `num_allocated` counts the blocks that have memory; a
        # subclass that takes memory as needed keeps it up to date.
        self.num_blocks = self.num_allocated = num_blocks
        self.spec = CacheSpec(
            Capabilities(
                kv_tokens=num_blocks * BLOCK_TOKENS,
                prefix_cache=True,
                can_rollback=True,
                shares_blocks=True,
            )
        )
        self._tables = BlockTables(num_blocks)
        self._in_scratch = False

    @abstractmethod
    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        """Copy blocks (source, target). All are read before any is overwritten."""

    def reserve(self, num_blocks: int) -> None:  # noqa: B027 - a fixed pool has nothing to do
        """Allocate the first `num_blocks` blocks, which are about to be used."""

    def resize(self, num_blocks: int, max_requests: int) -> None:
        self.num_blocks = num_blocks
        self.spec = self.spec.resized(num_blocks, max_requests)
        self._tables.resize(num_blocks)

    def free_memory(self) -> int:
        raise NotImplementedError

    def block_format(self) -> BlockFormat:
        raise CannotOffload("this engine does not support it")

    def read_blocks(self, blocks: Sequence[int]) -> Sequence[Buffer]:
        """A copy of the bytes of each block."""
        raise NotImplementedError

    def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        """Fill blocks with writable copies of what `read_blocks` returned."""
        raise NotImplementedError

    def check(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        try:
            self._tables.check(step.new_requests, step.new_blocks, seq_lens)
        except TableError as error:
            new = tuple(new_request.request_id for new_request in step.new_requests)
            raise StepRejected("bad-step", str(error), new) from error

    def open(self, step: Step) -> None:
        if not self._in_scratch:
            blocks = (block for new in step.new_blocks for block in new.blocks)
            highest = max(blocks, default=0)
            self.reserve(min(highest + 1, self.num_blocks))
        if pairs := self._tables.open(step.new_requests, step.new_blocks):
            self.copy_blocks(pairs)

    def move(self, moves: Mapping[int, int]) -> None:
        # The head may have allocated a block that no step has named yet.
        pairs = [
            (source, target) for source, target in moves.items() if source < self.num_allocated
        ]
        self.reserve(max(moves.values()) + 1)
        if pairs:
            self.copy_blocks(pairs)
        self._tables.move(moves)

    def block_table(self, request_id: int) -> Sequence[int]:
        return self._tables.table(request_id)

    def truncate(self, request_id: int, length: int) -> None:
        self._tables.truncate(request_id, length)

    def commit(self, request_id: int, start: int, end: int) -> None:
        self._tables.mark_written(request_id, start, end)

    def free(self, request_ids: Collection[int]) -> None:
        self._tables.release(request_ids)

    def discard(self, request_ids: Collection[int]) -> Collection[int]:
        for request_id in request_ids:
            self._tables.discard(request_id)
        return ()

    def clear(self) -> None:
        self._tables.clear()

    def usage(self) -> tuple[int, int]:
        return self._tables.num_used, self._tables.num_cached

    @contextmanager
    def scratch(self) -> Iterator[int]:
        """Swap in empty tables for a health check, and yield the spare block after the pool."""
        tables = self._tables
        self._tables = BlockTables(self.num_allocated + 1)
        self._in_scratch = True
        try:
            yield self.num_allocated
        finally:
            self._tables = tables
            self._in_scratch = False

    def owners(self, blocks: Sequence[int]) -> list[tuple[int | None, int]]:
        return self._tables.owners(blocks)

    def read(self, blocks: Sequence[int]) -> list[Buffer | None]:
        full = [block for block in blocks if self._tables.is_full(block)]
        data = dict(zip(full, self.read_blocks(full), strict=True))
        return [data.get(block) for block in blocks]

    def write(self, request_id: int, index: int, data: Sequence[Buffer]) -> None:
        end = index + len(data)
        self.write_blocks(self.block_table(request_id)[index:end], data)
        self.commit(request_id, index * BLOCK_TOKENS, end * BLOCK_TOKENS)

    def read_state(self, request_id: int) -> Buffer:
        return bytearray().join(self.read_blocks(self._tables.partial_blocks(request_id)))

    def write_state(self, request_id: int, data: Buffer) -> None:
        if blocks := self._tables.partial_blocks(request_id):
            self.write_blocks(blocks, [memoryview(data)[: self.spec.block_bytes]])
