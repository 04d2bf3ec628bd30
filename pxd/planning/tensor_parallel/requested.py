"""Forms the groups that `--tp` asks for, whether or not they pay.

The rest of the planner then treats each as one device. A device that finds no partners serves
alone, and so do all if the model does not fit into groups. Partners have the same `--layers`.

An offer is one device, and its `ranks` is the group size that its node's `--tp` asks for.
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


def choose_groups(replan_inputs: ReplanInputs, constraints: TpConstraints) -> GroupingChoice:
    """Fill in the groups and the context of the planner's inputs, `replan_inputs`.

    The context is chosen last, because it depends on the groups' memory. Groups of the previous
    pipelines stay as they are.
    """
    inputs = replan_inputs.inputs
    if not is_tp_requested(inputs):
        return GroupingChoice(choose_replan_context(replan_inputs))
    requesting = {offer.id: offer for offer in inputs.offers if offer.ranks > 1}
    builder = TpGroupBuilder(inputs, requesting, constraints.tls_only_devices)
    groups: list[Group] = []
    free = dict(requesting)
    for group in _rebuild_previous_groups(replan_inputs, requesting, builder):
        _claim_group(group, groups, free, constraints)

    for compatible in builder.compatible_sets():
        available = [offer for offer in compatible if offer.id in free]
        for members in _find_partner_sets(available, builder):
            if _must_wait(members, replan_inputs, constraints):
                continue
            if new_group := builder.build_group(members):
                _claim_group(new_group, groups, free, constraints)
    grouped = replace(inputs, groups=tuple(groups))
    why = _explain_ungrouped(inputs, constraints, [*free.values()]) if free else None
    if groups and can_hold_model(grouped):
        replan_inputs = replace(replan_inputs, inputs=grouped)
    elif groups:
        why = NoGroupReason("tp-layers" if has_fixed_layers(inputs) else "tp-memory")
    return GroupingChoice(choose_replan_context(replan_inputs), why_no_group=why)


def _rebuild_previous_groups(
    replan_inputs: ReplanInputs, requesting: dict[str, DeviceOffer], builder: TpGroupBuilder
) -> Iterator[Group]:
    """Yield the previous groups whose devices still ask for that size and for the same layers."""
    for placement in replan_inputs.previous:
        for node_id, _, _ in placement:
            ranks = parse_group_id(node_id)
            if any(device_id not in requesting for device_id, _ in ranks):
                continue
            offers = [requesting[device_id] for device_id, _ in ranks]
            if any(offer.ranks != len(ranks) for offer in offers):
                continue
            if any(offer.fixed_layers != offers[0].fixed_layers for offer in offers):
                continue
            if group := builder.build_from_ranks(ranks):
                yield group


def _must_wait(
    members: Sequence[DeviceOffer], replan_inputs: ReplanInputs, constraints: TpConstraints
) -> bool:
    """Whether grouping these devices now would disturb stages that are loading or serving."""
    if constraints.wait_reason == "loading":
        # A returning node would make its partners drop what they are loading.
        return len({offer.node for offer in members}) > 1
    if constraints.wait_reason == "busy":
        # A busy model gets a group only as an extra pipeline, on unused devices.
        wants_all_replicas = not replan_inputs.max_pipelines
        if not wants_all_replicas:
            return True
        serving_ids = {
            node_id for placement in replan_inputs.previous for node_id, _, _ in placement
        }
        return any(offer.id in serving_ids for offer in members)
    return False


def _claim_group(
    group: Group, groups: list[Group], free: dict[str, DeviceOffer], constraints: TpConstraints
) -> None:
    """Add `group` to `groups` and claim its offers, unless one is taken or the group has failed."""
    if all(device_id in free for device_id in group.device_ids) and not constraints.has_failed(
        group
    ):
        groups.append(group)
        for device_id in group.device_ids:
            del free[device_id]


def _find_partner_sets(
    offers: Sequence[DeviceOffer], builder: TpGroupBuilder
) -> Iterator[list[DeviceOffer]]:
    """Divide offers into sets of the size that they ask for: within nodes, and then across."""
    ungrouped = sorted(offers, key=lambda offer: (offer.node, offer.device))
    for across_nodes in (False, True):
        for first in list(ungrouped):
            if first not in ungrouped:
                continue  # An earlier set has taken it.
            members: list[DeviceOffer] = []
            for other in ungrouped[ungrouped.index(first) :]:
                has_same_options = (other.ranks, other.fixed_layers) == (
                    first.ranks,
                    first.fixed_layers,
                )
                is_near = across_nodes or other.node == first.node
                if (
                    has_same_options
                    and is_near
                    and all(builder.can_link(other, peer) for peer in members)
                ):
                    members.append(other)
            members = members[: first.ranks]
            if len(members) == first.ranks:
                ungrouped = [offer for offer in ungrouped if offer not in members]
                yield members


def _explain_ungrouped(
    inputs: PlanInputs, constraints: TpConstraints, ungrouped: Sequence[DeviceOffer]
) -> NoGroupReason:
    """Why these offers are in no group."""
    # Only one reason is reported, for the group size that most of these devices ask for.
    [(ranks, count)] = Counter(offer.ranks for offer in ungrouped).most_common(1)
    sharding = inputs.model.sharding_on(ungrouped[0].executor)
    units = sharding.units
    if units < 2:
        return NoGroupReason("unsharded", detail=sharding.refusal)
    # The group sizes among which the model's heads can be divided.
    valid_sizes = [
        size for size in range(2, units + 1) if not (sharding.equal_only and units % size)
    ]
    if ranks not in valid_sizes:
        return NoGroupReason(
            "tp-heads", ranks=ranks, count=min(valid_sizes, key=lambda size: abs(size - ranks))
        )
    if count < ranks:
        nodes = tuple(dict.fromkeys(offer.node for offer in ungrouped if offer.ranks == ranks))
        return NoGroupReason("tp-devices", nodes[:MAX_RANKS], ranks=ranks, count=count)
    builder = TpGroupBuilder(inputs, [offer.id for offer in ungrouped])
    if why := constraints.why_failed or builder.find_link_problem():
        return why
    # Waiting is the reason only if a group could be formed otherwise.
    if constraints.wait_reason and any(
        next(_find_partner_sets(compatible, builder), None)
        for compatible in builder.compatible_sets()
    ):
        return NoGroupReason(constraints.wait_reason)
    return NoGroupReason("tp-unlike", ranks=ranks)
