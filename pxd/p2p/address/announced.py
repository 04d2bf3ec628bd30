"""Parses `--announce`: addresses at which others reach this node, though it does not have them.

An example is the public address of a router that forwards a port to this machine.
"""

import ipaddress
import re
from typing import NamedTuple

from pxd.p2p.address.multiaddrs import is_host_name
from pxd.settings import complete_endpoint, parse_endpoint

MAX_ANNOUNCED = 4

_MULTIADDR = re.compile(r"/(ip4|ip6|dns[46]?)/([^/]+)(?:/tcp/([0-9]+))?(?:/p2p/[^/]+)?")


class AnnouncedAddress(NamedTuple):
    """An IP address or a DNS name. Port 0 stands for the listen port."""

    host: str
    port: int = 0

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}" if self.port else host


def parse_announced(text: str) -> tuple[AnnouncedAddress, ...]:
    """Parse a list of HOST, HOST:PORT and multiaddrs. Raises ValueError with a helpful message."""
    parsed = [_parse_address(item) for item in text.replace(",", " ").split()]
    addresses = tuple(dict.fromkeys(parsed))  # Removes duplicates.
    if len(addresses) > MAX_ANNOUNCED:
        raise ValueError(f"a machine announces at most {MAX_ANNOUNCED} addresses")
    return addresses


def resolve_data_port(port: int, listen_port: int, data_port: int) -> int:
    """Return the data port that goes with an address whose port is `port`.

    `listen_port` and `data_port` are the ports that the node has bound. Any other `port` is
    forwarded by a router, which is expected to forward the next port to the data port.
    """
    is_forwarded = listen_port != 0 and port != listen_port
    return min(port + 1, 65535) if is_forwarded else data_port


def _multiaddr_to_endpoint(text: str) -> str:
    """Convert /ip6/::1/tcp/8471 to [::1]:8471, and /dns/example.org to example.org."""
    match = _MULTIADDR.fullmatch(text)
    if not match:
        raise ValueError(f"{text!r} is not like /ip4/192.0.2.7/tcp/8471; pxd uses only TCP")
    _, host, port = match.groups()
    if ":" in host:
        host = f"[{host}]"
    return f"{host}:{port}" if port else host


def _parse_address(text: str) -> AnnouncedAddress:
    endpoint = _multiaddr_to_endpoint(text) if text.startswith("/") else text
    # A missing port becomes 0. A missing host becomes "*", which is refused below.
    host, port = parse_endpoint(complete_endpoint(endpoint, "*:0"))
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        host = host.lower().removesuffix(".")
        # A numeric last label means a mistyped IP address, such as 10.0.0.300.
        is_usable = is_host_name(host) and not host.rpartition(".")[2].isdecimal()
    else:
        is_usable = not (ip.is_unspecified or ip.is_multicast or "%" in host)
        host = str(ip)
    if not is_usable:
        raise ValueError(f"{text!r} names no host that others can dial, such as 203.0.113.7")
    return AnnouncedAddress(host, port)
