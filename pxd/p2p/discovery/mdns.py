"""Discovers members on the local network by mDNS, without revealing their cluster.

Each node announces its peer id, its port and a short keyed digest of the peer id. Only a holder of
the cluster key can tell from the digest that the node belongs to its cluster, and the digest does
not reveal the key. A forged announcement leads to a connection that fails the key proof.

That digest is the *badge*. A node with another cluster's badge is a *stranger*, or *foreign*. The
zeroconf library blocks and has its own threads; `_announcements` bridges them to trio.
"""

import concurrent.futures
import hmac
import ipaddress
import logging
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Literal, NamedTuple

import msgspec
import trio
import zeroconf
from zeroconf import IPVersion, ServiceBrowser, ServiceInfo, ServiceStateChange

from pxd.p2p.address.multiaddrs import Address, parse_address
from pxd.p2p.address.own_addresses import (
    LocalAddress,
    OwnAddresses,
    local_addresses,
    reachable_hosts,
)
from pxd.p2p.address.sleep_and_moves import INTERVAL
from pxd.p2p.connect.key_proof import Admission
from pxd.p2p.recent import Recent

log = logging.getLogger("pxd.p2p")

SERVICE = "_pxd._tcp.local."
LOOKUP_TIMEOUT_MS = 3000
FOUND_QUEUE = 256
"""How many announcements may wait for trio. Further ones are dropped."""
CLOSE_TRIES = 3
CAPACITY = 256
"""How many members, and how many strangers, are remembered."""
RETRY_AFTER = 5.0
"""Seconds until a failed search is retried, and between checks for a new key."""

DUAL_STACK = sys.platform == "linux"
"""Elsewhere a dual-stack socket receives no IPv4 multicast, which most networks use, so IPv6 is
used there only if there is nothing else."""
ADDRESSES_PER_PEER = 16


def badge(cluster_key: bytes, peer_id: str) -> str:
    """Return the digest by which members recognize each other: 8 bytes of HMAC-SHA256, in hex."""
    message = b"pxd mdns badge 1" + peer_id.encode()
    return hmac.digest(cluster_key, message, "sha256")[:8].hex()


class Announcement(NamedTuple):
    """An announcement by a member or by a node with another key, or a node's goodbye."""

    kind: Literal["member", "stranger", "gone"]
    peer: str
    addresses: tuple[Address, ...] = ()


class DiscoveredNode(msgspec.Struct, frozen=True):
    """The latest announcement of a node, `age_s` seconds ago. `addresses` are multiaddrs."""

    peer: str
    addresses: tuple[str, ...]
    age_s: float


class DiscoveryStatus(msgspec.Struct, frozen=True):
    """The nodes that were found on the local network."""

    mdns: str
    """Why multicast does not work; empty while it does."""
    heard: tuple[DiscoveredNode, ...]
    """Members of this cluster."""
    foreign: tuple[DiscoveredNode, ...]
    """Nodes with another cluster key."""


_Seen = Recent[str, tuple[tuple[Address, ...], float]]
"""The latest announcement per node, and when it came."""


def _list_discovered(seen: _Seen) -> tuple[DiscoveredNode, ...]:
    now = time.monotonic()
    return tuple(
        DiscoveredNode(peer, tuple(map(str, addresses)), round(now - at, 3))
        for peer, (addresses, at) in seen.items()
    )


