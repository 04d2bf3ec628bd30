"""Keeps to `Capabilities.max_branches`: the number of different cached blocks at one index.

The loss of a block costs all that follow it, so the shortest branch is evicted. As in GreedyDual
(Young 1994), each eviction raises the priority of later blocks, so that stale branches go too.
"""

from collections import defaultdict
from collections.abc import Sequence

from pxd.scheduler.blocks import BlockHash, BlockPool


class BranchLimit:
    def __init__(self, pool: BlockPool, limit: int) -> None:
        self._pool = pool
        self._limit = limit
        # Both by index. The least recently used block comes first.
        self._priorities: defaultdict[int, dict[BlockHash, int]] = defaultdict(dict)
        self._evicted_priority: defaultdict[int, int] = defaultdict(int)

    def touch(self, branch: Sequence[BlockHash], first_index: int = 0) -> None:
        """Record a use of consecutive blocks."""
        end = first_index + len(branch)
        for index, block_hash in enumerate(branch, first_index):
            before = self._priorities[index].pop(block_hash, 0)
            priority = self._evicted_priority[index] + end - index
            self._priorities[index][block_hash] = max(before, priority)

    def add(self, block_hash: BlockHash, index: int) -> None:
        """Count a newly cached block, and evict free ones beyond the limit."""
        self.touch([block_hash], index)
        priorities = self._priorities[index]
        free = []
        for other in list(priorities):
            if (block := self._pool.block_of(other)) is None:
                del priorities[other]
            elif not self._pool.ref_count(block):
                free.append(other)
        num_excess = max(0, len(priorities) - self._limit)
        for victim in sorted(free, key=priorities.__getitem__)[:num_excess]:
            self._evicted_priority[index] = priorities.pop(victim)
            self._pool.evict(victim)
