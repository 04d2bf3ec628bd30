"""Remembers the addresses of peers, also on disk, and sorts them with the fastest route first.

`AddressBook` stores the addresses. The functions below it rank them by *nearness*: how fast the
local interface is that leads there. A peer is *admitted* once it has proved the cluster key. A
*zone* is the `%en0` that ties a link-local IPv6 address to an interface.
"""

import ipaddress
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from pxd.identity import write_private
from pxd.p2p.address.multiaddrs import Address, parse_peer_addresses
from pxd.p2p.address.own_addresses import LocalAddress, Medium
from pxd.p2p.recent import Recent
from pxd.wire import DECODE_ERRORS

log = logging.getLogger("pxd.p2p")

PEERS = 1024
"""The maximum number of peers that are remembered."""
ADDRESSES_PER_PEER = 16
REMEMBER_SECONDS = 30 * 86400.0


class RememberedPeer(msgspec.Struct, frozen=True):
    """A peer that was admitted before. `seen` is in seconds since the epoch."""

    peer: Annotated[str, msgspec.Meta(max_length=128)]
    addresses: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=512)], ...],
        msgspec.Meta(max_length=ADDRESSES_PER_PEER),
    ]
    seen: float


_File = Annotated[tuple[RememberedPeer, ...], msgspec.Meta(max_length=PEERS)]


def has_met_others(path: Path) -> bool:
    """Return whether the address book's file lists any peer. An unreadable file counts as yes."""
    try:
        return bool(msgspec.json.decode(path.read_bytes()))
    except FileNotFoundError:
        return False
    except (OSError, *DECODE_ERRORS):
        return True


