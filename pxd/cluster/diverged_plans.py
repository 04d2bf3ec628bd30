"""Finds the plans that were made on the other side of a partition.

A plan lists the members that its leader could reach, and only those switch to it. When a partition
heals, each side therefore keeps its plan until the leader has fetched and merged them all.

Plans are ordered by their epoch: (term, leader, version). A member's `record.plan` is only the
epoch of its plan. A member is live if its state is "alive" or "suspect".

For example, a and b hold plan (3, a, 7), while c was cut off and made plan (4, c, 1):

1. c returns. It is not listed in a's plan, and its epoch is higher, so it has diverged.
2. Any plan of term 3 would lose to c's, so a reissue alone would not bring c back.
3. Once the leader has fetched c's plan and has a term that beats it, `can_merge` holds. The merged
   plan lists all three, and they switch to it.
"""

from collections.abc import Iterable, Mapping

from pxd.cluster.plan_acceptance import Members
from pxd.cluster.plans import Epoch, Plan

MERGE_TIMEOUT_S = 10.0
"""How long the leader waits for the other side's plans and records before it plans without them."""


def reachable_members(members: Members) -> tuple[str, ...]:
    """Return `Plan.members` for a new plan. A suspect may already be behind a partition."""
    return tuple(sorted(peer for peer, member in members.items() if member.state == "alive"))


def diverged_members(plan: Plan | None, members: Members) -> dict[str, Epoch]:
    """Return the members that will not switch to `plan`, with the epochs that they hold."""
    listed = set(plan.members) if plan else set()
    diverged = {}
    for peer, member in members.items():
        peer_epoch = member.record.plan
        if peer_epoch is None or not member.is_live:
            continue
        is_left_out = member.state == "alive" and peer not in listed
        # A member never goes back to an older plan, and takes a newer one only if it is listed.
        is_ahead = plan is None or peer_epoch > plan.epoch
        is_behind = plan is not None and peer_epoch < plan.epoch
        if is_ahead or (is_behind and is_left_out):
            diverged[peer] = peer_epoch
    return diverged


def must_reissue(plan: Plan, next_epoch: Epoch, members: Members) -> bool:
    """Whether the leader has to publish a new plan even if no model changes."""
    live = {peer for peer, member in members.items() if member.is_live}
    # The plan must list every reachable member, and none that has gone. Suspects are optional.
    if not set(reachable_members(members)) <= set(plan.members) <= live:
        return True
    # A new plan brings a diverged member back only if it is newer than that member's.
    return any(peer_epoch < next_epoch for peer_epoch in diverged_members(plan, members).values())


def can_merge(
    epochs: Iterable[Epoch], fetched: Mapping[Epoch, Plan], leader: str, term: int, members: Members
) -> bool:
    """Whether the leader knows enough to replace the plans of these `epochs`.

    Members come back one by one. If the leader planned after the first, it would take the others
    for dead and unload their pipelines. It may also have missed changes to the models' settings.
    """
    leader_digest = members[leader].record.access_digest
    for epoch in epochs:
        # Wait for the plan itself, and for a term in which this leader's plans would beat it.
        if epoch not in fetched or (epoch.term, epoch.leader) > (term, leader):
            return False
        for peer in fetched[epoch].members:
            member = members.get(peer)
            if member is None:
                return False
            # Do not wait for a member that has left or whose process is known to have ended.
            if peer == leader or member.state == "left" or member.vanished:
                continue
            record = member.record
            # An older epoch suggests that the member's latest record has not arrived yet.
            is_stale = record.plan is not None and record.plan < epoch
            # The digest covers the models' settings, as well as keys and bans.
            has_other_settings = record.access_digest != leader_digest
            if member.state != "alive" or is_stale or has_other_settings:
                return False
    return True
