"""Allocates logical KV blocks, counts their references, and finds blocks with a cached prefix.

The pipeline's head allocates blocks by number, and every stage uses these numbers in its own
storage. Modeled on vLLM's block pool and prefix cache.

A block is in one of three states:
- *held*: a request or a copy has a reference to it.
- *idle*: free, but cached under its hash. Idle blocks are evicted least recently used first.
- *blank*: free, with no content worth keeping.
"""

import hashlib
import heapq
from array import array
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice

import msgspec

from pxd.units import cdiv
from pxd.wire import ImageSpan

BlockHash = bytes


class BlockHashes:
    """Hashes the full blocks of a growing token sequence. `root` names the model and revision.

    Each hash covers the hash before it, so it identifies all tokens up to the end of its block.
    SHA-256, because a collision would leak another user's context. Sequences with different
    `salt` have no hash in common, as with vLLM's `cache_salt`. All images of one size have the same
    tokens, so a block's hash also covers the spans and digests of the `images` that reach into it.
    """

    __slots__ = ("_block_tokens", "_hashes", "_images", "_root")

    def __init__(
        self, root: bytes, block_tokens: int, salt: bytes = b"", images: Sequence[ImageSpan] = ()
    ) -> None:
        self._root = hashlib.sha256(b"pxd block root 1" + root).digest()
        if salt:
            self._root = hashlib.sha256(b"pxd block salt 1" + self._root + salt).digest()
        self._block_tokens = block_tokens
        self._images = images
        self._hashes: list[BlockHash] = []

    def of(self, tokens: Sequence[int], count: int) -> list[BlockHash]:
        """Hash the first `count` blocks; `tokens` must begin with those of earlier calls."""
        size = self._block_tokens
        while len(self._hashes) < count:
            index = len(self._hashes)
            parent = self._hashes[-1] if self._hashes else self._root
            start, end = index * size, (index + 1) * size
            part = array("i", tokens[start:end]).tobytes()
            if images := [span for span in self._images if span.start < end and start < span.end]:
                part += msgspec.msgpack.encode(images)
            self._hashes.append(hashlib.sha256(parent + part).digest())
        return self._hashes[:count]

    def at(self, tokens: Sequence[int], index: int) -> BlockHash:
        """Return the hash of the block at `index`; `tokens` must extend those of earlier calls."""
        if index >= len(self._hashes):
            self.of(tokens, index + 1)
        return self._hashes[index]


BLOCK_TOKENS = 64
"""The token positions in one KV block."""

MAX_STATE_WINDOW = 1024
"""The largest sliding window that is kept as state. Each request takes all of its state at once,
so short requests would waste too much memory with larger ones."""


def blocks_for(tokens: int) -> int:
    return cdiv(tokens, BLOCK_TOKENS)


def whole_blocks(tokens: int) -> int:
    """Round tokens up to a multiple of `BLOCK_TOKENS`."""
    return blocks_for(tokens) * BLOCK_TOKENS


