"""Parses and writes node addresses as multiaddrs: ``/ip4/192.0.2.7/tcp/8471/p2p/12D3KooW...``."""

import ipaddress
import re
import socket
from typing import Any, NamedTuple

_PEER_ID = re.compile(r"[1-9A-HJ-NP-Za-km-z]{32,64}")
_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_HOST_NAME = re.compile(rf"(?=.{{1,253}}\Z){_LABEL}(?:\.{_LABEL})*")
"""Names that every resolver accepts: Python's raises more than OSError for too long a label."""

_PORT = re.compile(r"[1-9][0-9]{0,4}")
_HOST_PROTOCOLS = ("ip4", "ip6", "dns", "dns4", "dns6")


class Address(NamedTuple):
    """A TCP endpoint and the peer id that must answer there."""

    host: str
    port: int
    peer: str

    @property
    def is_dns_name(self) -> bool:
        """Whether the host is a DNS name rather than an IP address."""
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            return True
        return False

    def without_zone(self) -> "Address":
        """Return the form to store and advertise: a zone is valid only here and now."""
        return self._replace(host=strip_zone(self.host))

    def __str__(self) -> str:
        protocol = "dns" if self.is_dns_name else f"ip{ipaddress.ip_address(self.host).version}"
        return f"/{protocol}/{self.host}/tcp/{self.port}/p2p/{self.peer}"


def strip_zone(host: str) -> str:
    """Remove the zone (the interface) from a link-local IPv6 address: fe80::1%en0 -> fe80::1."""
    return host.partition("%")[0]


def select_ticket_addresses(addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses to put into a ticket, the text with which a machine joins.

    To keep it short, link-local IPv6 addresses are left out unless there are no others. mDNS finds
    those anyway.
    """
    short = tuple(address for address in addresses if not address.startswith("/ip6/fe80:"))
    return short or addresses


def host_from_sockaddr(sockaddr: tuple[Any, ...]) -> str:
    """Return the IP address in a result of `getpeername` or `getsockname`, with its zone if it has
    one."""
    host = str(sockaddr[0])
    # IPv4 gives (host, port), and IPv6 (host, port, flow info, interface index).
    interface_index = sockaddr[3] if len(sockaddr) == 4 else 0
    if not interface_index:
        return host
    try:
        return f"{strip_zone(host)}%{socket.if_indextoname(interface_index)}"
    except OSError:
        # The interface has gone away.
        return host


def parse_address(text: str) -> Address:
    """Parse ``/ip4|ip6|dns.../HOST/tcp/PORT/p2p/PEER``. Raises ValueError for anything else."""
    # Expect ["", protocol, host, "tcp", port, "p2p", peer].
    parts = text.split("/")
    if len(parts) != 7 or parts[0] or parts[3] != "tcp" or parts[5] != "p2p":
        raise ValueError(f"{text!r} is not a multiaddr like /ip4/192.0.2.7/tcp/8471/p2p/PEER")
    _, protocol, host, _, port, _, peer = parts
    if protocol not in _HOST_PROTOCOLS or not _is_valid_host(protocol, host):
        raise ValueError(f"{text!r} has no usable host")
    if not _PORT.fullmatch(port) or int(port) > 65535:
        raise ValueError(f"{text!r} has no usable port")
    if not _PEER_ID.fullmatch(peer):
        raise ValueError(f"{text!r} ends in something that is not a peer id")
    return Address(host, int(port), peer)


def parse_peer_addresses(
    peer: str, texts: tuple[str, ...], *, max_dns_names: int = 0
) -> list[Address]:
    """Parse the multiaddrs that `peer` advertises, skipping invalid ones and those of other peers.

    `max_dns_names` keeps a peer from making this node run many DNS lookups.
    """
    addresses = []
    num_dns_names = 0
    for text in texts:
        try:
            address = parse_address(text)
        except ValueError:
            continue
        if address.peer != peer:
            continue
        if address.is_dns_name:
            num_dns_names += 1
            if num_dns_names > max_dns_names:
                continue
        addresses.append(address)
    return addresses


def is_host_name(host: str) -> bool:
    return bool(_HOST_NAME.fullmatch(host))


def _is_valid_host(protocol: str, host: str) -> bool:
    if protocol.startswith("dns"):
        return is_host_name(host)
    if "%" in host:  # A zone is valid only on the machine that wrote it.
        return False
    try:
        return protocol == f"ip{ipaddress.ip_address(host).version}"
    except ValueError:
        return False
