"""Asks other nodes to connect to this machine, and checks that they can.

This is a dial-back: a connected peer opens new connections to each of this node's addresses. It
tries the listen port, for control traffic, and the data port, for activations. `result.listen` and
`result.data` are the two outcomes.
"""

from collections import Counter
from collections.abc import Sequence

import msgspec
import trio

from pxd.doctor import findings
from pxd.doctor.facts import Facts, Peer
from pxd.doctor.findings import Finding
from pxd.doctor.firewall import Firewalls, how_to_open
from pxd.p2p.address.multiaddrs import parse_address
from pxd.p2p.nat.dial_back import DIAL, DialBack, DialResult, Outcome
from pxd.p2p.network import Network, NetworkError
from pxd.views import formats

NUM_DIAL_BACK_PEERS = 3
"""How many peers are asked to dial back."""
DIAL_BACK_TIMEOUT_S = 7.0

OUTCOME_WORDS: dict[Outcome, str] = {
    "ok": "works",
    "refused": "refused",
    "timeout": "no response",
    "unreachable": "no route",
    "unknown-name": "the name does not resolve there",
    "other": "another program or another pxd answers there",
}


class DialBackReport(msgspec.Struct, frozen=True):
    """A peer's attempts to connect, one for each address of this node."""

    peer: Peer
    results: tuple[DialResult, ...]
    failure: str = "it does not dial any address of this machine"
    """Why there are no results."""

    @property
    def has_connected(self) -> bool:
        return any(result.listen == "ok" for result in self.results)


def choose_peers(peers: Sequence[Peer]) -> list[Peer]:
    """Choose peers to ask: first those on other machines, and on different ones."""
    peers_per_host: Counter[str | None] = Counter()
    rank_on_host = {}
    for peer in peers:
        rank_on_host[peer.id] = peers_per_host[peer.host]
        peers_per_host[peer.host] += 1
    # The first peer of every host comes before the second of any.
    ranked = sorted(peers, key=lambda peer: (peer.is_local, rank_on_host[peer.id]))
    return ranked[:NUM_DIAL_BACK_PEERS]


async def request_dial_backs(network: Network, facts: Facts) -> list[DialBackReport]:
    """Ask a few peers to dial this node, and return their reports in the order of their names."""
    reports: list[DialBackReport] = []

    async def ask_peer(peer: Peer) -> None:
        listen_port, data_port = facts.ports
        request = DialBack(data_port, listen_port)
        try:
            response = await network.call(peer.id, DIAL, request, timeout=DIAL_BACK_TIMEOUT_S)
        except NetworkError as error:
            reports.append(DialBackReport(peer, (), str(error)))
        else:
            tried = (result for result in response.results if result.listen != "skipped")
            reports.append(DialBackReport(peer, tuple(tried)))

    async with trio.open_nursery() as nursery:
        for peer in choose_peers(facts.connected_peers):
            nursery.start_soon(ask_peer, peer)
    return sorted(reports, key=lambda report: report.peer.name)


def is_reachable(reports: Sequence[DialBackReport] | None) -> bool | None:
    """Whether any peer got through to the listen port; None if no peer on another machine tried, as
    only that would test a firewall here."""
    tried = [
        report.has_connected
        for report in reports or ()
        if report.results and not report.peer.is_local
    ]
    return any(tried) if tried else None


def check_reach(
    facts: Facts, reports: Sequence[DialBackReport] | None, firewalls: Firewalls
) -> list[Finding]:
    """Report whether other nodes can connect to this node's listen port and data port."""
    if not facts.connected_peers:
        text = "not tested: there is no other machine to connect from"
        return [findings.note("reach", text)]
    if reports is None:
        text = "other machines took too long to test whether they can connect"
        return [findings.note("reach", text)]
    details = tuple(_format_report(facts, report) for report in reports)
    succeeded = [report for report in reports if report.has_connected]
    failed = [report for report in reports if report.results and not report.has_connected]
    remedy = how_to_open(firewalls, [("tcp", port) for port in facts.ports])
    listen_port, _ = facts.ports
    action = f"connect to this machine on port {listen_port}"
    if not succeeded and not failed:
        text = "no other machine would try to connect to this one"
        return [findings.note("reach", text, "try again in 30 seconds", details)]
    if not succeeded:
        outcomes = {result.listen for report in failed for result in report.results}
        reason = "all its addresses fail"
        if len(outcomes) == 1:
            [outcome] = outcomes
            reason = OUTCOME_WORDS[outcome]
        text = (
            f"{_peer_names(failed)} cannot {action}: {reason}; it is in the cluster only through "
            "outgoing connections"
        )
        if outcomes == {"other"}:
            remedy = (
                "another machine has this one's address, or a router forwards the port elsewhere: "
                "start with --listen and a port of its own"
            )
        return [findings.problem("reach", text, remedy, details)]
    data_port_findings = _check_data_port(facts, succeeded, firewalls)
    if failed:
        text = f"{_peer_names(succeeded)} can {action}, but {_peer_names(failed)} cannot"
        return [findings.warning("reach", text, remedy, details), *data_port_findings]
    text = f"{_peer_names(succeeded)} can {action}"
    if all(report.peer.is_local for report in succeeded):
        text += "; they run on this machine, so no firewall was tested"
    attempts = [result for report in succeeded for result in report.results]
    working_addresses = {result.address for result in attempts if result.listen == "ok"}
    if all(result.address in working_addresses for result in attempts):
        return [findings.ok("reach", text), *data_port_findings]
    text += "; not on every address, but one is enough"
    return [findings.note("reach", text, "", details), *data_port_findings]


def _peer_names(reports: Sequence[DialBackReport]) -> str:
    return formats.format_list(report.peer.name for report in reports)


def _format_report(facts: Facts, report: DialBackReport) -> str:
    """Return a line such as "from ben: 10.0.0.1 (eth0) works, 10.8.0.1 (wg0) no response"."""
    names = {local.host: f" ({local.interface})" for local in facts.interfaces}
    hosts = [(parse_address(result.address).host, result.listen) for result in report.results]
    tried = ", ".join(
        f"{host}{names.get(host, '')} {OUTCOME_WORDS[outcome]}" for host, outcome in hosts
    )
    return f"from {report.peer.name}: {tried or report.failure}"


def _check_data_port(
    facts: Facts, succeeded: Sequence[DialBackReport], firewalls: Firewalls
) -> list[Finding]:
    """Check which of the peers that reach the listen port also reach the data port."""
    _, data_port = facts.ports
    blocked = [
        report
        for report in succeeded
        if not any(result.listen == result.data == "ok" for result in report.results)
    ]
    if not blocked:
        text = f"{_peer_names(succeeded)} can open data channels on port {data_port}"
        return [findings.ok("data-port", text)]
    text = (
        f"{_peer_names(blocked)} cannot connect to the data port {data_port} of this machine: "
        "activations take the slower path through the control connection"
    )
    return [findings.warning("data-port", text, how_to_open(firewalls, [("tcp", data_port)]))]
