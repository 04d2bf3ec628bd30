"""Holds the list of banned nodes, which the members exchange and merge.

There is one entry per peer. To lift a ban, a newer entry with `banned=False`, a pardon, replaces
it. An entry's stamp is a logical clock, and the greater one wins. The order of merging does not
matter as long as at most `MAX_BANS` peers were ever named.
"""

import hashlib
from collections.abc import Iterable
from typing import Annotated

import msgspec

from pxd.bounds import MAX_COUNT, Count, Identifier

MAX_BANS = 1024


class Ban(msgspec.Struct, frozen=True, array_like=True):
    """The ban or pardon of `peer`, known to people as `name`, by the member `by`.

    A new entry takes the greatest stamp of the whole table plus one.
    """

    peer: Identifier
    stamp: Count
    banned: bool
    by: Annotated[str, msgspec.Meta(max_length=128)]
    name: Annotated[str, msgspec.Meta(max_length=64)] = ""
    revokes_keys: bool = False
    """Whether all API keys that were made on the peer are void, not only launch and admin keys."""

    @property
    def precedence(self) -> tuple[int, bool, bool, str, str]:
        """Decides between two entries about one peer: the greater wins, so a ban wins a tie."""
        return self.stamp, self.banned, self.revokes_keys, self.by, self.name


BanList = Annotated[tuple[Ban, ...], msgspec.Meta(max_length=MAX_BANS)]


class BanTable:
    """Holds at most `MAX_BANS` entries. Evicts pardons before bans, and the oldest first."""

    def __init__(self, bans: Iterable[Ban] = ()) -> None:
        self._bans = {ban.peer: ban for ban in bans}

    @property
    def entries(self) -> tuple[Ban, ...]:
        """All entries, sorted by peer id so that equal tables have the same digest."""
        return tuple(self._bans[peer] for peer in sorted(self._bans))

    @property
    def banned(self) -> frozenset[str]:
        return frozenset(ban.peer for ban in self._bans.values() if ban.banned)

    @property
    def is_full(self) -> bool:
        """Whether no further peer can be banned without another ban being forgotten."""
        return len(self.banned) >= MAX_BANS

    @property
    def digest(self) -> bytes:
        return hashlib.sha256(msgspec.msgpack.encode(self.entries)).digest()

    def get(self, peer: str) -> Ban | None:
        return self._bans.get(peer)

    def make_entry(
        self, peer: str, *, banned: bool, by: str, name: str = "", revokes_keys: bool = False
    ) -> Ban:
        """Return an entry that will replace the one about `peer` when it is merged."""
        if banned and peer in self._bans:
            revokes_keys |= self._bans[peer].revokes_keys
        return Ban(peer, min(self._max_stamp() + 1, MAX_COUNT), banned, by, name, revokes_keys)

    def merge(self, others: Iterable[Ban], max_stamp: int = MAX_COUNT) -> "BanTable":
        """Return a new table that also has `others`.

        Stamps above `max_stamp` are ignored, or a malicious member could use up all stamps.
        """
        merged = dict(self._bans)
        for ban in others:
            current = merged.get(ban.peer)
            if ban.stamp <= max_stamp and (current is None or ban.precedence > current.precedence):
                merged[ban.peer] = ban
        kept = sorted(merged.values(), key=lambda ban: (ban.banned, ban.stamp, ban.peer))
        return BanTable(kept[-MAX_BANS:])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BanTable) and self._bans == other._bans

    __hash__ = None  # type: ignore[assignment]

    def _max_stamp(self) -> int:
        return max((ban.stamp for ban in self._bans.values()), default=0)
