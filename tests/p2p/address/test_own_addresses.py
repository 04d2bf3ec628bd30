"""Which addresses a machine tells, which way to a peer is tried first, what counts as a move."""

import socket

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.p2p.address.multiaddrs import Address
from pxd.p2p.address.own_addresses import (
    LocalAddress,
    Medium,
    local_addresses,
    reachable_hosts,
)
from pxd.p2p.address.path_ranking import (
    MAX_ROUTES,
    MAX_ZONES,
    estimate_path_cost,
    find_faster_addresses,
    rank_addresses,
)
from pxd.p2p.discovery.mdns import select_multicast_hosts

PEER = "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"
V4, V6 = socket.AF_INET, socket.AF_INET6

INTERFACES = {
    "lo": [(V4, "127.0.0.1", "255.0.0.0"), (V6, "::1", None)],
    "lo0": [(V6, "fe80::1%lo0", "ffff:ffff:ffff:ffff::")],
    "docker0": [(V4, "172.17.0.1", "255.255.0.0")],
    "veth1a2b3c": [(V6, "fe80::5%veth1a2b3c", "ffff:ffff:ffff:ffff::")],
    "wlan0": [(V4, "198.51.100.7", "255.255.255.0"), (V6, "fe80::7%wlan0", None)],
    "eth0": [
        (V4, "192.0.2.7", "255.255.255.0"),
        *((V6, f"2001:db8::{n}", "ffff:ffff:ffff:ffff::") for n in range(1, 5)),
        (V6, "fe80::8%eth0", "ffff:ffff:ffff:ffff::%eth0"),
    ],
    "eth1": [(V4, "203.0.113.7", "255.255.255.0")],
    "bridge0": [(V4, "169.254.9.9", "255.255.0.0"), (V6, "fe80::9%bridge0", None)],
    "utun3": [(V4, "100.64.0.7", "255.255.255.255"), (V6, "fe80::a%utun3", None)],
}


@pytest.fixture
def here(monkeypatch: pytest.MonkeyPatch) -> tuple[LocalAddress, ...]:
    def stats(name: str) -> object:
        speed = 2500 if name == "eth0" else 0
        return psutil._ntuples.snicstats(name != "eth1", 2, speed, 1500, "")

    found = {
        name: [psutil._ntuples.snicaddr(f, text, mask, None, None) for f, text, mask in addresses]
        for name, addresses in INTERFACES.items()
    }
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: found)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: {name: stats(name) for name in found})
    return local_addresses()


def test_reachable_hosts_expands_wildcard_to_usable_interface_addresses(
    here: tuple[LocalAddress, ...],
) -> None:
    v4 = ["192.0.2.7", "198.51.100.7", "169.254.9.9", "100.64.0.7"]
    v6 = ["2001:db8::1", "2001:db8::2", "fe80::9", "fe80::8", "fe80::7"]
    assert reachable_hosts(["0.0.0.0"], here) == v4
    assert reachable_hosts(["::"], here) == v6
    both = reachable_hosts(["0.0.0.0", "::"], here)
    assert sorted(both) == sorted(v4 + v6)
    # What is likely to work for others first; a tunnel last.
    assert both[:4] == [*v4[:2], *v6[:2]]
    assert both[-1] == "100.64.0.7"
    assert reachable_hosts(["127.0.0.1"], here) == ["127.0.0.1"]
    assert reachable_hosts(["192.0.2.7", "192.0.2.7"], here) == ["192.0.2.7"]
    alone = [local for local in here if local.interface in ("lo", "docker0")]
    assert reachable_hosts(["0.0.0.0", "::"], alone) == ["127.0.0.1"]
    assert reachable_hosts(["::"], alone) == ["::1"]


def test_select_multicast_hosts_keeps_one_ipv6_address_per_interface(
    here: tuple[LocalAddress, ...],
) -> None:
    told = reachable_hosts(["0.0.0.0", "::"], here)
    spoken = select_multicast_hosts(told, here)
    assert {host for host in spoken if ":" not in host} == {host for host in told if "." in host}
    assert [host for host in spoken if ":" in host] == ["2001:db8::1", "fe80::9", "fe80::7"]