class BlockPool:
    """Counts references to `capacity` blocks, from requests and from copies in flight.

    The lowest blank block is taken first, so that stages need memory only up to the highest one in
    use. Blocks that were never used cost nothing here.
    """

    def __init__(self, capacity: int, first: int = 0) -> None:
        """Blocks are numbered from `first` on. Only a pool that begins at 0 can be resized."""
        self.capacity = capacity
        self.first = first
        self._ref_counts: dict[int, int] = {}
        self.excess: set[int] = set()
        """Blocks beyond the capacity that are still held after `resize`."""
        self.blanked: set[int] = set()
        """Blank blocks that once had content. The caller removes those it reports to the stages."""
        # Blank blocks are listed lazily. Those below `_frontier` are in the heap `_blank`. From
        # `_frontier` on, every block is blank unless it is held or idle.
        self._blank: list[int] = []
        self._frontier = first
        # Free but cached, in the order of eviction.
        self._idle: OrderedDict[int, None] = OrderedDict()
        self._by_hash: dict[BlockHash, int] = {}
        self._hash_of: dict[int, BlockHash] = {}

    @property
    def free(self) -> int:
        """The number of blocks without references."""
        # Excess blocks have references, but take none of the capacity.
        return self.capacity - len(self._ref_counts) + len(self.excess)

    @property
    def used(self) -> int:
        return self.capacity - self.free

    @property
    def idle(self) -> int:
        """The number of free blocks that `find` may return."""
        return len(self._idle)

    @property
    def blank(self) -> int:
        """The number of blocks that can be allocated without evicting any."""
        return self.free - self.idle

    @property
    def cached(self) -> int:
        """The number of blocks that `find` may return, held or not."""
        return len(self._by_hash)

    def ref_count(self, block: int) -> int:
        return self._ref_counts.get(block, 0)

    def allocate(self, count: int) -> list[int]:
        """Take `count` blocks, at most `free`, with one reference each; evicts if need be."""
        if count > self.free:
            raise ValueError(f"{count} blocks wanted, but only {self.free} are free")
        blocks = []
        for _ in range(count):
            if self.blank > 0:
                block = self._take_blank()
            else:
                block, _ = self._idle.popitem(last=False)
                del self._by_hash[self._hash_of.pop(block)]
            self._ref_counts[block] = 1
            self.blanked.discard(block)
            blocks.append(block)
        return blocks

    def _take_blank(self) -> int:
        """Remove the lowest blank block from the blank ones, and return it."""
        if self._blank:
            return heapq.heappop(self._blank)
        while self._frontier in self._ref_counts or self._frontier in self._idle:
            self._frontier += 1
        self._frontier += 1
        return self._frontier - 1

    def _make_blank(self, block: int) -> None:
        self.excess.discard(block)
        self.blanked.add(block)
        if block < self._frontier:
            heapq.heappush(self._blank, block)

    def resize(
        self, capacity: int, fixed: Collection[int] = (), max_moves: int = 0
    ) -> dict[int, int]:
        """Change the capacity, and evict the least recently used blocks that no longer fit.

        Up to `max_moves` blocks beyond the capacity, except `fixed` ones, move to blank blocks. The
        rest lose their hashes, and are never allocated again. Returns {old block: new block}.
        """
        while self._idle and len(self._ref_counts) + len(self._idle) > capacity:
            oldest = next(iter(self._idle))
            self.evict(self._hash_of[oldest])
        self.capacity = capacity
        self._frontier = min(self._frontier, capacity)
        self._blank = sorted(block for block in self._blank if block < capacity)

        taken = [*self._ref_counts, *self._idle]
        movable = [block for block in taken if block >= capacity and block not in fixed]
        num_blank = capacity - sum(1 for block in taken if block < capacity)
        num_moves = min(num_blank, max_moves)
        moves = {block: self._take_blank() for block in movable[:num_moves]}
        self._renumber(moves)

        # What could not move is uncached. Held blocks stay as excess until they are dropped.
        self.excess = {block for block in self._ref_counts if block >= capacity}
        for block in [block for block in self._hash_of if block >= capacity]:
            self._idle.pop(block, None)
            self.forget(block)
        return moves

    def _renumber(self, moves: Mapping[int, int]) -> None:
        """Give moved blocks their new numbers. They keep their place in the order of eviction."""
        self.blanked.difference_update(moves.values())
        self._ref_counts = {moves.get(block, block): n for block, n in self._ref_counts.items()}
        self._idle = OrderedDict.fromkeys(moves.get(block, block) for block in self._idle)
        self._hash_of = {
            moves.get(block, block): block_hash for block, block_hash in self._hash_of.items()
        }
        self._by_hash = {block_hash: block for block, block_hash in self._hash_of.items()}

    def block_of(self, block_hash: BlockHash) -> int | None:
        return self._by_hash.get(block_hash)

    def next_evicted(self, count: int) -> list[tuple[int, BlockHash]]:
        """The cached blocks that allocating `count` blocks would evict."""
        idle = islice(self._idle, max(0, count - self.blank))
        return [(block, self._hash_of[block]) for block in idle]

    def find(self, hashes: Iterable[BlockHash]) -> list[int]:
        """The blocks of the longest known prefix of `hashes`."""
        blocks = []
        for block_hash in hashes:
            block = self._by_hash.get(block_hash)
            if block is None:
                break
            blocks.append(block)
        return blocks

    def hold(self, block: int) -> None:
        """Add a reference to a block that is held or cached."""
        if block in self._ref_counts:
            self._ref_counts[block] += 1
        else:
            del self._idle[block]
            self._ref_counts[block] = 1

    def drop(self, blocks: Sequence[int], *, soon: bool = False) -> None:
        """Remove one reference from each block. `blocks` are in the order of their positions.

        The end of a prefix is evicted first, because it cannot be found without the beginning. With
        `soon`, these blocks are evicted before all others, in the given order.
        """
        for block in reversed(blocks):
            self._ref_counts[block] -= 1
            if not self._ref_counts[block]:
                del self._ref_counts[block]
                if block in self._hash_of:
                    self._idle[block] = None
                    if soon:
                        self._idle.move_to_end(block, last=False)
                else:
                    self._make_blank(block)

    def register(self, block: int, block_hash: BlockHash) -> None:
        """Cache a held block that every stage has filled, unless its hash is already cached."""
        if block not in self._ref_counts:
            raise ValueError(f"nobody holds block {block}")
        is_new = block_hash not in self._by_hash and block not in self._hash_of
        if is_new and block < self.first + self.capacity:
            self._by_hash[block_hash] = block
            self._hash_of[block] = block_hash

    def evict(self, block_hash: BlockHash) -> None:
        """Evict the block with this hash now, if there is one and it is free."""
        block = self._by_hash.get(block_hash)
        if block is not None and block in self._idle:
            del self._idle[block]
            self.forget(block)
            self._make_blank(block)

    def discard(self, block_hash: BlockHash) -> None:
        """Remove the block with this hash from the cache, even if it is held."""
        self.evict(block_hash)
        if (block := self.block_of(block_hash)) is not None:
            self.forget(block)

    def evict_oldest(self, hashes: Collection[BlockHash]) -> None:
        """Evict the least recently used free block that has one of these hashes, if any."""
        for block in self._idle:
            if self._hash_of[block] in hashes:
                self.evict(self._hash_of[block])
                return

    def touch(self, blocks: Sequence[int]) -> None:
        """Mark cached blocks as just used, so that others are evicted first."""
        for block in blocks:
            self.hold(block)
        self.drop(blocks)

    def restore(self, hashes: Mapping[int, BlockHash]) -> None:
        """Fill a new pool's cache with blocks that kept their content, in order of eviction."""
        for block, block_hash in hashes.items():
            if block_hash not in self._by_hash:
                self._by_hash[block_hash] = block
                self._hash_of[block] = block_hash
                self._idle[block] = None

    def forget(self, block: int) -> None:
        """Forget the content of a held block, which can no longer be relied on."""
        block_hash = self._hash_of.pop(block, None)
        if block_hash is not None:
            del self._by_hash[block_hash]
