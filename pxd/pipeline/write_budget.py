"""Limits the SSD wear of KV offloading on a node."""

from pxd.token_bucket import TokenBucket
from pxd.units import GIB

BASE_SPACE_BYTES = 8 * GIB
FILLS_PER_DAY = 64
"""How many times a day a node's heads may write `BASE_SPACE_BYTES`, or `--kv-offload` if that is
set higher. By default that is 512 GiB a day, which an SSD rated for 600 TB endures for 3 years.
Two agents that evict each other without a break write about 40 GiB an hour.

By simulation, a day of 500 turns of one agent can reach about 370 GB if every turn has an extra
request of 3,000 new tokens. With Qwen3.8-Flash-Next and GLM-5.3-Flash, even a short extra request
raises it to as much as 200 GB."""
EVICTION_RESERVE = 7 / 8
"""The share of a day's bytes that is only for blocks which would otherwise be lost. So by default,
other saves slow down once a node has written 64 GiB in a short time."""
DAY_S = 24 * 3600


class WriteBudget:
    """A token bucket of bytes. Once it is empty, writing pauses until it can fill the space again:
    a trickle of blocks would save no conversation."""

    def __init__(self, space_bytes: int) -> None:
        self._space_bytes = max(space_bytes, BASE_SPACE_BYTES)
        self._bytes_per_day = FILLS_PER_DAY * self._space_bytes
        self._bucket = TokenBucket(self._bytes_per_day / DAY_S, self._bytes_per_day)
        self._paused_until = float("-inf")

    def charge(self, now: float, num_bytes: int) -> None:
        self._bucket.charge(now, num_bytes)
        if not self._bucket.has(now):
            self._paused_until = self._bucket.ready_at(self._space_bytes)

    def allows_writes(self, now: float) -> bool:
        return now >= self._paused_until

    def allows_idle_writes(self, now: float) -> bool:
        return self._bucket.has(now, EVICTION_RESERVE * self._bytes_per_day)