def _at(*hosts: str) -> list[Address]:
    return [Address(host, 8471, PEER) for host in hosts]


def test_rank_addresses_puts_fastest_local_link_first(here: tuple[LocalAddress, ...]) -> None:
    told = _at("10.0.0.1", "198.51.100.9", "fe80::1", "203.0.113.9", "192.0.2.9", "169.254.1.2")
    assert [address.host for address in rank_addresses(told, here)] == [
        "169.254.1.2",
        "fe80::1%bridge0",
        "192.0.2.9",
        "fe80::1%eth0",
        "198.51.100.9",
        "fe80::1%wlan0",
        # Beyond a router, what worked last still first; the interface of the last one is down.
        "10.0.0.1",
        "203.0.113.9",
    ]


def test_rank_addresses_demotes_or_drops_unreachable_link_local_hosts() -> None:
    wired = [LocalAddress("192.0.2.7", "eth0", "192.0.2.0/24")]
    told = _at("169.254.1.2", "fe80::1", "desk.example", "10.0.0.1")
    assert [a.host for a in rank_addresses(told, wired)] == [
        "desk.example",
        "10.0.0.1",
        "169.254.1.2",
    ]


@given(st.lists(st.ip_addresses(), max_size=16), st.integers(0, 12))
def test_rank_addresses_returns_bounded_subset_of_announced_addresses(
    told: list[object], count: int
) -> None:
    among = [LocalAddress("fe80::1", f"eth{n}", "fe80::/64", Medium.WIRED, n) for n in range(count)]
    addresses = _at(*map(str, told), "fe80::2")
    ways = rank_addresses(addresses, among)
    assert len(ways) <= MAX_ROUTES
    assert {way.without_zone() for way in ways} <= set(addresses)
    zones = [way.host for way in ways if way.host.startswith("fe80::2%")]
    assert len(set(zones)) == min(count, MAX_ZONES) == len(zones)


def test_estimate_path_cost_prefers_wired_to_wifi_and_is_none_for_dns(
    here: tuple[LocalAddress, ...],
) -> None:
    ways = ("fe80::1%bridge0", "192.0.2.9", "198.51.100.9", "10.0.0.1")
    ranks = [estimate_path_cost(host, here) for host in ways]
    assert ranks == sorted(set(ranks))  # type: ignore[type-var]
    assert estimate_path_cost("fe80::1%eth0", here) == estimate_path_cost("192.0.2.9", here)
    assert estimate_path_cost("relay.example", here) is None


def test_find_faster_addresses_prefers_wired_to_wifi_in_same_subnet() -> None:
    def faster(remote: str, local: str, *among: LocalAddress) -> list[str]:
        preferred = ("203.0.113.9", "192.0.2.8", "192.0.2.9")
        known = _at(*reversed(preferred))
        return [each.host for each in find_faster_addresses(remote, local, known, preferred, among)]

    cable = LocalAddress("192.0.2.1", "en5", "192.0.2.0/24")
    wifi = LocalAddress("192.0.2.2", "en0", "192.0.2.0/24", Medium.WIRELESS)
    assert faster("192.0.2.9", cable.host, cable, wifi) == ["192.0.2.8"]
    assert faster("192.0.2.8", cable.host, cable, wifi) == []
    assert faster("192.0.2.8", wifi.host, cable, wifi)[0] == "192.0.2.8"
    assert faster("192.0.2.8", wifi.host, wifi) == []
    assert faster("", "", cable, wifi) == []  # through a relay


def test_a_dns_name_that_the_peer_lists_first_is_not_a_faster_path() -> None:
    cable = LocalAddress("192.0.2.1", "en5", "192.0.2.0/24")
    hosts = ("anna.example", "192.0.2.8", "192.0.2.9")
    faster = find_faster_addresses("192.0.2.9", cable.host, _at(*hosts), hosts, [cable])
    assert faster == _at("192.0.2.8")
