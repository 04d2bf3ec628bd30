"""Asks other nodes to connect to this machine, and checks that they can."""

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

ASKED = 3
ASK_TIMEOUT_S = 7.0

OUTCOME_WORDS: dict[Outcome, str] = {
    "ok": "works",
    "refused": "refused",
    "timeout": "no response",
    "unreachable": "no route",
    "unknown-name": "the name does not resolve there",
    "other": "another program or node answers there",
}


class DialBackReport(msgspec.Struct, frozen=True):
    """A peer's attempts to connect, one for each address of this node."""

    peer: Peer
    results: tuple[DialResult, ...]
    failure: str = "it does not dial any address of this node"
    """Why there are no results."""

    @property
    def works(self) -> bool:
        return any(result.listen == "ok" for result in self.results)


def choose(peers: Sequence[Peer]) -> list[Peer]:
    """Choose peers to ask: first those on other machines, and on different ones."""
    seen: Counter[str | None] = Counter()

    def rank(peer: Peer) -> tuple[bool, int]:
        seen[peer.host] += 1
        return peer.here, seen[peer.host]

    return sorted(peers, key=rank)[:ASKED]


async def ask(network: Network, facts: Facts) -> list[DialBackReport]:
    found: list[DialBackReport] = []

    async def one(peer: Peer) -> None:
        request = DialBack(facts.ports[1], facts.ports[0])
        try:
            response = await network.call(peer.id, DIAL, request, timeout=ASK_TIMEOUT_S)
        except NetworkError as error:
            found.append(DialBackReport(peer, (), str(error)))
        else:
            tried = (result for result in response.results if result.listen != "skipped")
            found.append(DialBackReport(peer, tuple(tried)))

    async with trio.open_nursery() as nursery:
        for peer in choose(facts.connected):
            nursery.start_soon(one, peer)
    return sorted(found, key=lambda each: each.peer.name)


def reached(asked: Sequence[DialBackReport] | None) -> bool | None:
    """Whether any peer got through to the listen port; None if no peer on another machine tried, as
    only that would test a firewall here."""
    tried = [each.works for each in asked or () if each.results and not each.peer.here]
    return any(tried) if tried else None


def reach(
    facts: Facts, asked: Sequence[DialBackReport] | None, firewalls: Firewalls
) -> list[Finding]:
    if not facts.connected:
        text = "not tested: there is no other node to connect from"
        return [findings.note("reach", text)]
    if asked is None:
        text = "other nodes took too long to test whether they can connect"
        return [findings.note("reach", text)]
    details = tuple(_line(facts, each) for each in asked)
    able = [each for each in asked if each.works]
    unable = [each for each in asked if each.results and not each.works]
    remedy = how_to_open(firewalls, [("tcp", port) for port in facts.ports])
    here = f"connect to this machine on port {facts.ports[0]}"
    if not able and not unable:
        text = "no other node would try to connect to this one"
        return [findings.note("reach", text, "try again in 30 seconds", details)]
    if not able:
        outcomes = {result.listen for each in unable for result in each.results}
        what = OUTCOME_WORDS[min(outcomes)] if len(outcomes) == 1 else "all its addresses fail"
        text = f"{_names(unable)} cannot {here}: {what}; it is in the cluster only through "
        text += "outgoing connections"
        if outcomes == {"other"}:
            remedy = (
                "another machine has this one's address, or a router forwards the port elsewhere: "
                "start with --listen and a port of its own"
            )
        return [findings.problem("reach", text, remedy, details)]
    data = _data_port(facts, able, firewalls)
    if unable:
        text = f"{_names(able)} can {here}, but {_names(unable)} cannot"
        return [findings.warning("reach", text, remedy, details), *data]
    text = f"{_names(able)} can {here}"
    if all(each.peer.here for each in able):
        text += "; they run on this machine, so no firewall was tested"
    good = {result.address for each in able for result in each.results if result.listen == "ok"}
    if all(result.address in good for each in able for result in each.results):
        return [findings.ok("reach", text), *data]
    text += "; not on every address, but one is enough"
    return [findings.note("reach", text, "", details), *data]


def _names(asked: Sequence[DialBackReport]) -> str:
    return formats.listed(each.peer.name for each in asked)


def _line(facts: Facts, asked: DialBackReport) -> str:
    """A line such as "from ben: 10.0.0.1 (eth0) works, 10.8.0.1 (wg0) no answer"."""
    names = {local.host: f" ({local.interface})" for local in facts.interfaces}
    hosts = [(parse_address(result.address).host, result.listen) for result in asked.results]
    tried = ", ".join(f"{host}{names.get(host, '')} {OUTCOME_WORDS[came]}" for host, came in hosts)
    return f"from {asked.peer.name}: {tried or asked.failure}"


def _data_port(facts: Facts, able: Sequence[DialBackReport], firewalls: Firewalls) -> list[Finding]:
    """Check which of the peers that reach the listen port also reach the data port."""
    data = facts.ports[1]
    blocked = [
        each
        for each in able
        if not any(result.listen == result.data == "ok" for result in each.results)
    ]
    if not blocked:
        text = f"{_names(able)} can open data channels on port {data}"
        return [findings.ok("data-port", text)]
    text = (
        f"{_names(blocked)} cannot connect to the data port {data} of this machine: activations "
        "take the slower path through the control connection"
    )
    return [findings.warning("data-port", text, how_to_open(firewalls, [("tcp", data)]))]
