"""Merges last-writer-wins maps: of API keys, model settings, aliases and revisions.

Members exchange whole maps, and the order of merging does not matter (a state-based CRDT: Shapiro
et al., 2011). To delete an entry, a later one says that it is gone.
"""

import hashlib
from collections.abc import Hashable, Iterable
from typing import Protocol, Self

import msgspec

from pxd.bounds import MAX_COUNT

PRE_JOIN_STAMP = 0
"""Marks what a node set before it joined the cluster. It loses against everything."""
NEVER_SET_STAMP = 1
"""Marks a value that nobody has set. It loses against any real change."""


class Entry(Protocol):
    """What `merge` needs from the entries of a map."""

    @property
    def key(self) -> Hashable: ...

    @property
    def stamp(self) -> int:
        """When it last changed, in milliseconds since the epoch."""

    @property
    def retention_priority(self) -> tuple[bool, int]:
        """(is in use, stamp). A full map evicts the entries with the lowest priority."""

    def merge(self, other: Self) -> Self:
        """Merge two entries with the same key."""


def merge[EntryT: Entry](
    ours: Iterable[EntryT], theirs: Iterable[EntryT], limit: int, max_stamp: int = MAX_COUNT
) -> tuple[EntryT, ...]:
    """Merge two maps, and return the `limit` entries with the highest priority, in ascending order.

    Entries of `theirs` with a stamp above `max_stamp` are ignored. Otherwise a malicious member
    could write an entry that nothing can replace.
    """
    merged = {entry.key: entry for entry in ours}
    for entry in theirs:
        if entry.stamp <= max_stamp:
            merged[entry.key] = entry.merge(merged.get(entry.key, entry))
    return tuple(
        sorted(merged.values(), key=lambda entry: (entry.retention_priority, entry.key))[-limit:]
    )


def next_stamp(now: float, entries: Iterable[Entry]) -> int:
    """Return a stamp for a change at `now` (Unix time) that wins over all `entries`."""
    latest = max((entry.stamp for entry in entries), default=NEVER_SET_STAMP)
    # Use the time in milliseconds, unless this clock is behind an existing stamp.
    return min(max(int(now * 1000), latest + 1, NEVER_SET_STAMP + 1), MAX_COUNT)


def digest(entries: object) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(entries)).digest()
