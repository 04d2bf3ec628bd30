"""Plans again with one more machine of each kind, to see what it would change."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec

from pxd.control.imagined_nodes import imagined_node
from pxd.control.inputs import inputs_for
from pxd.planning.fastest import MACHINE_GAIN
from pxd.planning.links import Link
from pxd.planning.machines import MachineSpec
from pxd.planning.model import AGENT_CONTEXT, NodeOffer, offer_id
from pxd.planning.result import ClusterPlan, PlanInputs
from pxd.views.formats import GIB

MAX_NODES = 64
MAX_KINDS = 8

Planner = Callable[[PlanInputs], ClusterPlan]


class WhatIfCandidate(msgspec.Struct, frozen=True):
    """The effect of one more machine."""

    machine: str
    """Empty if `like` says more than a name."""
    like: str | None
    """An existing node that it equals, if there is one."""
    fits: bool
    helps: bool
    """Whether it makes the model fit, adds to an agent's context, or shortens the session."""
    context: int
    session_s: float | None
    missing_gib: float | None
    """How much memory is still missing if the model does not fit even then."""


class WhatIfResult(msgspec.Struct, frozen=True):
    candidates: list[WhatIfCandidate]
    """Best first."""
    skipped: str | None = None
    """Why there are no candidates."""


def one_more(
    inputs: PlanInputs,
    machines: Mapping[str, str],
    plan: ClusterPlan,
    planner: Planner,
    wanted: Sequence[MachineSpec],
) -> WhatIfResult:
    """Plan again with one more machine of each existing kind, and of each kind in `wanted`.

    A machine of an existing kind gets the links of the node it equals. Others have no measured
    links.
    `machines` names the kind of each node.
    """
    if len({offer.node for offer in inputs.offers}) > MAX_NODES:
        return WhatIfResult([], f"only computed for up to {MAX_NODES} nodes")
    candidates = []
    for label, like, larger in _larger(inputs, machines, wanted):
        then = planner(larger)
        shortage = then.shortage
        candidates.append(
            WhatIfCandidate(
                machine=label,
                like=like,
                fits=shortage is None,
                helps=_helps(plan, then),
                context=then.context,
                session_s=then.fastest.session_s if then.fastest else None,
                missing_gib=None if shortage is None else shortage.missing_bytes / GIB,
            )
        )
    return WhatIfResult(sorted(candidates, key=_rank))


def adds_context(before: int, after: int) -> bool:
    """Whether a plan with a context of `after` has more of what an agent needs."""
    return before < min(after, AGENT_CONTEXT)


def _helps(now: ClusterPlan, then: ClusterPlan) -> bool:
    if now.fastest is None or then.fastest is None:
        return then.fastest is not None
    is_faster = then.fastest.session_s * MACHINE_GAIN < now.fastest.session_s
    return is_faster or adds_context(now.context, then.context)


def _rank(candidate: WhatIfCandidate) -> tuple[float, int, float, str]:
    context = min(candidate.context, AGENT_CONTEXT)
    return candidate.missing_gib or 0, -context, candidate.session_s or 0, candidate.machine


def _larger(
    inputs: PlanInputs, machines: Mapping[str, str], wanted: Sequence[MachineSpec]
) -> Iterator[tuple[str, str | None, PlanInputs]]:
    """Yield (name of the addition, the node it equals, the inputs with it)."""
    kinds = {offers[0].node: offers for offers in _kinds(inputs.offers)}
    labels = Counter(machines.get(node, "") for node in kinds)
    for node, offers in kinds.items():
        label, added = machines.get(node, ""), _fresh_id(inputs, node)
        larger = _with(inputs, _renamed(offers, added), _links_like(inputs.links, node, added))
        yield label if labels[label] == 1 else "", node, larger
    for machine in wanted:
        added = _fresh_id(inputs, machine.name)
        if inputs.settings.has_ratios:
            offers = [machine.offer(added)]
        else:
            offers = [*inputs_for("", inputs.model, [imagined_node(added, machine)]).offers]
        yield machine.name, None, _with(inputs, offers)


def _kinds(offers: Sequence[NodeOffer]) -> list[list[NodeOffer]]:
    """The offers of one node of each kind, those with the most memory first."""
    nodes: dict[str, list[NodeOffer]] = {}
    for offer in sorted(offers, key=lambda offer: (-offer.memory, offer.id)):
        nodes.setdefault(offer.node, []).append(offer)
    kinds: dict[frozenset[NodeOffer], list[NodeOffer]] = {}
    for own in nodes.values():
        alike = (msgspec.structs.replace(offer, measured=None) for offer in _renamed(own, "any"))
        kinds.setdefault(frozenset(alike), own)
    return list(kinds.values())[:MAX_KINDS]


def _renamed(offers: Sequence[NodeOffer], node: str) -> list[NodeOffer]:
    """The same offers from another node."""
    ids = {offer.id: offer_id(node, offer.device) for offer in offers}
    return [
        msgspec.structs.replace(offer, id=ids[offer.id], host=ids.get(offer.host or ""))
        for offer in offers
    ]


def _with(
    inputs: PlanInputs, offers: Sequence[NodeOffer], links: Sequence[Link] = ()
) -> PlanInputs:
    return msgspec.structs.replace(
        inputs, offers=(*inputs.offers, *offers), links=(*inputs.links, *links)
    )


def _fresh_id(inputs: PlanInputs, base: str) -> str:
    taken = {offer.id for offer in inputs.offers}
    name = f"{base}+1"
    while name in taken:
        name += "'"
    return name


def _links_like(links: Sequence[Link], node: str, added: str) -> list[Link]:
    """Copy the links of `node` for `added`, and join the two by the best link that `node` has."""
    own = [link for link in links if node in (link.a, link.b)]
    found = [
        msgspec.structs.replace(
            link, a=added if link.a == node else link.a, b=added if link.b == node else link.b
        )
        for link in own
    ]
    if own:
        rtt = min((link.rtt for link in own if link.rtt > 0), default=0.0)
        path = min((link.group for link in own), key=lambda path: (not path.p90, path.p90))
        found.append(Link(node, added, rtt, max(link.bandwidth for link in own), path))
    return found
