"""Lists this machine's IP addresses, chooses which to advertise, and watches for changes."""

import fcntl
import ipaddress
import logging
import os
import re
import socket
import struct
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum

import msgspec
import psutil
import trio

from pxd.p2p.address.announced import AnnouncedAddress
from pxd.p2p.address.multiaddrs import strip_zone
from pxd.p2p.address.network_monitor import POLL_INTERVAL_S, NetworkChange, NetworkMonitor

log = logging.getLogger(__name__)

HOST_INTERNAL_INTERFACE = re.compile(
    r"docker|br-[0-9a-f]{12}$|veth|virbr|vmnet|vmenet|vboxnet|lxcbr|lxdbr|podman|cni|flannel|cali|kube"
    r"|awdl|llw|anpi|ap\d|lo\d*$"
)
"""Interfaces that other machines cannot reach: container and VM bridges, those that macOS uses
internally, and loopback."""

TUNNEL_INTERFACE = re.compile(r"tun|tap|wg|utun|tailscale|zt|ipsec|ppp")
_THUNDERBOLT = re.compile(r"thunderbolt|bridge0$")
_WIRELESS = re.compile(r"wl|wifi|ath\d")
# From macOS' sys/sockio.h and net/if.h.
_SIOCGIFFUNCTIONALTYPE = 0xC02069AD
_IFREQ = struct.Struct("16sI12x")
_FUNCTIONAL_WIFI = 3

GLOBAL_V6_PER_INTERFACE = 2
"""How many global IPv6 addresses of one interface are advertised. Privacy extensions add a new one
every day, and keep those of the last week."""


class Medium(IntEnum):
    """The kind of an interface, the fastest first."""

    THUNDERBOLT = 0
    WIRED = 1
    WIRELESS = 2
    TUNNEL = 3


class LocalAddress(msgspec.Struct, frozen=True):
    """An IP address of this machine on an interface that is up."""

    host: str
    """The address without an IPv6 zone such as `%en0`."""
    interface: str
    network: str
    """The subnet, such as 192.0.2.0/24."""
    medium: Medium = Medium.WIRED
    speed: int = 0
    """Mbit/s; 0 if the system does not say."""

    @property
    def host_with_zone(self) -> str:
        """The address in the form that the socket module uses."""
        return f"{self.host}%{self.interface}" if self.needs_zone else self.host

    @property
    def ip(self) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
        return ipaddress.ip_address(self.host)

    @property
    def needs_zone(self) -> bool:
        return self.ip.version == 6 and self.ip.is_link_local

    @property
    def is_host_internal(self) -> bool:
        """Whether its network exists only inside this machine, like loopback or a Docker bridge."""
        return bool(HOST_INTERNAL_INTERFACE.match(self.interface))

    def subnet_contains(self, host: str) -> bool:
        """Return whether `host` is an IP address in this interface's subnet."""
        try:
            ip = ipaddress.ip_address(host)
        except ValueError:
            return False  # Peers may also announce DNS names.
        network = ipaddress.ip_network(self.network)
        return ip.version == network.version and ip in network


def local_addresses() -> tuple[LocalAddress, ...]:
    """Return all addresses of interfaces that are up, loopback included.

    Takes under a millisecond.
    """
    stats = psutil.net_if_stats()
    result = []
    for name, addresses in psutil.net_if_addrs().items():
        if name in stats and not stats[name].isup:
            continue
        speed = stats[name].speed if name in stats else 0
        medium = _detect_medium(name)
        for address in addresses:
            if address.family in (socket.AF_INET, socket.AF_INET6):
                host = strip_zone(address.address)
                network = _subnet_of(host, address.netmask)
                result.append(LocalAddress(host, name, network, medium, speed))
    return tuple(result)


def reachable_hosts(bound_hosts: Iterable[str], own_addresses: Sequence[LocalAddress]) -> list[str]:
    """Return the IP addresses to advertise for sockets that are bound to `bound_hosts`.

    A wildcard such as 0.0.0.0 expands to the `own_addresses` of its IP version that other
    machines may reach, the likeliest first and without zones. Loopback is included only if a
    socket is bound to it or if there is nothing else.
    """
    explicit_hosts = []
    wildcard_versions = []
    for text in bound_hosts:
        bound = ipaddress.ip_address(strip_zone(text))
        if bound.is_unspecified:
            wildcard_versions.append(bound.version)
        else:
            explicit_hosts.append(str(bound))
    candidates = [
        local
        for local in own_addresses
        if local.ip.version in wildcard_versions and _is_reachable(local)
    ]
    # The sort is stable: equals stay in the order of interfaces.
    hosts = [
        local.host for local in sorted(_limit_global_ipv6(candidates), key=_reachability_order)
    ]
    if wildcard_versions and not hosts:
        hosts = ["127.0.0.1" if 4 in wildcard_versions else "::1"]
    return list(dict.fromkeys(explicit_hosts + hosts))


