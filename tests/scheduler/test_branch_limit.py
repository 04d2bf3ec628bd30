"""Which conversations stay cached if only a few blocks may share an index."""

import itertools

from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.scheduler.driver import drain, make
from tests.scheduler.pipeline import SharingPipeline, request

MAX_BRANCHES = 8


class Cache:
    def __init__(self) -> None:
        self._scheduler = make(1000 * BLOCK_TOKENS, shares_blocks=True, max_branches=MAX_BRANCHES)
        self._pipeline = SharingPipeline(1000)
        self._ids = itertools.count()

    def ask(self, token: int, num_blocks: int) -> int:
        """Send so many blocks of one token, and a few more tokens. Return the cached blocks."""
        prompt = [token] * (num_blocks * BLOCK_TOKENS + 5)
        cache = self._scheduler.kv_cache
        cached = cache.pool.find(cache.hashes(b"").hash_prefix(prompt, num_blocks))
        self._scheduler.add(request(next(self._ids), prompt, 1))
        drain(self._scheduler, self._pipeline)
        return len(cached)


def test_short_requests_evict_each_other_instead_of_idle_conversations() -> None:
    cache = Cache()
    lengths = [40, 20, 30]
    for token, length in enumerate(lengths):
        cache.ask(token, length)
    for token in range(100, 100 + 5 * MAX_BRANCHES):
        cache.ask(token, token % 2)
    assert [cache.ask(token, length) for token, length in enumerate(lengths)] == lengths
    assert cache.ask(101, 1) == 0


def test_stale_long_branches_give_way_to_short_ones_in_use() -> None:
    cache = Cache()
    for token in range(MAX_BRANCHES):
        cache.ask(token, 10)
    cached = [cache.ask(token, 2) for token in [100, 101] * 8]
    assert cached[-2:] == [2, 2]
