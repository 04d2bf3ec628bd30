"""Checks that other nodes reach this one at the addresses of `--announce`.

A node has a listen port for control traffic and a data port for activations. Peers were asked to
dial both back. In their reports, `result.listen` and `result.data` are the outcomes for these
ports.
"""

from collections.abc import Sequence

from pxd.doctor import findings
from pxd.doctor.facts import Facts
from pxd.doctor.findings import Finding
from pxd.doctor.reachability import OUTCOME_WORDS, DialBackReport
from pxd.p2p.address.announced import AnnouncedAddress, parse_announced, resolve_data_port
from pxd.p2p.address.multiaddrs import Address
from pxd.views.formats import format_list


def check_announced(facts: Facts, reports: Sequence[DialBackReport] | None) -> list[Finding]:
    """Report for each announced address whether peers could connect to it."""
    listen_port, _ = facts.ports
    results = []
    for address in parse_announced(facts.settings.announce):
        with_port = address._replace(port=address.port or listen_port)
        results.append(_check_address(facts, with_port, reports or ()))
    return results


def _check_address(
    facts: Facts, address: AnnouncedAddress, reports: Sequence[DialBackReport]
) -> Finding:
    multiaddr = str(Address(address.host, address.port, facts.own_record.id))
    results = {}
    for report in reports:
        for result in report.results:
            if result.address == multiaddr:
                results[report.peer.name] = result
    if not results:
        return findings.note("announce", f"it announces {address}; no other machine has tested it")
    listen_port, data_port = facts.ports
    # The outside port at which peers will look for the data port.
    public_data_port = resolve_data_port(address.port, listen_port, data_port)
    forward = f"forward TCP {public_data_port} of {address.host} to port {data_port} here"
    connected_names = [name for name, result in results.items() if result.listen == "ok"]
    if not connected_names:
        reason = format_list(
            dict.fromkeys(OUTCOME_WORDS[result.listen] for result in results.values())
        )
        remedy = (
            f"{forward}, and {address.port} to {listen_port}, or correct `--announce`. Many "
            "routers do not let machines behind them use their public address"
        )
        text = f"{format_list(results)} cannot connect to {address}: {reason}"
        return findings.warning("announce", text, remedy)
    text = f"{format_list(connected_names)} can connect to {address}"
    if all(results[name].data != "ok" for name in connected_names):
        return findings.warning("announce", f"{text}, but not to its data port", forward)
    return findings.ok("announce", text)