class AddressBook:
    """Holds addresses by peer, those that worked last first.

    `pinned` addresses, which a person gave, are tried after those that the peer announces.
    """

    def __init__(
        self,
        path: Path,
        pinned: Mapping[str, tuple[Address, ...]] | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._path = path
        self._pinned = pinned or {}
        self._clock = clock
        self._addresses: Recent[str, tuple[Address, ...]] = Recent(PEERS)
        self._announced: Recent[str, frozenset[Address]] = Recent(PEERS)
        """Each peer's last announcement, kept only to notice when it changes."""
        self._seen: Recent[str, float] = Recent(PEERS)
        """When each peer was last admitted, in Unix time. Only these peers are saved."""
        self.changed = False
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
            addresses = parse_peer_addresses(entry.peer, entry.addresses, names=ADDRESSES_PER_PEER)
            if addresses and entry.seen > self._clock() - REMEMBER_SECONDS:
                self.learn(entry.peer, tuple(addresses))
                self._seen[entry.peer] = entry.seen
        self.changed = False

    def snapshot(self) -> bytes:
        """Return the data that `load` reads, and mark the book as unchanged."""
        self.changed = False
        entries = tuple(
            RememberedPeer(peer, tuple(map(str, addresses)), self._seen[peer])
            for peer, addresses in self._addresses.items()
            if peer in self._seen
        )
        return msgspec.json.format(msgspec.json.encode(entries))

    def save(self, data: bytes) -> None:
        """Write a `snapshot` to disk. This blocks, so run it in a worker thread."""
        write_private(self._path, data)

    def remembered(self) -> tuple[str, ...]:
        """Return the peers that were admitted in this run or an earlier one."""
        return tuple(self._seen)

    def addresses(self, peer: str) -> tuple[Address, ...]:
        learned = self._addresses.get(peer, ())
        pinned = self._pinned.get(peer, ())
        return tuple(dict.fromkeys(learned + pinned))

    def learn(self, peer: str, addresses: tuple[Address, ...]) -> bool:
        """Replace the addresses that a peer announced before, but keep one that works first.

        Returns whether they differ from the last announcement.
        """
        known = self._addresses.get(peer, ())
        # The first address is the one that worked last. For a peer that was admitted before, keep
        # it even if the peer does not announce it.
        kept: tuple[Address, ...] = ()
        if known and (known[0] in addresses or peer in self._seen):
            kept = known[:1]
        merged = tuple(dict.fromkeys((*kept, *addresses)))[:ADDRESSES_PER_PEER]
        if merged and merged != known:
            self._put(peer, merged)
        changed = peer in self._addresses and self._announced.get(peer) != frozenset(addresses)
        if changed:
            self._announced[peer] = frozenset(addresses)
        return changed

    def worked(self, address: Address) -> None:
        """Note that the peer was admitted on a connection to this address."""
        address = address.without_zone()
        others = (other for other in self._addresses.get(address.peer, ()) if other != address)
        self._put(address.peer, (address, *others)[:ADDRESSES_PER_PEER])
        self.seen(address.peer)

    def seen(self, peer: str) -> None:
        """Note that the peer was admitted. This counts once an address of it is known."""
        self._seen[peer] = self._clock()
        self.changed = True

    def _put(self, peer: str, addresses: tuple[Address, ...]) -> None:
        self._addresses[peer] = addresses
        self.changed = True


MAX_ZONES = 4
"""The maximum number of interfaces on which to try a link-local IPv6 address."""

MAX_ROUTES = 24
"""The maximum number of addresses at which one peer is dialed."""

Nearness = tuple[int, int]
"""Ranks the path to an address as (medium, negative speed in Mbit/s); less is better."""

_BEYOND_ROUTER: Nearness = (Medium.WIRELESS + 1, 0)
_FOREIGN_LINK_LOCAL: Nearness = (Medium.TUNNEL + 1, 0)
"""The last resort: a link-local address on none of this machine's links."""


def routes(addresses: Iterable[Address], among: Sequence[LocalAddress]) -> tuple[Address, ...]:
    """Return `addresses` in the order to dial them. `among` are this machine's addresses.

    Addresses in a subnet of this machine come first, by the fastest interface, then those beyond a
    router. A link-local IPv6 address needs a zone, and another machine's zone means nothing here,
    so it is tried on each interface that has such an address itself. Equals keep their order, so
    that what worked before is tried first. At most `MAX_ROUTES`.
    """
    zones = sorted(
        {
            (_interface_nearness(local), local.interface)
            for local in among
            if local.needs_zone and local.medium is not Medium.TUNNEL and not local.inside
        }
    )
    # Entries are (nearness, has a zone, address).
    ranked: list[tuple[Nearness, bool, Address]] = []
    for address in addresses:
        ip = None if address.is_name else ipaddress.ip_address(address.host)
        if ip and ip.version == 6 and ip.is_link_local:
            ranked += [
                (near, True, address._replace(host=f"{address.host}%{interface}"))
                for near, interface in zones[:MAX_ZONES]
            ]
        else:
            # A name may lead anywhere.
            ranked.append((nearness(address.host, among) or _BEYOND_ROUTER, False, address))
    ranked.sort(key=lambda item: item[:2])
    return tuple(address for *_, address in ranked[:MAX_ROUTES])


def nearness(host: str, among: Sequence[LocalAddress]) -> Nearness | None:
    """Rank the path to the IP address `host`, with its zone. None if it is not an IP address."""
    bare_host, _, zone = host.partition("%")
    try:
        ip = ipaddress.ip_address(bare_host)
    except ValueError:
        return None
    if zone:
        interfaces = [local for local in among if local.interface == zone]
    else:
        interfaces = [local for local in among if local.reaches(bare_host)]
    default = _FOREIGN_LINK_LOCAL if ip.is_link_local else _BEYOND_ROUTER
    return min(map(_interface_nearness, interfaces), default=default)


def faster_routes(
    remote: str,
    local: str,
    addresses: Sequence[Address],
    preferred: Sequence[str],
    among: Sequence[LocalAddress],
) -> list[Address]:
    """Return the peer's `addresses` that should be faster than the current path, the best first.

    The current path leads from the IP address `local` to `remote`. `among` are this machine's
    addresses.

    A machine often has a cable and Wi-Fi in one subnet. Only the peer knows which of its addresses
    is which, and lists the cable first in `preferred`. On this side, the system chooses.
    """
    remote_nearness = nearness(remote, among)
    if remote_nearness is None:
        return []
    remote_ip = remote.partition("%")[0]
    subnets = [subnet for subnet in among if not subnet.needs_zone and subnet.reaches(remote_ip)]
    # If several interfaces share the peer's subnet, rate the one that is really in use.
    current = next(
        (_interface_nearness(subnet) for subnet in subnets if subnet.host == local), remote_nearness
    )
    ranks = {host: rank for rank, host in enumerate(preferred)}
    # The hosts that the peer lists before the current one; none if it does not list that.
    preferred_to_remote = preferred[: ranks.get(remote, 0)]

    def is_faster(host: str) -> bool:
        candidate = nearness(host, among)
        is_preferred = host in preferred_to_remote and any(
            subnet.reaches(host) for subnet in subnets
        )
        return candidate is not None and (candidate < current or is_preferred)

    ordered = sorted(addresses, key=lambda address: ranks.get(address.host, len(ranks)))
    return [address for address in routes(ordered, among) if is_faster(address.host)]


def _interface_nearness(local: LocalAddress) -> Nearness:
    return local.medium, -local.speed
