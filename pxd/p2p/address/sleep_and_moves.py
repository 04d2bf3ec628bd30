"""Notices that this machine has slept, or has moved to another network."""

import msgspec

INTERVAL = 1.0
"""Seconds between two polls, each of which takes less than a millisecond."""

SLEPT = 5.0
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

    A steady clock stops while some systems sleep, and a wall clock may be set. The clock that
    advanced more counts, since a false alarm costs only a ping per connection.
    """

    def __init__(self, steady: float, wall: float, addresses: frozenset[str]) -> None:
        self._steady = steady
        self._wall = wall
        self._addresses = addresses

    def poll(self, steady: float, wall: float, addresses: frozenset[str]) -> NetworkChange | None:
        """Return what changed since the last poll, or None. Call this every `INTERVAL` seconds."""
        late_s = max(steady - self._steady, wall - self._wall) - INTERVAL
        change = NetworkChange(
            slept=late_s if late_s > SLEPT else 0.0,
            lost=self._addresses - addresses,
            gained=addresses - self._addresses,
        )
        self._steady = steady
        self._wall = wall
        self._addresses = addresses
        return change if change != NetworkChange() else None
