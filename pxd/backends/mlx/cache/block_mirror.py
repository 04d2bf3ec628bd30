"""Tracks where the scheduler's KV blocks are, on a backend that has no paged attention.

The scheduler allocates KV in numbered blocks, but MLX stores each request's KV in one contiguous
segment. If a request is given blocks [5, 9], then block 9 is at index 1 of its segment: positions
[BLOCK_TOKENS, 2 * BLOCK_TOKENS). This module does only that bookkeeping; it has no arrays.

A block is live in a segment until the scheduler evicts it or gives it to another request. After
its request ends, a segment stays for the prefix cache as long as it has a live block.

Segments share nothing, so a block is live in at most one. A new request's *prefix hits* are the
blocks whose KV is copied to the start of its segment. The blocks that it is assigned also start at
index 0, and so cover that copy. Say A has blocks [5, 9], and B arrives with the hits [5]:

    A is running   B is assigned, say, [7, 8]. Block 5 stays in A's segment, and 7 is its copy.
    A has ended    B is assigned [5, 8]. Block 5 moves to B's segment; only 9 stays live in A's.

Methods that take blocks or end requests return the *emptied* segments: those that are left with
neither a running request nor a live block. The mirror has forgotten them.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.wire import NewBlocks, NewRequest


class BlockLocation(NamedTuple):
    segment: int
    block_index: int  # within the segment


class MirrorError(Exception):
    """The scheduler contradicts its earlier messages; nothing has been changed."""


class BlockRun(msgspec.Struct, frozen=True):
    """Consecutive blocks [`first`, `first` + `count`) of segment `segment`."""

    segment: int
    first: int
    count: int

    @property
    def start(self) -> int:
        """Its first position."""
        return self.first * BLOCK_TOKENS

    @property
    def end(self) -> int:
        return (self.first + self.count) * BLOCK_TOKENS


def _merge_runs(locations: Iterable[tuple[int, int]]) -> list[BlockRun]:
    """Merge blocks, each given as (segment, index in it), into runs of consecutive ones."""
    runs: list[BlockRun] = []
    for segment, index in locations:
        if runs and (runs[-1].segment, runs[-1].end) == (segment, index * BLOCK_TOKENS):
            runs[-1] = BlockRun(segment, runs[-1].first, runs[-1].count + 1)
        else:
            runs.append(BlockRun(segment, index, 1))
    return runs


class _Segment:
    __slots__ = ("blocks", "is_running", "num_live_blocks")

    def __init__(self) -> None:
        self.blocks: list[int] = []  # the ids that it was assigned, even if they were taken since
        self.num_live_blocks = 0  # how many of those blocks it still holds
        self.is_running = True  # whether its request is running


class BlockMirror:
    """Tracks the segment of each block. A request gets a new segment each time it is opened.

    For each step, call `release`, then `check`, `open` for each new request, and `assign`.
    `open` must locate the hits before `assign` or `unassign` takes them from their segments.
    """

    def __init__(self) -> None:
        self._segments: dict[int, _Segment] = {}
        self._segment_ids: dict[int, int] = {}  # running request -> segment id
        self._locations: dict[int, BlockLocation] = {}  # by block id
        self._next_segment_id = 0

    @property
    def num_segments(self) -> int:
        return len(self._segments)

    def segment_of(self, request_id: int) -> int:
        return self._segment_ids[request_id]

    def locate(self, block: int) -> BlockLocation | None:
        """Return the segment that holds a block, and the block's index in it."""
        return self._locations.get(block)

    def num_live_blocks(self, segment: int) -> int:
        """Return how many blocks a segment still holds."""
        return self._segments[segment].num_live_blocks if segment in self._segments else 0

    def live_runs(self, segment: int) -> list[BlockRun]:
        """Return the blocks that a segment still holds; the storage around them may be freed."""
        blocks = self._segments[segment].blocks if segment in self._segments else []
        return _merge_runs(
            (segment, index)
            for index, block in enumerate(blocks)
            if self._locations.get(block) == (segment, index)
        )

    def check(self, new_requests: Iterable[NewRequest], lengths: Mapping[int, int]) -> None:
        """Raise `MirrorError` if a prefix hit is missing. `lengths` has each segment's tokens."""
        for new_request in new_requests:
            if blocks_for(new_request.num_cached_tokens) != len(new_request.hits):
                raise MirrorError(
                    f"{len(new_request.hits)} blocks for {new_request.num_cached_tokens} positions"
                )
            for index, block in enumerate(new_request.hits):
                if not self._is_valid_hit(block, index, new_request.num_cached_tokens, lengths):
                    raise MirrorError(f"block {block} does not hold block {index} of a prefix")

    def _is_valid_hit(self, block: int, index: int, end: int, lengths: Mapping[int, int]) -> bool:
        """Whether `block` is live, computed to `end`, and at `index`: KV depends on position."""
        location = self._locations.get(block)
        if location is None or location.block_index != index:
            return False
        return lengths.get(location.segment, 0) >= min((index + 1) * BLOCK_TOKENS, end)

    def open(self, new_request: NewRequest) -> list[BlockRun]:
        """Start a request's segment, without blocks. Return where its prefix hits are, in order.

        The caller copies the KV of those runs to the new segment.
        """
        runs = _merge_runs(self._locations[block] for block in new_request.hits)
        self._segments[self._next_segment_id] = _Segment()
        self._segment_ids[new_request.request_id] = self._next_segment_id
        self._next_segment_id += 1
        return runs

    def assign(self, new_blocks: Iterable[NewBlocks]) -> list[int]:
        """Assign blocks to their requests' segments; returns the emptied segments."""
        emptied = []
        for allocation in new_blocks:
            segment_id = self._segment_ids.get(allocation.request_id)
            if segment_id is None:
                continue  # The request is not open here.
            segment = self._segments[segment_id]
            for block in allocation.blocks:
                emptied += self._unassign(block)
                self._locations[block] = BlockLocation(segment_id, len(segment.blocks))
                segment.blocks.append(block)
                segment.num_live_blocks += 1
        return emptied

    def unassign(self, blocks: Iterable[int]) -> list[int]:
        """Take blocks from their segments; returns the emptied segments."""
        return [segment for block in blocks for segment in self._unassign(block)]

    def move(self, moves: Mapping[int, int]) -> list[int]:
        """Renumber blocks {old id: new id}, all at once; returns the emptied segments."""
        # Take all sources out first, since one move's target may be another's source.
        locations = {
            moves[block]: self._locations.pop(block) for block in moves if block in self._locations
        }
        emptied = self.unassign(moves.values())
        for block, (segment, index) in locations.items():
            self._locations[block] = BlockLocation(segment, index)
            self._segments[segment].blocks[index] = block
        return emptied

    def unassign_from(self, first: int) -> list[int]:
        """`unassign` all blocks with an id of `first` or more."""
        return self.unassign([block for block in self._locations if block >= first])

    def release(self, request_ids: Iterable[int]) -> list[int]:
        """End requests; returns the emptied segments. Unknown requests are ignored."""
        emptied = []
        for request_id in request_ids:
            segment_id = self._segment_ids.pop(request_id, None)
            if segment_id is not None:
                self._segments[segment_id].is_running = False
                emptied += self._drop_if_empty(segment_id)
        return emptied

    def discard(self, request_id: int) -> None:
        """Forget a request's segment, whose content is lost. Unknown requests are ignored."""
        segment_id = self._segment_ids.pop(request_id, None)
        if segment_id is None:
            return
        for index, block in enumerate(self._segments.pop(segment_id).blocks):
            if self._locations.get(block) == (segment_id, index):
                del self._locations[block]

    def _unassign(self, block: int) -> list[int]:
        location = self._locations.pop(block, None)
        if location is None or location.segment not in self._segments:
            return []
        self._segments[location.segment].num_live_blocks -= 1
        return self._drop_if_empty(location.segment)

    def _drop_if_empty(self, segment_id: int) -> list[int]:
        segment = self._segments[segment_id]
        if segment.is_running or segment.num_live_blocks:
            return []
        del self._segments[segment_id]
        return [segment_id]
