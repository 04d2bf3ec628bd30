"""Plans again with one more machine of each kind, to see what it would change.

The planner describes each device as a `DeviceOffer`, so a machine is a list of offers.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import inputs_from_records
from pxd.planning.fastest import MACHINE_GAIN
from pxd.planning.links import Link
from pxd.planning.machines import MachineSpec
from pxd.planning.model import AGENT_CONTEXT, DeviceOffer, make_device_id
from pxd.planning.result import ClusterPlan, PlanInputs
from pxd.views.formats import GIB

MAX_NODES = 64
MAX_KINDS = 8

Planner = Callable[[PlanInputs], ClusterPlan]


class WhatIfCandidate(msgspec.Struct, frozen=True):
    """The effect of one more machine."""

    machine: str
    """The kind of machine; empty if that is unknown or ambiguous, so that `like` identifies it."""
    like: str | None
    """The existing node that the machine is a copy of, if any."""
    fits: bool
    helps: bool
    """Whether it makes the model fit, adds to an agent's context, or shortens the session."""
    context: int
    workload_s: float | None = msgspec.field(name="session_s")
    missing_gib: float | None
    """How much memory is still missing if the model does not fit even then."""


class WhatIfResult(msgspec.Struct, frozen=True):
    candidates: list[WhatIfCandidate]
    """Best first."""
    skipped: str | None = None
    """Why there are no candidates."""


class _Scenario(NamedTuple):
    """The planner's inputs with one machine added."""

    machine_kind: str
    cloned_node: str | None
    inputs: PlanInputs


def evaluate_extra_machines(
    inputs: PlanInputs,
    machines: Mapping[str, str],
    plan: ClusterPlan,
    planner: Planner,
    wanted: Sequence[MachineSpec],
) -> WhatIfResult:
    """Plan again with one more machine of each existing kind, and of each kind in `wanted`.

    A copy of an existing node gets that node's links. Other machines have no measured links.
    `machines` names the kind of each node.
    """
    if len({offer.node for offer in inputs.offers}) > MAX_NODES:
        return WhatIfResult([], f"only computed for up to {MAX_NODES} machines")
    candidates = []
    for scenario in _build_scenarios(inputs, machines, wanted):
        new_plan = planner(scenario.inputs)
        shortage = new_plan.shortage
        candidates.append(
            WhatIfCandidate(
                machine=scenario.machine_kind,
                like=scenario.cloned_node,
                fits=shortage is None,
                helps=_is_improvement(plan, new_plan),
                context=new_plan.context,
                workload_s=new_plan.fastest.workload_s if new_plan.fastest else None,
                missing_gib=None if shortage is None else shortage.missing_bytes / GIB,
            )
        )
    return WhatIfResult(sorted(candidates, key=_sort_key))


def adds_context(before: int, after: int) -> bool:
    """Whether a plan with a context of `after` has more of what an agent needs."""
    return before < min(after, AGENT_CONTEXT)


def _is_improvement(old_plan: ClusterPlan, new_plan: ClusterPlan) -> bool:
    if old_plan.fastest is None or new_plan.fastest is None:
        return new_plan.fastest is not None
    is_faster = new_plan.fastest.workload_s * MACHINE_GAIN < old_plan.fastest.workload_s
    return is_faster or adds_context(old_plan.context, new_plan.context)


def _sort_key(candidate: WhatIfCandidate) -> tuple[float, int, float, str]:
    context = min(candidate.context, AGENT_CONTEXT)
    return candidate.missing_gib or 0, -context, candidate.workload_s or 0, candidate.machine


def _build_scenarios(
    inputs: PlanInputs, machines: Mapping[str, str], wanted: Sequence[MachineSpec]
) -> Iterator[_Scenario]:
    """Yield a scenario for each existing kind of machine, then for each of `wanted`."""
    kinds = {offers[0].node: offers for offers in _pick_one_node_per_kind(inputs.offers)}
    label_counts = Counter(machines.get(node, "") for node in kinds)
    label_counts.update(machine.name for machine in wanted)
    for node, offers in kinds.items():
        label = machines.get(node, "")
        new_id = _make_unique_id(inputs, node)
        larger = _extend_inputs(
            inputs, _copy_offers(offers, new_id), _copy_links(inputs.links, node, new_id)
        )
        is_ambiguous = label_counts[label] > 1
        yield _Scenario("" if is_ambiguous else label, node, larger)
    for machine in wanted:
        new_id = _make_unique_id(inputs, machine.name)
        if inputs.settings.has_ratios:
            offers = [machine.offer(new_id)]
        else:
            offers = [
                *inputs_from_records(
                    "", inputs.model, [make_hypothetical_node(new_id, machine)]
                ).offers
            ]
        yield _Scenario(machine.name, None, _extend_inputs(inputs, offers))


def _pick_one_node_per_kind(offers: Sequence[DeviceOffer]) -> list[list[DeviceOffer]]:
    """Return the offers of one node of each kind, those with the most memory first."""
    nodes: dict[str, list[DeviceOffer]] = {}
    for offer in sorted(offers, key=lambda offer: (-offer.memory, offer.id)):
        nodes.setdefault(offer.node, []).append(offer)
    kinds: dict[frozenset[DeviceOffer], list[DeviceOffer]] = {}
    for node_offers in nodes.values():
        # Two nodes are of one kind if they differ only in their ids and measurements.
        anonymous = (
            msgspec.structs.replace(offer, measured=None)
            for offer in _copy_offers(node_offers, "any")
        )
        kinds.setdefault(frozenset(anonymous), node_offers)
    return list(kinds.values())[:MAX_KINDS]


def _copy_offers(offers: Sequence[DeviceOffer], node: str) -> list[DeviceOffer]:
    """Copy `offers` as if `node` had made them."""
    ids = {offer.id: make_device_id(node, offer.device) for offer in offers}
    return [
        msgspec.structs.replace(offer, id=ids[offer.id], host=ids.get(offer.host or ""))
        for offer in offers
    ]


def _extend_inputs(
    inputs: PlanInputs, offers: Sequence[DeviceOffer], links: Sequence[Link] = ()
) -> PlanInputs:
    return msgspec.structs.replace(
        inputs, offers=(*inputs.offers, *offers), links=(*inputs.links, *links)
    )


def _make_unique_id(inputs: PlanInputs, base: str) -> str:
    taken = {offer.id for offer in inputs.offers}
    name = f"{base}+1"
    while name in taken:
        name += "'"
    return name


def _copy_links(links: Sequence[Link], node: str, added: str) -> list[Link]:
    """Copy the links of `node` for `added`, and join the two by the best link that `node` has."""
    originals = [link for link in links if node in (link.a, link.b)]
    copies = [
        msgspec.structs.replace(
            link, a=added if link.a == node else link.a, b=added if link.b == node else link.b
        )
        for link in originals
    ]
    if originals:
        # A time of 0 means that the link has not been measured.
        rtt = min((link.rtt for link in originals if link.rtt > 0), default=0.0)
        copies.append(Link(node, added, rtt, max(link.bandwidth for link in originals)))
    return copies
