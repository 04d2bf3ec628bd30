"""Discovers members on the local network by mDNS, without revealing their cluster.

Each node announces its peer id, its port and a short keyed digest of the peer id. Only a holder of
the cluster key can tell from the digest that the node belongs to its cluster, and the digest does
not reveal the key. A forged announcement leads to a connection that fails the key proof.
The digest is the *membership tag*, or "badge" on the wire. Nodes with another key are *strangers*,
which the status lists as `foreign`.

The zeroconf library blocks and has its own threads. `_run_zeroconf` bridges them to trio.
"""

__lazy_modules__ = ["zeroconf"]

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
from cachetools import FIFOCache
from zeroconf import IPVersion, ServiceBrowser, ServiceInfo, ServiceStateChange

from pxd.p2p.address.multiaddrs import Address, parse_address, strip_zone
from pxd.p2p.address.network_monitor import POLL_INTERVAL_S
from pxd.p2p.address.own_addresses import (
    LocalAddress,
    OwnAddresses,
    local_addresses,
    reachable_hosts,
)
from pxd.p2p.connect.key_proof import Admission

log = logging.getLogger(__name__)

SERVICE = "_pxd._tcp.local."
LOOKUP_TIMEOUT_MS = 3000
MAX_QUEUED_ANNOUNCEMENTS = 256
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


def compute_membership_tag(cluster_key: bytes, peer_id: str) -> str:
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


class _LastAnnouncement(NamedTuple):
    addresses: tuple[Address, ...]
    received_at: float


def _list_discovered(by_peer: FIFOCache[str, _LastAnnouncement]) -> tuple[DiscoveredNode, ...]:
    now = time.monotonic()
    return tuple(
        DiscoveredNode(peer, tuple(map(str, last.addresses)), round(now - last.received_at, 3))
        for peer, last in by_peer.items()
    )


