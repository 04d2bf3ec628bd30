"""Checks that other nodes reach this one at the addresses of `--announce`."""

from collections.abc import Sequence

from pxd.doctor import findings
from pxd.doctor.facts import Facts
from pxd.doctor.findings import Finding
from pxd.doctor.reachability import OUTCOME_WORDS, DialBackReport
from pxd.p2p.address.announced import AnnouncedAddress, data_port_at, parse_announced
from pxd.p2p.address.multiaddrs import Address
from pxd.views.formats import listed


def announced(facts: Facts, asked: Sequence[DialBackReport] | None) -> list[Finding]:
    addresses = parse_announced(facts.settings.announce)
    return [
        _finding(facts, each._replace(port=each.port or facts.ports[0]), asked or ())
        for each in addresses
    ]


def _finding(facts: Facts, address: AnnouncedAddress, asked: Sequence[DialBackReport]) -> Finding:
    multiaddr = str(Address(*address, facts.own.id))
    results = {
        each.peer.name: result
        for each in asked
        for result in each.results
        if result.address == multiaddr
    }
    if not results:
        return findings.note("announce", f"it announces {address}; no other node has tested it")
    listen, data = facts.ports
    outer_data = data_port_at(address.port, listen, data)
    forward = f"forward TCP {outer_data} of {address.host} to port {data} here"
    able = [name for name, result in results.items() if result.listen == "ok"]
    if not able:
        why = listed(dict.fromkeys(OUTCOME_WORDS[result.listen] for result in results.values()))
        remedy = (
            f"{forward}, and {address.port} to {listen}, or correct `--announce`. Many routers "
            "do not let machines behind them use their public address"
        )
        text = f"{listed(results)} cannot connect to {address}: {why}"
        return findings.warning("announce", text, remedy)
    text = f"{listed(able)} can connect to {address}"
    if all(results[name].data != "ok" for name in able):
        return findings.warning("announce", f"{text}, but not to its data port", forward)
    return findings.ok("announce", text)