class LanDiscovery:
    """Announces this node and listens to others while it runs.

    It restarts when the machine's addresses or the cluster key change, and logs once what prevents
    it from working. `instance` tells this incarnation of the node from others.
    """

    def __init__(
        self,
        peer_id: str,
        instance: bytes,
        admission: Admission,
        own_addresses: OwnAddresses,
    ) -> None:
        self._peer_id = peer_id
        # Two nodes with the same identity, one of them a copy, must hear of each other.
        self._name = f"{peer_id}-{instance[-4:].hex()}"
        self._admission = admission
        self._own = own_addresses
        self._warned_of_foreign = False
        self._problem = ""
        """Why multicast does not work; empty while it does."""
        self._members: _Seen = Recent(CAPACITY)
        self._foreign: _Seen = Recent(CAPACITY)

    def discovered(self) -> DiscoveryStatus:
        return DiscoveryStatus(
            self._problem, _list_discovered(self._members), _list_discovered(self._foreign)
        )

    async def run(self, on_found: Callable[[Announcement], None]) -> None:
        """Call `on_found` with announcements of members, and of other nodes with this peer id."""
        while True:
            hosts = self._own.hosts()
            key = self._admission.keys()[0]  # The newest.
            moved = self._own.moved
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._announce_and_browse, hosts, on_found)
                # After a change of networks or keys, announce this machine under the new ones.
                while not moved.is_set() and self._admission.keys()[0] == key:
                    with trio.move_on_after(RETRY_AFTER):
                        await moved.wait()
                    # Multicast has failed, so start over.
                    if self._problem:
                        break
                nursery.cancel_scope.cancel()

    async def _announce_and_browse(
        self, hosts: list[str], on_found: Callable[[Announcement], None]
    ) -> None:
        try:
            async with _announcements(partial(self._start, hosts)) as announcements:
                self._problem = ""
                async for announcement in announcements:
                    self._on_announcement(announcement, on_found)
        except NoMulticast as error:
            await self._report_failure(str(error))

    async def _report_failure(self, problem: str) -> None:
        """Record and log that multicast failed, unless a network change soon explains it."""
        moved = self._own.moved
        # Wait for two polls of this machine's addresses.
        with trio.move_on_after(2 * INTERVAL):
            # Most likely an interface is just going away.
            await moved.wait()
            return
        if problem != self._problem:
            log.warning(
                "cannot look for other nodes on the local network (%s); "
                "join machines with `pxd join CODE --at HOST` instead",
                problem,
            )
        self._problem = problem

    def _on_announcement(
        self, announcement: Announcement, on_found: Callable[[Announcement], None]
    ) -> None:
        if announcement.peer == self._peer_id:
            on_found(announcement)
            return
        # Before a change of keys, a member may have counted as foreign.
        self._members.pop(announcement.peer, None)
        self._foreign.pop(announcement.peer, None)
        if announcement.kind == "member":
            self._members[announcement.peer] = announcement.addresses, time.monotonic()
            on_found(announcement)
        elif announcement.kind == "stranger":
            self._foreign[announcement.peer] = announcement.addresses, time.monotonic()
            if not self._warned_of_foreign and announcement.addresses:
                self._warned_of_foreign = True
                log.warning(
                    "a pxd node with another cluster key is on this network, at %s; if the two "
                    "belong together, `pxd invite` on one of them shows the code for `pxd join "
                    "CODE` on the other one",
                    announcement.addresses[0].host,
                )

    def _start(
        self, hosts: list[str], hand_over: Callable[[Announcement], None]
    ) -> zeroconf.Zeroconf:
        """Announce this node and start browsing. Blocks for about a second, so use a thread."""
        info = ServiceInfo(
            SERVICE,
            f"{self._name}.{SERVICE}",
            port=self._own.port,
            parsed_addresses=hosts[:ADDRESSES_PER_PEER],
            properties={
                "id": self._peer_id,
                "badge": badge(self._admission.keys()[0], self._peer_id),
            },
            server=f"pxd-{self._name[-25:]}.local.",
        )
        service = open_multicast(interfaces_to_use(hosts, self._own.locals))
        try:
            service.register_service(info, cooperating_responders=True)
            _browse(service, hand_over, self._admission.keys, self._name)
        except BaseException:
            _close(service)
            raise
        return service


class NoMulticast(Exception):
    """Multicast does not work; the message says why."""


async def browse_lan(on_found: Callable[[Announcement], None]) -> None:
    """Call `on_found` with each announcement on the local network, without announcing anything.

    Raises `NoMulticast`.
    """
    among = local_addresses()

    def start(hand_over: Callable[[Announcement], None]) -> zeroconf.Zeroconf:
        service = open_multicast(
            interfaces_to_use(reachable_hosts(("0.0.0.0", "::"), among), among)
        )
        # Without keys, every node is reported as a stranger.
        _browse(service, hand_over, keys=lambda: (), own_name="")
        return service

    async with _announcements(start) as announcements:
        async for announcement in announcements:
            on_found(announcement)


