"""Remembers which pipeline has cached which prefix, for cache-aware routing."""

from collections import Counter
from collections.abc import Iterator, Sequence

from cachetools import FIFOCache

MAX_PREFIXES = 16_384
"""An entry takes about 200 bytes."""

MAX_PREFIX_BLOCKS = 1024
"""The max blocks of one request that count, so that it cannot evict all others."""

Prefix = Sequence[bytes]
"""The hashes of a prompt's full blocks. Each covers all before it, as in `pxd.scheduler.blocks`."""

COMMON_BRANCHES = 2
"""After this many branches, a prefix is no longer taken for one conversation's."""
CONVERSATION_BRANCHES = 8
"""The same for a prefix that contains a whole earlier request. Its branches are mostly an agent's
side requests, such as for a summary, but may be very short questions after one system prompt."""
RECENT_BRANCHES = 32


class BranchPoint:
    """Counts the requests whose known prefix has ended at one block, such as a system prompt's
    last. A conversation passes each block once, unless its turns are shorter than a block."""

    def __init__(self) -> None:
        self.branches = Counter[str]()
        """By pipeline. They outlast their requests, since an agent between two turns has none
        running. Old ones fade, so that a new replica has little to catch up on."""
        self.is_conversation = False
        self._longest_tail = 0
        self._last_digest: int | None = None

    @property
    def is_common(self) -> bool:
        limit = CONVERSATION_BRANCHES if self.is_conversation else COMMON_BRANCHES
        return self.branches.total() >= limit

    def add(self, pipeline: str, new_blocks: Prefix, tail: tuple[int, ...]) -> None:
        """Count a request, unless it repeats the one before, or may be a short turn after it."""
        digest = hash((*new_blocks[-1:], tail))
        if digest == self._last_digest:
            return
        self._last_digest = digest
        if new_blocks or self.is_common or len(tail) <= self._longest_tail:
            self.branches[pipeline] += 1
        self._longest_tail = max(self._longest_tail, len(tail))
        if self.branches[pipeline] > RECENT_BRANCHES:
            self.branches = Counter({name: count // 2 for name, count in self.branches.items()})


class PrefixAffinity:
    """Maps at most `limit` block hashes to pipelines, and evicts the least recently used."""

    def __init__(self, limit: int = MAX_PREFIXES) -> None:
        # Setting an entry again makes it the newest. A lookup does not, as it computes nothing.
        self._pipelines: FIFOCache[bytes, str] = FIFOCache(limit)
        self._branch_points: FIFOCache[bytes, BranchPoint] = FIFOCache(limit)

    def remember(self, prefix: Prefix, pipeline: str) -> None:
        """Record that `pipeline` has computed all of `prefix`.

        The end of a prefix is evicted first, as in the KV cache.
        """
        for block_hash in reversed(prefix[:MAX_PREFIX_BLOCKS]):
            self._pipelines[block_hash] = pipeline
        self.get_branch_point(prefix).is_conversation = True

    def get_branch_point(self, prefix: Prefix) -> BranchPoint:
        """Return the counts for the last block of `prefix`."""
        if not 0 < len(prefix) < MAX_PREFIX_BLOCKS:
            return BranchPoint()  # All turns of a longer conversation would seem to branch here.
        point = self._branch_points.get(prefix[-1]) or BranchPoint()
        passed = filter(None, map(self._branch_points.get, prefix))
        point.is_conversation = any(earlier.is_conversation for earlier in passed)
        self._branch_points[prefix[-1]] = point
        return point

    def find(self, prefix: Prefix) -> Iterator[tuple[int, str]]:
        """Yield the known prefixes, longest first, as (length in blocks, latest pipeline)."""
        for length in range(min(len(prefix), MAX_PREFIX_BLOCKS), 0, -1):
            pipeline_id = self._pipelines.get(prefix[length - 1])
            if pipeline_id is not None:
                yield length, pipeline_id
