"""Ranks a peer's addresses by the speed of the local interface that leads to each of them.

For example, an address on a Thunderbolt cable is dialed before one on Ethernet, then one on Wi-Fi,
and then one behind a router.
"""

import ipaddress
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from pxd.p2p.address.multiaddrs import Address, strip_zone
from pxd.p2p.address.own_addresses import LocalAddress, Medium

MAX_ZONES = 4
"""The maximum number of interfaces on which to try a link-local IPv6 address."""

MAX_ROUTES = 24
"""The maximum number of addresses at which one peer is dialed."""


class PathCost(NamedTuple):
    """A sort key for network paths. Lower is faster."""

    medium_rank: int
    negated_speed_mbps: int = 0


_ROUTED_COST = PathCost(Medium.WIRELESS + 1)
"""For an address outside this machine's subnets."""
_FOREIGN_LINK_LOCAL_COST = PathCost(Medium.TUNNEL + 1)
"""The last resort: a link-local address on none of this machine's links."""


class _Candidate(NamedTuple):
    address: Address
    cost: PathCost
    has_zone: bool


def rank_addresses(
    addresses: Iterable[Address], own_addresses: Sequence[LocalAddress]
) -> tuple[Address, ...]:
    """Return up to `MAX_ROUTES` of a peer's addresses, in the order in which to dial them.

    A link-local IPv6 address may be on any interface, so fe80::1 expands to fe80::1%en0,
    fe80::1%en1 and so on. The sort is stable, so that an address that worked before stays ahead of
    equally fast ones.
    """
    interfaces = _rank_link_local_interfaces(own_addresses)[:MAX_ZONES]
    candidates = []
    for address in addresses:
        if _is_link_local_ipv6(address):
            for cost, interface in interfaces:
                with_zone = address._replace(host=f"{address.host}%{interface}")
                candidates.append(_Candidate(with_zone, cost, has_zone=True))
        else:
            # A DNS name has no known cost. Assume that it leads through a router.
            cost = estimate_path_cost(address.host, own_addresses) or _ROUTED_COST
            candidates.append(_Candidate(address, cost, has_zone=False))
    # At equal cost, an address with a zone comes later, because its interface is only a guess.
    candidates.sort(key=lambda candidate: (candidate.cost, candidate.has_zone))
    return tuple(candidate.address for candidate in candidates[:MAX_ROUTES])


def estimate_path_cost(host: str, own_addresses: Sequence[LocalAddress]) -> PathCost | None:
    """Return the cost of the best path to `host`, or None if `host` is not an IP address."""
    bare_host, _, zone = host.partition("%")
    try:
        ip = ipaddress.ip_address(bare_host)
    except ValueError:
        return None
    if zone:
        interfaces = [local for local in own_addresses if local.interface == zone]
    else:
        interfaces = [local for local in own_addresses if local.subnet_contains(bare_host)]
    if interfaces:
        return min(_interface_cost(local) for local in interfaces)
    return _FOREIGN_LINK_LOCAL_COST if ip.is_link_local else _ROUTED_COST


def find_faster_addresses(
    remote_host: str,
    local_host: str,
    addresses: Sequence[Address],
    preferred_hosts: Sequence[str],
    own_addresses: Sequence[LocalAddress],
) -> list[Address]:
    """Return the peer's addresses that should be faster than the current connection, best first.

    An address is faster if a faster interface of this machine leads to it, or if it is in the
    current subnet and the peer lists it before the current address.

    Args:
        remote_host: The peer's IP address on the current connection.
        local_host: This machine's IP address on that connection.
        addresses: All known addresses of the peer.
        preferred_hosts: The peer's IP addresses in its own order. If it has Ethernet and Wi-Fi in
            one subnet, both look the same from here, but it lists Ethernet first.
        own_addresses: This machine's addresses.
    """
    current_cost = estimate_path_cost(remote_host, own_addresses)
    if current_cost is None:
        return []
    remote_ip = strip_zone(remote_host)
    in_peer_subnet = [
        local
        for local in own_addresses
        if not local.needs_zone and local.subnet_contains(remote_ip)
    ]
    # If several interfaces share the peer's subnet, rate the one that is really in use.
    for local in in_peer_subnet:
        if local.host == local_host:
            current_cost = _interface_cost(local)
            break

    ranks = {host: rank for rank, host in enumerate(preferred_hosts)}
    listed_earlier = preferred_hosts[: ranks[remote_host]] if remote_host in ranks else ()
    in_peer_order = sorted(addresses, key=lambda address: ranks.get(address.host, len(ranks)))
    faster = []
    for address in rank_addresses(in_peer_order, own_addresses):
        cost = estimate_path_cost(address.host, own_addresses)
        is_preferred_by_peer = address.host in listed_earlier and any(
            local.subnet_contains(address.host) for local in in_peer_subnet
        )
        if cost is not None and (cost < current_cost or is_preferred_by_peer):
            faster.append(address)
    return faster


def _rank_link_local_interfaces(
    own_addresses: Sequence[LocalAddress],
) -> list[tuple[PathCost, str]]:
    """Return (cost, name) of each physical interface with link-local IPv6, fastest first."""
    interfaces = {
        (_interface_cost(local), local.interface)
        for local in own_addresses
        if local.needs_zone and local.medium is not Medium.TUNNEL and not local.is_host_internal
    }
    return sorted(interfaces)


def _is_link_local_ipv6(address: Address) -> bool:
    if address.is_dns_name:
        return False
    ip = ipaddress.ip_address(address.host)
    return ip.version == 6 and ip.is_link_local


def _interface_cost(local: LocalAddress) -> PathCost:
    return PathCost(local.medium, -local.speed)