@asynccontextmanager
async def _announcements(
    start: Callable[[Callable[[Announcement], None]], zeroconf.Zeroconf],
) -> "AsyncIterator[trio.MemoryReceiveChannel[Announcement]]":
    """Run zeroconf, and yield a channel of the announcements that its threads receive.

    `start` runs in a worker thread, and gets a thread-safe callback that feeds the channel.
    """
    send, receive = trio.open_memory_channel[Announcement](FOUND_QUEUE)
    token = trio.lowlevel.current_trio_token()

    def hand_over(announcement: Announcement) -> None:
        try:
            token.run_sync_soon(_enqueue_or_drop, send, announcement)
        except trio.RunFinishedError:
            log.debug("heard of %s after the end", announcement.peer)

    try:
        service = await trio.to_thread.run_sync(start, hand_over)
    except (OSError, RuntimeError, zeroconf.Error) as error:
        # RuntimeError: an address went away before zeroconf looked for its interface.
        raise NoMulticast(str(error) or type(error).__name__) from error
    try:
        yield receive
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(_close, service)


def _browse(
    service: zeroconf.Zeroconf,
    hand_over: Callable[[Announcement], None],
    keys: Callable[[], tuple[bytes, ...]],
    own_name: str,
) -> None:
    """Have zeroconf's threads hand over what nodes other than `own_name` announce."""

    def changed(name: str, state_change: ServiceStateChange, **_: object) -> None:
        if state_change is ServiceStateChange.Removed:
            # A service is named PEER_ID-SUFFIX; see `LanDiscovery._name`.
            peer = name.removesuffix(f".{SERVICE}").partition("-")[0]
            hand_over(Announcement("gone", peer))
        elif name != f"{own_name}.{SERVICE}":
            look_up(name)

    def look_up(name: str) -> None:
        # The announcement may contain anything.
        try:
            info = service.get_service_info(SERVICE, name, timeout=LOOKUP_TIMEOUT_MS)
            announcement = read_announcement(info, *keys()) if info else None
        except Exception:
            log.debug("could not look up %s", name, exc_info=True)
            return
        if announcement:
            hand_over(announcement)

    ServiceBrowser(service, SERVICE, handlers=[changed])


def open_multicast(hosts: list[str]) -> zeroconf.Zeroconf:
    """Open zeroconf on the interfaces with these IP addresses."""
    versions = {ipaddress.ip_address(host).version for host in hosts}
    if versions == {6}:
        version = IPVersion.V6Only
    elif 6 in versions and DUAL_STACK:
        version = IPVersion.All
    else:
        version = IPVersion.V4Only
        hosts = [host for host in hosts if ipaddress.ip_address(host).version == 4]
    return zeroconf.Zeroconf(interfaces=list(hosts), ip_version=version, use_asyncio=False)


def interfaces_to_use(hosts: list[str], among: tuple[LocalAddress, ...]) -> list[str]:
    """Choose addresses for multicast: all IPv4 ones, and one of IPv6 per interface."""
    interface_of = {local.host: local.interface for local in among}
    taken: set[str] = set()
    chosen = []
    for host in hosts:
        interface = interface_of.get(host, host)
        if ipaddress.ip_address(host).version == 4:
            chosen.append(host)
        elif interface not in taken:
            taken.add(interface)
            chosen.append(host)
    return chosen


def read_announcement(info: ServiceInfo, *keys: bytes) -> Announcement:
    """Parse an announcement. A member is a node that shows the badge of one of `keys`.

    Raises ValueError for an announcement that makes no sense.
    """
    peer = (info.properties.get(b"id") or b"").decode("ascii")
    peer_badge = info.properties.get(b"badge") or b""
    is_member = any(hmac.compare_digest(peer_badge, badge(key, peer).encode()) for key in keys)
    # The dialer adds the zone of a link-local address.
    hosts = (host.partition("%")[0] for host in info.parsed_addresses(IPVersion.All))
    addresses = [str(Address(host, info.port or 0, peer)) for host in hosts][:ADDRESSES_PER_PEER]
    parsed = tuple(parse_address(address) for address in addresses)
    return Announcement("member" if is_member else "stranger", peer, parsed)


def _close(service: zeroconf.Zeroconf) -> None:
    """Close zeroconf, blocking. A retry is needed if this process was frozen during an attempt."""
    for _ in range(CLOSE_TRIES):
        try:
            service.close()
        except (OSError, zeroconf.Error, concurrent.futures.TimeoutError) as error:
            log.debug("zeroconf would not close: %r", error)
        else:
            return
    log.warning("cannot end the search for other nodes cleanly; some threads are left behind")


def _enqueue_or_drop(
    send: "trio.MemorySendChannel[Announcement]", announcement: Announcement
) -> None:
    try:
        send.send_nowait(announcement)
    except trio.WouldBlock:
        log.debug("dropped an announcement of %s", announcement.peer)
