"""Plans for latency again with faster links between all machines, to see what they would gain."""

from itertools import combinations

import msgspec
from msgspec.structs import replace

from pxd.planning.grouping.goal import GroupingGoal
from pxd.planning.grouping.latency import choose_fastest
from pxd.planning.links import GroupPath, Link
from pxd.planning.result import Basis, PlanInputs
from pxd.views.one_more_machine import MAX_NODES

CABLES = {
    "1 GbE": GroupPath(p90=180e-6, bandwidth=0.117),
    "10 GbE": GroupPath(p90=60e-6, bandwidth=1.17),
    "Thunderbolt 5, RDMA": GroupPath(p90=30e-6, bandwidth=5.0, trusted=True, rdma=True),
}
"""Typical times of an all-reduce, and GB/s. RDMA is for Macs only."""
MIN_GAIN = 1.02


class CableGain(msgspec.Struct, frozen=True):
    """How many times faster one answer would be than with the present links and `--prefer latency`.
    `cable` is empty for those links themselves, and `gain` then over a plan without a group."""

    cable: str
    gain: float
    ranks: list[str]
    """The offers that would be in groups."""


def cable_gains(inputs: PlanInputs, goal: GroupingGoal) -> list[CableGain]:
    """Only for links with which a group would gain something."""
    nodes = sorted({offer.node for offer in inputs.offers})
    if not 1 < len(inputs.offers) <= MAX_NODES:
        return []
    now = choose_fastest(Basis(inputs=inputs), goal)
    found = [("", now.gain, now)]
    for cable, path in CABLES.items() if len(nodes) > 1 else ():
        if not path.rdma or any(offer.kind == "metal" for offer in inputs.offers):
            links = (
                Link(a, b, 2 * path.p90, path.bandwidth, path) for a, b in combinations(nodes, 2)
            )
            then = choose_fastest(Basis(inputs=replace(inputs, links=tuple(links))), goal)
            found.append((cable, now.token_s / then.token_s if then.token_s else 0.0, then))
    return [
        CableGain(cable, gain, [offer for group in groups for offer, _ in group.ranks])
        for cable, gain, choice in found
        if (groups := choice.basis.inputs.groups) and gain >= MIN_GAIN
    ]
