"""Remembers which pipeline has cached which prefix, for cache-aware routing."""

from collections import OrderedDict
from collections.abc import Iterator, Sequence

MAX_PREFIXES = 16_384
"""An entry takes about 200 bytes."""

MAX_PREFIX_BLOCKS = 1024
"""The max blocks of one request that count, so that it cannot evict all others."""

Prefix = Sequence[bytes]
"""The hashes of a prompt's full blocks. Each covers all before it, as in `pxd.scheduler.blocks`."""


class PrefixAffinity:
    """Maps at most `limit` block hashes to pipelines, and evicts the least recently used."""

    def __init__(self, limit: int = MAX_PREFIXES) -> None:
        self._limit = limit
        self._pipelines: OrderedDict[bytes, str] = OrderedDict()

    def remember(self, prefix: Prefix, pipeline: str) -> None:
        """Record that `pipeline` has computed all of `prefix`.

        The end of a prefix is evicted first, as in the KV cache.
        """
        for block_hash in reversed(prefix[:MAX_PREFIX_BLOCKS]):
            self._pipelines[block_hash] = pipeline
            self._pipelines.move_to_end(block_hash)
        while len(self._pipelines) > self._limit:
            self._pipelines.popitem(last=False)

    def find(self, prefix: Prefix) -> Iterator[tuple[int, str]]:
        """Yield the known prefixes, longest first, as (length in blocks, latest pipeline)."""
        for length in range(min(len(prefix), MAX_PREFIX_BLOCKS), 0, -1):
            pipeline_id = self._pipelines.get(prefix[length - 1])
            if pipeline_id is not None:
                yield length, pipeline_id
