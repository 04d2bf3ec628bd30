"""Forms the groups that `--tp` asks for, whether or not they pay.

The rest of the planner then treats each as one device. A device that finds no partners serves
alone, and so do all if the model does not fit into groups. Partners have the same `--layers`.

An offer is one device, and its `ranks` is the group size that its node's `--tp` asks for.
`goal.waits` holds back new groups while stages are "loading" or the model is "busy".
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from pxd.planning.context import can_hold_model
from pxd.planning.fixed_layers import has_fixed_layers
from pxd.planning.model import DeviceOffer
from pxd.planning.replan import choose_replan_context
from pxd.planning.result import PlanInputs, ReplanInputs
from pxd.planning.tensor_parallel.candidates import TpGroupBuilder
from pxd.planning.tensor_parallel.goal import GroupingChoice, NoGroupReason, TpConstraints
from pxd.planning.tensor_parallel.groups import Group, parse_group_id
from pxd.wire import MAX_RANKS


def is_tp_requested(inputs: PlanInputs) -> bool:
    return not inputs.model.encoder and any(offer.ranks > 1 for offer in inputs.offers)


def choose_groups(basis: ReplanInputs, goal: TpConstraints) -> GroupingChoice:
    """Decide on the groups and the context. Groups of the previous pipelines stay as they are."""
    inputs = basis.inputs
    if not is_tp_requested(inputs):
        return GroupingChoice(choose_replan_context(basis))
    asking = {offer.id: offer for offer in inputs.offers if offer.ranks > 1}
    candidates = TpGroupBuilder(inputs, asking, goal.tls_only_devices)
    # Keep the previous groups whose devices still ask for that size and for the same layers.
    before = (parse_group_id(name) for placement in basis.previous for name, _, _ in placement)
    kept = (
        candidates.build_from_ranks(ranks)
        for ranks in before
        if all(id in asking and asking[id].ranks == len(ranks) for id, _ in ranks)
        and len({asking[id].fixed_layers for id, _ in ranks}) == 1
    )
    groups: list[Group] = []
    free = dict(asking)
    for group in filter(None, kept):
        _claim_group(group, groups, free, goal)
    serving = {offer for placement in basis.previous for offer, _, _ in placement}
    for alike in candidates.compatible_sets():
        for members in _find_partner_sets(
            [offer for offer in alike if offer.id in free], candidates
        ):
            # Otherwise a returning node would make its partners drop the stages that they are
            # loading, and prolong the outage.
            if goal.wait_reason == "loading" and len({offer.node for offer in members}) > 1:
                continue
            # A busy model gets a group only as an extra pipeline: on unused devices, and if its
            # number of pipelines is not limited.
            if goal.wait_reason == "busy" and (
                basis.max_pipelines or any(offer.id in serving for offer in members)
            ):
                continue
            if new := candidates.build_group(members):
                _claim_group(new, groups, free, goal)
    grouped = replace(inputs, groups=tuple(groups))
    why = _explain_ungrouped(inputs, goal, [*free.values()]) if free else None
    if groups and can_hold_model(grouped):
        basis = replace(basis, inputs=grouped)
    elif groups:
        why = NoGroupReason("tp-layers" if has_fixed_layers(inputs) else "tp-memory")
    return GroupingChoice(choose_replan_context(basis), why_no_group=why)


def _claim_group(
    group: Group, groups: list[Group], free: dict[str, DeviceOffer], goal: TpConstraints
) -> None:
    """Add `group` to `groups` and claim its offers, unless one is taken or the group has failed."""
    if all(id in free for id, _ in group.ranks) and not goal.has_failed(group):
        groups.append(group)
        for id, _ in group.ranks:
            del free[id]


def _find_partner_sets(
    offers: Sequence[DeviceOffer], candidates: TpGroupBuilder
) -> Iterator[list[DeviceOffer]]:
    """Divide offers into sets of the size that they ask for: within nodes, and then across."""
    left = sorted(offers, key=lambda offer: (offer.node, offer.device))
    for across_nodes in (False, True):
        for first in list(left):
            if first not in left:
                continue
            members: list[DeviceOffer] = []
            for other in left[left.index(first) :]:
                suits = (other.ranks, other.fixed_layers) == (first.ranks, first.fixed_layers)
                is_near = across_nodes or other.node == first.node
                if suits and is_near and all(candidates.can_link(other, peer) for peer in members):
                    members.append(other)
            members = members[: first.ranks]
            if len(members) == first.ranks:
                left = [offer for offer in left if offer not in members]
                yield members


def _explain_ungrouped(
    inputs: PlanInputs, goal: TpConstraints, left: Sequence[DeviceOffer]
) -> NoGroupReason:
    """Why these offers are in no group."""
    [(ranks, count)] = Counter(offer.ranks for offer in left).most_common(1)
    sharding = inputs.model.sharding_on(left[0].executor)
    units = sharding.units
    if units < 2:
        return NoGroupReason("unsharded", detail=sharding.refusal)
    # The group sizes among which the model's heads can be divided.
    possible = [n for n in range(2, units + 1) if not (sharding.equal_only and units % n)]
    if ranks not in possible:
        return NoGroupReason(
            "tp-heads", ranks=ranks, count=min(possible, key=lambda n: abs(n - ranks))
        )
    if count < ranks:
        nodes = tuple(dict.fromkeys(offer.node for offer in left if offer.ranks == ranks))
        return NoGroupReason("tp-devices", nodes[:MAX_RANKS], ranks=ranks, count=count)
    candidates = TpGroupBuilder(inputs, [offer.id for offer in left])
    if why := goal.why_failed or candidates.find_link_problem():
        return why
    if goal.wait_reason and any(
        next(_find_partner_sets(alike, candidates), None) for alike in candidates.compatible_sets()
    ):
        return NoGroupReason(goal.wait_reason)
    return NoGroupReason("tp-unlike", ranks=ranks)
