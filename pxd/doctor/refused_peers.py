"""Checks for recently refused connections: wrong key, other version, banned node."""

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
    "version": ("protocol", findings.problem),
    "banned": ("access", findings.warning),
    "too-many-failures": ("access", findings.warning),
}
"""The check to which a refusal belongs, and how bad it is. Wrong keys are handled separately."""


def refusals(facts: Facts) -> list[Finding]:
    members = {peer.id for peer in facts.connected}
    # Repeated attempts count once, and nodes that have been admitted since do not count.
    refused = {
        (each.peer or each.address, each.reason): each
        for each in facts.refusals
        if time.time() - each.at <= RECENT_S and each.peer not in members
    }.values()
    found = []
    if wrong := [each for each in refused if each.reason == "wrong-key"]:
        found.append(_wrong_key(facts, wrong))
    for each in refused:
        if each.reason in _REASONS:
            check, make = _REASONS[each.reason]
            text, *remedy = re.split(r"; |\. ", each.message, maxsplit=1)
            found.append(make(check, f"{text} ({_ago(each)})", "".join(remedy)))
    if all(each.check != "cluster-key" for each in found):
        text = "no node with a different key has tried to connect or has rejected this one"
        if facts.connected:
            names = formats.listed(peer.name for peer in facts.connected)
            text = f"same cluster key as {names}"
        found.insert(0, findings.ok("cluster-key", text))
    return found


def _ago(each: Refusal) -> str:
    return f"{formats.seconds(max(0.0, time.time() - each.at))} ago"


def _wrong_key(facts: Facts, wrong: list[Refusal]) -> Finding:
    who = formats.listed(
        f"{each.address} ({facts.name(each.peer)})" if each.peer else each.address for each in wrong
    )
    hold = "have different keys" if len(wrong) > 1 else "has a different key"
    last = _ago(max(wrong, key=lambda each: each.at))
    text = f"{who} {hold} than this node, so they reject each other (last {last})"
    if facts.connected:
        remedy = (
            "nothing, if it is not yours. To bring it into this cluster, run `pxd invite` here, "
            "and there:\npxd join CODE"
        )
        return findings.problem("cluster-key", text, remedy)
    option = data_dir_option(facts.settings.data_dir)
    remedy = (
        "this node is alone. To bring it into that cluster, run `pxd invite` there, and here:\n"
        f"pxd join CODE{option}"
    )
    return findings.problem("cluster-key", text, remedy)
