"""Stores the known addresses of peers, and saves them so that a restarted node can reconnect."""

import logging
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec
from cachetools import FIFOCache

from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS
from pxd.p2p.address.multiaddrs import Address, parse_peer_addresses

log = logging.getLogger(__name__)

MAX_PEERS = 1024
"""The maximum number of peers that are remembered."""
MAX_ADDRESSES_PER_PEER = 16


class RememberedPeer(msgspec.Struct, frozen=True):
    """A peer that connected before. `seen` is the Unix time at which that connection began. It may
    have lasted for months, so entries never expire."""

    peer: Annotated[str, msgspec.Meta(max_length=128)]
    addresses: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=512)], ...],
        msgspec.Meta(max_length=MAX_ADDRESSES_PER_PEER),
    ]
    seen: float


_File = Annotated[tuple[RememberedPeer, ...], msgspec.Meta(max_length=MAX_PEERS)]


def has_saved_peers(path: Path) -> bool:
    """Return whether the address book's file lists any peer. An unreadable file counts as yes."""
    try:
        return bool(msgspec.json.decode(path.read_bytes()))
    except FileNotFoundError:
        return False
    except (OSError, *DECODE_ERRORS):
        return True


class AddressBook:
    """Holds each peer's addresses, with the most recently working one first.

    `pinned` addresses, which come from the user, are tried after those that the peer announces.
    """

    def __init__(
        self,
        path: Path,
        pinned: Mapping[str, tuple[Address, ...]] | None = None,
    ) -> None:
        self._path = path
        self._pinned = pinned or {}
        self._addresses: FIFOCache[str, tuple[Address, ...]] = FIFOCache(MAX_PEERS)
        self._announced: FIFOCache[str, frozenset[Address]] = FIFOCache(MAX_PEERS)
        """Each peer's last announcement, kept only to notice when it changes."""
        self._last_seen_at: FIFOCache[str, float] = FIFOCache(MAX_PEERS)
        """When each peer last connected, in Unix time. Only these peers are saved."""
        self.has_unsaved_changes = False
        """Whether anything has changed since the last `snapshot` or `load`."""

    def load(self) -> None:
        """Read the peers of earlier runs; there are none without a usable file."""
        try:
            remembered = msgspec.json.decode(self._path.read_bytes(), type=_File)
        except FileNotFoundError:
            return
        except (OSError, *DECODE_ERRORS) as error:
            log.warning("cannot use the remembered peers in %s: %s", self._path, error)
            return
        for entry in remembered:
            addresses = parse_peer_addresses(
                entry.peer, entry.addresses, max_dns_names=MAX_ADDRESSES_PER_PEER
            )
            if addresses:
                self.learn(entry.peer, tuple(addresses))
                self._last_seen_at[entry.peer] = entry.seen
        self.has_unsaved_changes = False

    def snapshot(self) -> bytes:
        """Return the data that `load` reads, and mark the book as unchanged."""
        self.has_unsaved_changes = False
        entries = tuple(
            RememberedPeer(peer, tuple(map(str, addresses)), self._last_seen_at[peer])
            for peer, addresses in self._addresses.items()
            if peer in self._last_seen_at
        )
        return msgspec.json.format(msgspec.json.encode(entries))

    def save(self, data: bytes) -> None:
        """Write a `snapshot` to disk. This blocks, so run it in a worker thread."""
        write_atomically(self._path, data)

    def known_peers(self) -> tuple[str, ...]:
        """Return the peers that have connected in this run or an earlier one."""
        return tuple(self._last_seen_at)

    def addresses(self, peer: str) -> tuple[Address, ...]:
        learned = self._addresses.get(peer, ())
        pinned = self._pinned.get(peer, ())
        return tuple(dict.fromkeys(learned + pinned))

    def learn(self, peer: str, addresses: tuple[Address, ...]) -> bool:
        """Replace the addresses that a peer announced before, but keep one that works first.

        Returns whether they differ from the last announcement.
        """
        known = self._addresses.get(peer, ())
        # The first address is the one that worked last. For a peer that connected before, keep
        # it even if the peer does not announce it.
        last_working: tuple[Address, ...] = ()
        if known and (known[0] in addresses or peer in self._last_seen_at):
            last_working = known[:1]
        merged = tuple(dict.fromkeys((*last_working, *addresses)))[:MAX_ADDRESSES_PER_PEER]
        if merged and merged != known:
            self._put(peer, merged)
        has_any_address = peer in self._addresses
        changed = has_any_address and self._announced.get(peer) != frozenset(addresses)
        if changed:
            self._announced[peer] = frozenset(addresses)
        return changed

    def mark_working(self, address: Address) -> None:
        """Move an address to the front, after it was dialed successfully."""
        address = address.without_zone()
        others = (other for other in self._addresses.get(address.peer, ()) if other != address)
        self._put(address.peer, (address, *others)[:MAX_ADDRESSES_PER_PEER])
        self.mark_seen(address.peer)

    def mark_seen(self, peer: str) -> None:
        """Note that the peer connected. It is saved once one of its addresses is known."""
        self._last_seen_at[peer] = time.time()
        self.has_unsaved_changes = True

    def _put(self, peer: str, addresses: tuple[Address, ...]) -> None:
        self._addresses[peer] = addresses
        self.has_unsaved_changes = True
