"""Forms the groups that `--tp` asks for, whether or not they pay.

The rest of the planner then treats each as one device. A device that finds no partners serves
alone, and so do all if the model does not fit into groups.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from pxd.planning.fallbacks import holds_model, with_fallbacks
from pxd.planning.fixed_layers import has_fixed
from pxd.planning.grouping.candidates import Candidates
from pxd.planning.grouping.goal import FIXED, WAITING, GroupingChoice, GroupingGoal
from pxd.planning.groups import Group, ranks_of
from pxd.planning.model import NodeOffer
from pxd.planning.replan import with_kept_context
from pxd.planning.result import Basis, PlanInputs


def asks_for_groups(inputs: PlanInputs) -> bool:
    return not inputs.model.encoder and any(offer.ranks > 1 for offer in inputs.offers)


def with_requested_groups(basis: Basis, goal: GroupingGoal) -> GroupingChoice:
    """Decide on the groups and the context. Groups of the previous pipelines stay as they are."""
    inputs = basis.inputs
    asking = {offer.id: offer for offer in inputs.offers if offer.ranks > 1}
    # `--tp` is for equal devices, so only memory makes shares unequal.
    seconds = dict.fromkeys(asking, 1.0)
    candidates = Candidates(inputs, seconds, goal.without_backends, untimed=True)
    before = (ranks_of(name) for chain in basis.previous for name, _, _ in chain)
    kept = (
        candidates.linked(ranks)
        for ranks in before
        if all(id in asking and asking[id].ranks == len(ranks) for id, _ in ranks)
    )
    groups: list[Group] = []
    free = dict(asking)
    for group in filter(None, kept):
        _take(group, groups, free, goal)
    # A node that returns would have the others drop what they load, while nothing answers.
    is_loading = goal.waits == WAITING
    for alike in candidates.alike():
        for members in _sets([offer for offer in alike if offer.id in free], candidates):
            if is_loading and len({offer.node for offer in members}) > 1:
                continue
            if new := next(candidates.of(members), None):
                _take(new, groups, free, goal)
    grouped = replace(inputs, groups=tuple(groups))
    if groups and not has_fixed(inputs) and holds_model(with_fallbacks(grouped)):
        return GroupingChoice(with_kept_context(replace(basis, inputs=grouped)))
    why = "it does not fit into groups" if groups else _why_not(inputs, goal, candidates)
    why = FIXED if has_fixed(inputs) else why
    return GroupingChoice(with_kept_context(basis), why_no_group=why)


def _take(
    group: Group, groups: list[Group], free: dict[str, NodeOffer], goal: GroupingGoal
) -> None:
    if all(id in free for id, _ in group.ranks) and not goal.has_failed(((group.id, 0, 0),)):
        groups.append(group)
        for id, _ in group.ranks:
            del free[id]


def _sets(offers: Sequence[NodeOffer], candidates: Candidates) -> Iterator[list[NodeOffer]]:
    """Divide offers into sets of the size that they ask for: within nodes, and then across."""
    left = sorted(offers, key=lambda offer: (offer.node, offer.device))
    for across in (False, True):
        for first in list(left):
            members = [first] if first in left else []
            for other in left if members else ():
                suits = other.ranks == first.ranks and (across or other.node == first.node)
                if suits and other is not first and len(members) < first.ranks:
                    members += [other] * all(candidates.joins(other, each) for each in members)
            if len(members) == first.ranks:
                left = [offer for offer in left if offer not in members]
                yield members


def _why_not(inputs: PlanInputs, goal: GroupingGoal, candidates: Candidates) -> str:
    asking = [offer for offer in inputs.offers if offer.ranks > 1]
    [(ranks, count)] = Counter(offer.ranks for offer in asking).most_common(1)
    sharding = inputs.model.sharding_on(asking[0].executor)
    if sharding.refusal:
        return sharding.refusal
    if sharding.units < ranks or (sharding.equal_only and sharding.units % ranks):
        return f"its heads make {sharding.units} parts, which `--tp {ranks}` cannot share out"
    if goal.failures:
        return f"the one that was tried failed: {goal.failures[-1].failure}"
    if count < ranks:
        return f"`--tp {ranks}` takes {ranks} devices that ask for it, and there are only {count}"
    if goal.waits == WAITING:
        return WAITING
    return candidates.why_unlinked(goal.name) or f"no {ranks} devices with `--tp {ranks}` are alike"
