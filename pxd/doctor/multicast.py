"""Checks that multicast works; nodes need it to discover each other on the local network.

There are two kinds of evidence. The probes are test queries that the doctor has just sent on each
interface, and hosts may have answered them. `facts.discovered` has the announcements that the
node's own mDNS service has heard, from its cluster or from foreign ones.
"""

from collections.abc import Sequence

from pxd.doctor import findings
from pxd.doctor.facts import Facts, Peer, is_virtual_interface
from pxd.doctor.findings import Finding
from pxd.doctor.firewall import MDNS, Firewalls, how_to_open
from pxd.doctor.multicast_probe import MulticastResult
from pxd.p2p.address.multiaddrs import parse_address
from pxd.views import formats

SETTLED_S = 20.0
"""A node that has run for less time may not have heard its neighbors yet."""
JOIN_ADVICE = "run `pxd invite` on another machine, then `pxd join CODE --at HOST` here"


def check_loopback(probes: Sequence[MulticastResult] | None, firewalls: Firewalls) -> list[Finding]:
    """Report for each interface whether a multicast packet came back to this machine."""
    if probes is None:
        return [findings.note("multicast", "the multicast test took too long", "try again")]
    results = [
        findings.problem(
            "multicast",
            f"multicast is blocked on {probe.interface.interface}: {probe.failure}",
            how_to_open(firewalls, [MDNS]),
        )
        for probe in probes
        if probe.failure
    ]
    if working := [probe.interface.interface for probe in probes if not probe.failure]:
        results.insert(
            0, findings.ok("multicast", f"multicast works on {formats.format_list(working)}")
        )
    text = "no network interface of this machine can do multicast, so it cannot discover others"
    return results or [findings.note("multicast", text, f"join by address: {JOIN_ADVICE}")]


def check_multicast(
    facts: Facts, probes: Sequence[MulticastResult] | None, firewalls: Firewalls
) -> list[Finding]:
    """Check `check_loopback`, and whether the nodes that should be heard are heard."""
    if not facts.settings.mdns:
        text = "this machine does not look for others on the network (--no-mdns)"
        remedy = f"start without --no-mdns, or join by address: {JOIN_ADVICE}"
        return [findings.note("multicast", text, remedy)]
    results = check_loopback(probes, firewalls)
    if mdns_failure := facts.discovered.mdns:
        text = f"mDNS does not run on this machine: {mdns_failure}"
        return [
            *results,
            findings.problem("multicast", text, f"join by address instead: {JOIN_ADVICE}"),
        ]
    if not any(probe.failure for probe in probes or ()):
        results += _check_neighbors(facts, probes or (), firewalls)
    return results + _check_other_clusters(facts)


def _check_neighbors(
    facts: Facts, probes: Sequence[MulticastResult], firewalls: Firewalls
) -> list[Finding]:
    """Check that the peers in this machine's subnets can be found by multicast."""
    heard = {announcement.peer for announcement in facts.discovered.heard}
    answered = {host for probe in probes for host in probe.responders}
    near = [peer for peer in facts.live_peers if _is_on_same_subnet(facts, peer)]
    silent = [peer for peer in near if not answered & peer.hosts]
    # A firewall here may block answers to the test's query, but not what mDNS itself hears.
    may_have_firewall = firewalls != []  # None means that this is unknown.
    if may_have_firewall:
        silent = [peer for peer in silent if peer.id not in heard]
    if silent and facts.status.uptime >= SETTLED_S:
        names = formats.format_list(peer.name for peer in silent)
        text = f"{names} on the same network cannot be found by multicast"
        remedy = (
            f"not urgent: machines can join by address: {JOIN_ADVICE}. The usual causes: "
            "Wi-Fi access points that isolate clients, managed switches, a firewall there that "
            "blocks UDP 5353 (run `pxd doctor` there), or pxd started with --no-mdns"
        )
        return [findings.warning("neighbours", text, remedy)]
    if near:
        names = formats.format_list(peer.name for peer in near)
        text = f"{names} on this network can be found by multicast"
        return [findings.ok("neighbours", text)]
    if facts.live_peers or heard or answered or facts.discovered.foreign:
        return []
    remedy = (
        "if there should be one: is `pxd start` running there, and is it on the same network "
        f"(not a guest Wi-Fi)? Across networks, {JOIN_ADVICE}"
    )
    return [
        findings.note("neighbours", "no other machine with pxd was found on this network", remedy)
    ]


def _is_on_same_subnet(facts: Facts, peer: Peer) -> bool:
    """Whether the peer is on another machine in one of this machine's subnets."""
    own_hosts = {interface.host for interface in facts.interfaces}
    if peer.is_local or peer.hosts & own_hosts:
        return False
    external = [interface for interface in facts.interfaces if not is_virtual_interface(interface)]
    return any(interface.subnet_contains(host) for interface in external for host in peer.hosts)


def _check_other_clusters(facts: Facts) -> list[Finding]:
    hosts = {
        parse_address(address).host
        for announcement in facts.discovered.foreign
        for address in announcement.addresses[:1]
    }
    if not hosts:
        return []
    text = "another pxd cluster (with another key) is on this network, at "
    text += formats.format_list(sorted(hosts))
    remedy = "to join that cluster, run `pxd invite` there, then `pxd join CODE` here"
    if facts.live_peers:
        return [findings.note("other-clusters", text, f"nothing, if that is intended; {remedy}")]
    return [findings.warning("other-clusters", f"{text}, and this machine is alone", remedy)]
