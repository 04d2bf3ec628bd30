"""Describes this machine's end of a link: whether it is Wi-Fi, and whether its owner trusts it.

A link connects two ranks of a tensor-parallel group. The owner can declare interfaces or subnets as
trusted. If both ends do, the ranks may use an engine's own unencrypted backend, such as NCCL or
MLX's JACCL. A `LinkEnd` has an address only if it is trusted: an empty `host` means that it is not.
"""

import ipaddress
import re
from collections.abc import Sequence

from pxd.p2p.address.own_addresses import LocalAddress, Medium, OwnAddresses
from pxd.p2p.address.rdma import active_rdma_devices
from pxd.wire import LinkEnd

_INTERFACE = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,14}")

TrustedLink = str | ipaddress.IPv4Network | ipaddress.IPv6Network
"""The name of an interface, or a subnet."""


def parse_trusted_links(text: str) -> tuple[TrustedLink, ...]:
    """Parse a list of interfaces and subnets. Raises ValueError with a helpful message."""
    return tuple(map(_parse_link, text.replace(",", " ").split()))


def _parse_link(text: str) -> TrustedLink:
    if _INTERFACE.fullmatch(text):
        return text
    try:
        if "/" in text:
            subnet = ipaddress.ip_network(text, strict=False)
            # A /0 would trust every address.
            if subnet.prefixlen > 0:
                return subnet
    except ValueError:
        pass
    raise ValueError(
        f"{text!r} is neither an interface, such as bridge0, nor a subnet, such as 10.0.0.0/30"
    )


def is_on_trusted_link(links: Sequence[TrustedLink], local: LocalAddress) -> bool:
    """Return whether an address of this machine is on one of the trusted interfaces or subnets."""
    if local.needs_zone:  # The engines cannot use link-local IPv6 addresses.
        return False
    for link in links:
        if isinstance(link, str):
            if link == local.interface:
                return True
        elif local.ip in link:
            return True
    return False


class LinkEnds:
    """Describes this machine's end of connections, given the links that its owner trusts."""

    def __init__(self, own_addresses: OwnAddresses, trusted: Sequence[TrustedLink] = ()) -> None:
        self._own_addresses = own_addresses
        self._trusted = trusted

    def is_wireless(self, host: str, remote: str) -> bool:
        """Return whether traffic from this machine's address `host` to `remote` leaves it over
        Wi-Fi."""
        local = self._find_local(host)
        # Traffic to another address of this machine never leaves it.
        if local is None or self._find_local(remote):
            return False
        if local.medium is not Medium.TUNNEL:
            return local.medium is Medium.WIRELESS
        # Assume that a tunnel runs over the fastest interface that leads to other networks.
        media = (
            address.medium
            for address in self._own_addresses.interface_addresses
            if not (address.is_host_internal or address.ip.is_link_local)
        )
        return min(media, default=None) is Medium.WIRELESS

    def is_trusted_peer(self, host: str) -> bool:
        """Return whether another machine's address is on a trusted link."""
        return any(
            self._is_trusted_path(local, host) for local in self._own_addresses.interface_addresses
        )

    async def describe(self, host: str, remote: str) -> LinkEnd:
        """Return this end of a connection from the address `host` to `remote`."""
        local = self._find_local(host)
        wireless = self.is_wireless(host, remote)
        if local is None or not self._is_trusted_path(local, remote):
            return LinkEnd(wireless)
        # JACCL finds a device's address only if its interface has one of IPv4.
        devices = await active_rdma_devices() if local.ip.version == 4 else {}
        rdma = devices.get(local.interface, "")
        return LinkEnd(wireless, local.host, local.interface, rdma)

    @staticmethod
    def negotiate_trust(
        local_end: LinkEnd, remote_end: LinkEnd, remote: str
    ) -> tuple[LinkEnd, LinkEnd]:
        """Return both ends unchanged if the link is trusted, and otherwise without addresses.

        Both nodes must trust it. The peer must also be connected from the address that it reports:
        if `remote` differs, there is a proxy or NAT in between.
        """
        is_trusted_locally = bool(local_end.host)
        if is_trusted_locally and remote_end.host == remote:
            return local_end, remote_end
        return LinkEnd(local_end.wireless), LinkEnd(remote_end.wireless)

    def _find_local(self, host: str) -> LocalAddress | None:
        bare_host, _, zone = host.partition("%")
        for local in self._own_addresses.interface_addresses:
            if local.host == bare_host and (not zone or zone == local.interface):
                return local
        return None

    def _is_trusted_path(self, local: LocalAddress, remote: str) -> bool:
        """Return whether the path from `local` to the IP address `remote` is declared as
        trusted."""
        try:
            ip = ipaddress.ip_address(remote)
        except ValueError:
            return False  # A DNS name could resolve to any address.
        # The peer must be in the interface's own subnet, and in the trusted subnet if one is given.
        links = [link for link in self._trusted if isinstance(link, str) or ip in link]
        return local.subnet_contains(remote) and is_on_trusted_link(links, local)
