"""Checks the round-trip time and the bandwidth to every peer."""

from pxd.doctor import findings
from pxd.doctor.facts import Facts, Peer
from pxd.doctor.findings import Finding
from pxd.views import formats

MAX_LISTED_PEERS = 16
SLOW_RTT_S = 0.005
"""A wired network is well below this; Wi-Fi and the wide area are not."""

LOW_BANDWIDTH_GBS = 0.05
"""Less than half a gigabit per second."""


def _format_link(peer: Peer) -> str:
    rtt = "rtt not measured yet" if peer.rtt is None else f"{peer.rtt * 1000:.2f} ms"
    speed = (
        f"{formats.format_three_digits(peer.bandwidth)} GB/s"
        if peer.bandwidth
        else "bandwidth not measured yet"
    )
    line = f"{peer.name}: {rtt}, {speed}"
    if peer.relayed:
        line += ", through a relay"
    elif peer.is_local:
        line += ", on this machine"
    return line


def check_links(facts: Facts) -> list[Finding]:
    """List the links to connected peers, the worst first, and point out slow ones."""
    peers = sorted(
        facts.connected_peers, key=lambda peer: (peer.relayed, peer.rtt or 0), reverse=True
    )
    if not peers:
        return []
    details = tuple(map(_format_link, peers[:MAX_LISTED_PEERS]))
    if len(peers) > MAX_LISTED_PEERS:
        details += (f"and {len(peers) - MAX_LISTED_PEERS} more, all closer",)
    remedy = "a cable helps most; every token crosses each link of a pipeline"
    complaints = []
    if relayed := [peer.name for peer in peers if peer.relayed]:
        names = formats.format_list(relayed)
        complaints.append(f"{names} can be reached only through a relay, which costs speed")
        ports = formats.format_list(map(str, facts.ports))
        remedy = f"let TCP {ports} through to one side; {remedy}"
    if far := [peer.name for peer in peers if (peer.rtt or 0) > SLOW_RTT_S]:
        limit = f"over {SLOW_RTT_S * 1000:.0f} ms, typical of Wi-Fi or long distances"
        complaints.append(f"high latency to {formats.format_list(far)} ({limit})")
    narrow = [peer.name for peer in peers if peer.bandwidth and peer.bandwidth < LOW_BANDWIDTH_GBS]
    if narrow:
        complaints.append(f"less than {LOW_BANDWIDTH_GBS} GB/s to {formats.format_list(narrow)}")
    if complaints:
        return [findings.note("links", "; ".join(complaints), remedy, details)]
    text = f"the links to {formats.pluralize(len(peers), 'peer')} are fast"
    return [findings.ok("links", text, "", details)]
