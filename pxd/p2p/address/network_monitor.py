"""Notices that this machine has slept, or has moved to another network."""

import msgspec

POLL_INTERVAL_S = 1.0
"""Seconds between two polls, each of which takes less than a millisecond."""

SLEEP_THRESHOLD_S = 5.0
"""A poll that is this many seconds late means that the machine, or this process, has slept."""


class NetworkChange(msgspec.Struct, frozen=True):
    """A change of this machine's network, or a time during which it slept."""

    slept: float = 0.0
    """How many seconds it slept; 0 if it did not."""
    lost: frozenset[str] = frozenset()
    """IP addresses, with their zones, that this machine no longer has."""
    gained: frozenset[str] = frozenset()
    """IP addresses, with their zones, that are new."""

    def __str__(self) -> str:
        parts = [f"slept for {self.slept:.0f} s"] if self.slept else []
        if self.lost:
            parts.append(f"lost {', '.join(sorted(self.lost))}")
        if self.gained:
            parts.append(f"now has {', '.join(sorted(self.gained))}")
        return "; ".join(parts)


class NetworkMonitor:
    """Compares one poll with the next. Pure; times are in seconds.

    A monotonic clock stops while some systems sleep, and a wall clock may be set. The clock that
    advanced more counts, since a false alarm costs only a ping per connection.
    """

    def __init__(self, monotonic: float, wall: float, addresses: frozenset[str]) -> None:
        self._last_monotonic = monotonic
        self._last_wall = wall
        self._last_addresses = addresses

    def poll(
        self, monotonic: float, wall: float, addresses: frozenset[str]
    ) -> NetworkChange | None:
        """Return what changed since the last poll, or None. Call this every `POLL_INTERVAL_S`
        seconds."""
        late_s = max(monotonic - self._last_monotonic, wall - self._last_wall) - POLL_INTERVAL_S
        change = NetworkChange(
            slept=late_s if late_s > SLEEP_THRESHOLD_S else 0.0,
            lost=self._last_addresses - addresses,
            gained=addresses - self._last_addresses,
        )
        self._last_monotonic = monotonic
        self._last_wall = wall
        self._last_addresses = addresses
        return change if change != NetworkChange() else None
