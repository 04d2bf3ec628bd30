"""Limits connections that have not proved the cluster key, so that members still get through.

`PendingConnections` limits how many wait for admission at once. `HandshakeLimiter` keeps a token
bucket per address. A failed handshake or proof takes a token, and tokens return over time. While
there is none, connections from that address are closed as soon as they are accepted, which costs
this node less than the caller. An address from which a member was admitted, which may be a whole
household behind one router, has a far larger bucket.
"""

import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import trio
from cachetools import FIFOCache

from pxd.p2p.address.multiaddrs import strip_zone
from pxd.token_bucket import TokenBucket

CAPACITY = 4096
"""How many addresses have a bucket, among strangers and among members each."""

# The failed handshakes that an address is allowed: at once, and on average.
BURST = 20.0
FAILURES_PER_SECOND = 0.5
TRUSTED_BURST = 400.0
TRUSTED_FAILURES_PER_SECOND = 20.0
TRUST_DURATION_S = 3600.0
"""Seconds after the last admission from an address."""


class _TrustedNetwork(NamedTuple):
    bucket: TokenBucket
    expires_at: float


class HandshakeLimiter:
    """Rate-limits failed handshakes per address. `now` is in seconds on a monotonic clock."""

    def __init__(self, capacity: int = CAPACITY) -> None:
        self._strangers: FIFOCache[str, TokenBucket] = FIFOCache(capacity)
        # Kept separately, so that no number of strangers can displace a member's address.
        self._trusted: FIFOCache[str, _TrustedNetwork] = FIFOCache(capacity)

    def allows(self, host: str, now: float) -> bool:
        """Return whether a connection from `host` may try to be admitted."""
        network = _subscriber_network(host)
        bucket = self._trusted_bucket(network, now) or self._strangers.get(network)
        return bucket is None or bucket.has(now)

    def record_failure(self, host: str, now: float) -> None:
        """Note that an admission from `host` failed."""
        network = _subscriber_network(host)
        bucket = self._trusted_bucket(network, now)
        if bucket is None:
            bucket = self._strangers.get(network) or TokenBucket(FAILURES_PER_SECOND, BURST)
            self._strangers[network] = bucket
        bucket.take(now)

    def record_success(self, host: str, now: float) -> None:
        """Note that a member was admitted from `host`, which has a large bucket from now on."""
        network = _subscriber_network(host)
        bucket = self._trusted_bucket(network, now)
        if bucket is None:
            bucket = TokenBucket(TRUSTED_FAILURES_PER_SECOND, TRUSTED_BURST)
        self._trusted[network] = _TrustedNetwork(bucket, expires_at=now + TRUST_DURATION_S)

    def _trusted_bucket(self, network: str, now: float) -> TokenBucket | None:
        trusted = self._trusted.get(network)
        if trusted is None or now >= trusted.expires_at:
            return None
        return trusted.bucket


def _subscriber_network(host: str) -> str:
    """Return one subscriber's network: an IPv4 address, an IPv6 /64 or a link-local address."""
    try:
        address = ipaddress.ip_address(strip_zone(host))
    except ValueError:
        return host
    mapped = getattr(address, "ipv4_mapped", None)
    if mapped is not None:
        return str(mapped)
    if address.version == 4 or address.is_link_local or address.is_loopback:
        return str(address)
    return str(ipaddress.ip_network((address, 64), strict=False))


# The maximum numbers of connections that wait for admission.
MAX_PENDING_PER_ADDRESS = 32
MAX_PENDING = 128


class PendingConnections:
    """Limits the pending connections per remote address and in total.

    Beyond the limit it drops the oldest instead of refusing the newest. An honest peer needs only
    milliseconds, so an old pending connection is most likely a half-open socket.
    """

    def __init__(
        self, per_address: int = MAX_PENDING_PER_ADDRESS, total: int = MAX_PENDING
    ) -> None:
        self._per_address = per_address
        self._total = total
        self._scopes: dict[trio.CancelScope, str] = {}
        """The remote address of each pending connection, oldest first."""

    def __len__(self) -> int:
        return len(self._scopes)

    @contextmanager
    def hold_slot(self, address: str, *, within: float) -> Iterator[trio.CancelScope]:
        """Hold a slot for a handshake during a `with` block, evicting another one if necessary.

        The block is cancelled after `within` seconds, or earlier if it is evicted in turn.
        """
        if self._count_pending(address) >= self._per_address:
            self._evict_oldest(address)
        elif len(self._scopes) >= self._total:
            busiest_address = max(set(self._scopes.values()), key=self._count_pending)
            self._evict_oldest(busiest_address)
        with trio.move_on_after(within) as scope:
            self._scopes[scope] = address
            try:
                yield scope
            finally:
                self._scopes.pop(scope, None)

    def _count_pending(self, address: str) -> int:
        return list(self._scopes.values()).count(address)

    def _evict_oldest(self, address: str) -> None:
        oldest = next(scope for scope, other in self._scopes.items() if other == address)
        del self._scopes[oldest]
        oldest.cancel()