def _limit_global_ipv6(addresses: Sequence[LocalAddress]) -> list[LocalAddress]:
    counts: Counter[str] = Counter()
    kept = []
    for local in addresses:
        if local.ip.version == 6 and not local.ip.is_link_local:
            counts[local.interface] += 1
            if counts[local.interface] > GLOBAL_V6_PER_INTERFACE:
                continue
        kept.append(local)
    return kept


def _reachability_order(local: LocalAddress) -> tuple[bool, bool, int, int]:
    """Sort tunnels last and link-local addresses late, then IPv4 first, then by medium."""
    return local.medium is Medium.TUNNEL, local.ip.is_link_local, local.ip.version, local.medium


def _is_reachable(local: LocalAddress) -> bool:
    ip = local.ip
    if ip.is_loopback or ip.is_unspecified or local.is_host_internal:
        return False
    # macOS gives every tunnel a link-local address that no other machine can use.
    return not (ip.is_link_local and local.medium is Medium.TUNNEL)


def _subnet_of(host: str, netmask: str | None) -> str:
    ip = ipaddress.ip_address(host)
    prefix: int = ip.max_prefixlen
    if netmask is not None:
        # psutil writes IPv6 netmasks as addresses, with a zone on some systems.
        prefix = int(ipaddress.ip_address(strip_zone(netmask))).bit_count()
    return str(ipaddress.ip_network(f"{host}/{prefix}", strict=False))


def _detect_medium(name: str) -> Medium:
    if _THUNDERBOLT.match(name):
        return Medium.THUNDERBOLT
    if TUNNEL_INTERFACE.match(name):
        return Medium.TUNNEL
    # On Linux, an interface may have any name.
    is_wifi = _WIRELESS.match(name) or os.path.exists(f"/sys/class/net/{name}/phy80211")
    return Medium.WIRELESS if is_wifi or _is_mac_wifi(name) else Medium.WIRED


def _is_mac_wifi(name: str) -> bool:
    """Ask macOS whether an interface is Wi-Fi: en0 is on a MacBook, but not on a Mac mini."""
    on_mac = sys.platform == "darwin"
    if not (on_mac and name.startswith("en")):
        return False
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        try:
            reply = fcntl.ioctl(any_socket, _SIOCGIFFUNCTIONALTYPE, _IFREQ.pack(name.encode(), 0))
        except OSError:  # The interface has just gone.
            return False
    _, functional_type = _IFREQ.unpack(reply)
    return bool(functional_type == _FUNCTIONAL_WIFI)


MAX_ADDRESSES = 16
"""The maximum number of addresses that a node advertises."""


class OwnAddresses:
    """This machine's addresses, and where this node listens. `run` keeps them up to date."""

    def __init__(self, announced: Sequence[AnnouncedAddress] = ()) -> None:
        self._announced = announced
        self.interface_addresses = local_addresses()
        """All addresses of this machine at the last poll."""
        self.bound_hosts: list[str] = []
        """The IP addresses that the listening sockets are bound to."""
        self.port = 0
        """The listen port; 0 before this node listens."""
        self.data_port = 0
        """The port for data channels; 0 before this node listens."""
        self.network_changed = trio.Event()
        """Set, and then replaced, after the addresses have changed or the machine has slept."""

    def announced(self) -> list[AnnouncedAddress]:
        """Return the addresses of `--announce`, each with its port.

        The result is empty before this node listens.
        """
        if not self.port:
            return []
        return [address._replace(port=address.port or self.port) for address in self._announced]

    def advertised_hosts(self) -> list[str]:
        """Return the IP addresses to advertise, the likeliest to be reachable first."""
        return reachable_hosts(self.bound_hosts, self.interface_addresses)[:MAX_ADDRESSES]

    async def run(self, on_change: Callable[[NetworkChange], None]) -> None:
        """Poll the addresses, and call `on_change` when they change or the machine has slept."""
        self.interface_addresses = local_addresses()
        monitor = NetworkMonitor(trio.current_time(), time.time(), self._external_hosts())
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            try:
                self.interface_addresses = local_addresses()
            except OSError as error:
                # There may be no free file descriptor, for example. Keep the last result.
                log.debug("cannot look up this machine's addresses: %s", error)
            if change := monitor.poll(trio.current_time(), time.time(), self._external_hosts()):
                on_change(change)
                self.network_changed.set()
                self.network_changed = trio.Event()

    def _external_hosts(self) -> frozenset[str]:
        # Containers may come and go while the machine stays in place.
        return frozenset(
            local.host_with_zone for local in self.interface_addresses if not local.is_host_internal
        )
