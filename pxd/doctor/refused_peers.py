"""Checks for recently refused connections: wrong key, banned node."""

import re
import time

from pxd.doctor import findings
from pxd.doctor.facts import Facts
from pxd.doctor.findings import Finding
from pxd.p2p.connect.refusals import Refusal
from pxd.settings import data_dir_option
from pxd.views import formats

RECENT_S = 600.0

_REASONS = {
    "old-key": ("cluster-key", findings.problem),
    "banned": ("access", findings.warning),
    "too-many-failures": ("access", findings.warning),
}
"""The check to which a refusal belongs, and how bad it is. Wrong keys are handled separately."""


def check_refusals(facts: Facts) -> list[Finding]:
    """Report the connections that were refused in the last `RECENT_S` seconds."""
    members = {peer.id for peer in facts.connected_peers}
    # Repeated attempts count once, and nodes that have been admitted since do not count.
    latest = {}
    for refusal in facts.refusals:
        if time.time() - refusal.at <= RECENT_S and refusal.peer not in members:
            latest[refusal.peer or refusal.address, refusal.reason] = refusal
    refused = latest.values()
    results = []
    if wrong_keys := [refusal for refusal in refused if refusal.reason == "wrong-key"]:
        results.append(_report_wrong_keys(facts, wrong_keys))
    for refusal in refused:
        if refusal.reason in _REASONS:
            check, make_finding = _REASONS[refusal.reason]
            # A message gives the cause first, and then possibly what to do.
            text, *remedy = re.split(r"; |\. ", refusal.message, maxsplit=1)
            results.append(make_finding(check, f"{text} ({_format_age(refusal)})", "".join(remedy)))
    if all(finding.check != "cluster-key" for finding in results):
        text = "no machine with a different key has tried to connect or has rejected this one"
        if facts.connected_peers:
            names = formats.format_list(peer.name for peer in facts.connected_peers)
            text = f"same cluster key as {names}"
        results.insert(0, findings.ok("cluster-key", text))
    return results


def _format_age(refusal: Refusal) -> str:
    return f"{formats.format_duration(max(0.0, time.time() - refusal.at))} ago"


def _report_wrong_keys(facts: Facts, wrong_keys: list[Refusal]) -> Finding:
    who = formats.format_list(
        f"{refusal.address} ({facts.name(refusal.peer)})" if refusal.peer else refusal.address
        for refusal in wrong_keys
    )
    predicate = "have different keys" if len(wrong_keys) > 1 else "has a different key"
    last = _format_age(max(wrong_keys, key=lambda refusal: refusal.at))
    text = f"{who} {predicate} than this machine, so they reject each other (last {last})"
    if facts.connected_peers:
        remedy = (
            "nothing, if it is not yours. To bring it into this cluster, run `pxd invite` here, "
            "and there:\npxd join CODE"
        )
        return findings.problem("cluster-key", text, remedy)
    option = data_dir_option(facts.settings.data_dir)
    remedy = (
        "this machine is alone. To bring it into that cluster, run `pxd invite` there, and here:\n"
        f"pxd join CODE{option}"
    )
    return findings.problem("cluster-key", text, remedy)