class LanDiscovery:
    """Announces this node and listens to others while it runs.

    It restarts when the machine's addresses or the cluster key change, and logs once what prevents
    it from working. `instance` is the id of this process.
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
        self._service_name = f"{peer_id}-{instance[-4:].hex()}"
        self._admission = admission
        self._own_addresses = own_addresses
        self._warned_of_foreign = False
        self._multicast_error = ""
        """Why multicast does not work; empty while it does."""
        self._members: FIFOCache[str, _LastAnnouncement] = FIFOCache(CAPACITY)
        self._foreign: FIFOCache[str, _LastAnnouncement] = FIFOCache(CAPACITY)

    def status(self) -> DiscoveryStatus:
        return DiscoveryStatus(
            self._multicast_error, _list_discovered(self._members), _list_discovered(self._foreign)
        )

    async def run(self, on_found: Callable[[Announcement], None]) -> None:
        """Call `on_found` with announcements of members, and of other nodes with this peer id."""
        while True:
            hosts = self._own_addresses.advertised_hosts()
            key = self._admission.keys()[0]  # The newest.
            network_changed = self._own_addresses.network_changed
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._announce_and_browse, hosts, on_found)
                await self._wait_until_restart_needed(network_changed, key)
                nursery.cancel_scope.cancel()

    async def _wait_until_restart_needed(
        self, network_changed: trio.Event, announced_key: bytes
    ) -> None:
        """Return once the network or the cluster key has changed, or multicast has failed."""
        while not network_changed.is_set() and self._admission.keys()[0] == announced_key:
            with trio.move_on_after(RETRY_AFTER):
                await network_changed.wait()
            if self._multicast_error:
                return

    async def _announce_and_browse(
        self, hosts: list[str], on_found: Callable[[Announcement], None]
    ) -> None:
        try:
            async with _run_zeroconf(partial(self._start, hosts)) as announcements:
                self._multicast_error = ""
                async for announcement in announcements:
                    self._on_announcement(announcement, on_found)
        except NoMulticast as error:
            await self._report_failure(str(error))

    async def _report_failure(self, problem: str) -> None:
        """Record and log that multicast failed, unless a network change soon explains it."""
        network_changed = self._own_addresses.network_changed
        # Wait for two polls of this machine's addresses.
        with trio.move_on_after(2 * POLL_INTERVAL_S):
            # Most likely an interface is just going away.
            await network_changed.wait()
            return
        if problem != self._multicast_error:
            log.warning(
                "cannot look for other machines on the local network (%s); "
                "join machines with `pxd join CODE --at HOST` instead",
                problem,
            )
        self._multicast_error = problem

    def _on_announcement(
        self, announcement: Announcement, on_found: Callable[[Announcement], None]
    ) -> None:
        if announcement.peer == self._peer_id:
            # `_browse` skips this process's own announcement, so this may be a cloned machine.
            on_found(announcement)
            return
        # Forget the peer first: it may be "gone", or have changed sides with a new key.
        self._members.pop(announcement.peer, None)
        self._foreign.pop(announcement.peer, None)
        last = _LastAnnouncement(announcement.addresses, time.monotonic())
        if announcement.kind == "member":
            self._members[announcement.peer] = last
            on_found(announcement)
        elif announcement.kind == "stranger":
            self._foreign[announcement.peer] = last
            if not self._warned_of_foreign and announcement.addresses:
                self._warned_of_foreign = True
                log.warning(
                    "a machine with another cluster key is on this network, at %s; if the two "
                    "belong together, `pxd invite` on one of them shows the code for `pxd join "
                    "CODE` on the other one",
                    announcement.addresses[0].host,
                )

    def _start(
        self, hosts: list[str], publish: Callable[[Announcement], None]
    ) -> zeroconf.Zeroconf:
        """Announce this node and start browsing. Blocks for about a second, so use a thread."""
        info = ServiceInfo(
            SERVICE,
            f"{self._service_name}.{SERVICE}",
            port=self._own_addresses.port,
            parsed_addresses=hosts[:ADDRESSES_PER_PEER],
            properties={
                "id": self._peer_id,
                "badge": compute_membership_tag(self._admission.keys()[0], self._peer_id),
            },
            server=f"pxd-{self._service_name[-25:]}.local.",
        )
        service = open_multicast(
            select_multicast_hosts(hosts, self._own_addresses.interface_addresses)
        )
        try:
            service.register_service(info, cooperating_responders=True)
            _browse(service, publish, self._admission.keys, self._service_name)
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
    own_addresses = local_addresses()

    def start(publish: Callable[[Announcement], None]) -> zeroconf.Zeroconf:
        service = open_multicast(
            select_multicast_hosts(reachable_hosts(("0.0.0.0", "::"), own_addresses), own_addresses)
        )
        # Without keys, every node is reported as a stranger.
        _browse(service, publish, keys=lambda: (), own_name="")
        return service

    async with _run_zeroconf(start) as announcements:
        async for announcement in announcements:
            on_found(announcement)


@asynccontextmanager
async def _run_zeroconf(
    start: Callable[[Callable[[Announcement], None]], zeroconf.Zeroconf],
) -> "AsyncIterator[trio.MemoryReceiveChannel[Announcement]]":
    """Run zeroconf, and yield a channel of the announcements that its threads receive.

    `start` runs in a worker thread, and gets a thread-safe callback that feeds the channel.
    """
    send, receive = trio.open_memory_channel[Announcement](MAX_QUEUED_ANNOUNCEMENTS)
    token = trio.lowlevel.current_trio_token()

    def publish(announcement: Announcement) -> None:
        try:
            token.run_sync_soon(_enqueue_or_drop, send, announcement)
        except trio.RunFinishedError:
            log.debug("heard of %s after the end", announcement.peer)

    try:
        service = await trio.to_thread.run_sync(start, publish)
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
    publish: Callable[[Announcement], None],
    keys: Callable[[], tuple[bytes, ...]],
    own_name: str,
) -> None:
    """Have zeroconf's threads `publish` what nodes other than `own_name` announce."""

    def on_service_changed(name: str, state_change: ServiceStateChange, **_: object) -> None:
        if state_change is ServiceStateChange.Removed:
            # A service is named PEER_ID-SUFFIX; see `LanDiscovery._service_name`.
            peer = name.removesuffix(f".{SERVICE}").partition("-")[0]
            publish(Announcement("gone", peer))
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
            publish(announcement)

    ServiceBrowser(service, SERVICE, handlers=[on_service_changed])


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


def select_multicast_hosts(hosts: list[str], own_addresses: tuple[LocalAddress, ...]) -> list[str]:
    """Choose addresses for multicast: all IPv4 ones, and one of IPv6 per interface."""
    interface_of = {local.host: local.interface for local in own_addresses}
    ipv6_interfaces: set[str] = set()
    chosen = []
    for host in hosts:
        interface = interface_of.get(host, host)
        if ipaddress.ip_address(host).version == 4:
            chosen.append(host)
        elif interface not in ipv6_interfaces:
            ipv6_interfaces.add(interface)
            chosen.append(host)
    return chosen


def read_announcement(info: ServiceInfo, *keys: bytes) -> Announcement:
    """Parse an announcement. A member is a node that has the membership tag of one of `keys`.

    Raises ValueError for an announcement that makes no sense.
    """
    peer = (info.properties.get(b"id") or b"").decode("ascii")
    peer_tag = info.properties.get(b"badge") or b""
    is_member = any(
        hmac.compare_digest(peer_tag, compute_membership_tag(key, peer).encode()) for key in keys
    )
    # The dialer adds the zone of a link-local address.
    hosts = (strip_zone(host) for host in info.parsed_addresses(IPVersion.All))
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
    log.warning("cannot end the search for other machines cleanly; some threads are left behind")


def _enqueue_or_drop(
    send: "trio.MemorySendChannel[Announcement]", announcement: Announcement
) -> None:
    try:
        send.send_nowait(announcement)
    except trio.WouldBlock:
        log.debug("dropped an announcement of %s", announcement.peer)
