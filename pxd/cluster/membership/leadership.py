"""Derives the leader from the membership view, without an election.

Every node computes the same leader from the same view. Candidates are live members that have
settled and are not about to leave. The greatest priority wins, then any node over an API-only node,
which cannot describe models, then the leader of the latest term, then the smallest seniority (the
position in join order), then the smallest id. A former leader that comes back does not take over
again, so leadership does not flap.

A silent leader gets some time to answer, and more if other members are silent too or leaders have
just changed: the network may be at fault, and with it the members' views. A node that hears from no
one waits longest, since it is probably cut off itself. Two leaders for a moment are harmless: a
plan carries its term, and only the derived leader keeps taking greater terms.

A node has *settled* once it has had time to meet the others and has taken its seniority. The
derived leader *takes office* by beginning a new *term*, a counter as in Raft. A member has
*vanished* if its port refuses connections, so that it is certainly dead.

A leader that is cut off never steps down, and keeps its term, while the other side begins a later
one. So when a partition heals, the other side's leader wins, even if that side was a single node,
unless an earlier criterion favors another node.

Invariants (`tests/cluster/membership/test_leadership.py`):
- `term` never decreases, and a node takes office in a term above all that it has accepted.
- The leader does not depend on the order of `members`.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from pxd.bounds import MAX_COUNT
from pxd.cluster.membership.member_list import Member
from pxd.cluster.records import NodeRecord

SETTLE_ALONE_S = 0.3
"""A node that expects no others takes its seniority this long after its start."""
SETTLE_S = 1.0
"""A node takes its seniority this long after it has synchronized with a member."""
SETTLE_TIMEOUT_S = 6.0
"""A node takes its seniority this long after its start even if the expected members stay away."""
TAKEOVER_DELAY_S = 1.0
"""How long a node must be the derived leader before it takes office, unless the former one
has left or its process has ended."""
LEADER_TIMEOUT_S = 5.0
"""How long the others wait for a leader that went silent before the next one leads."""
UNSTABLE_TIMEOUT_S = 12.0
"""The same if the network is unstable: leaders changed, or another member went silent, within the
last `INSTABILITY_WINDOW_S` seconds."""
ISOLATED_TIMEOUT_S = 20.0
"""The same, for a node that hears none of several members: it is probably cut off itself."""
INSTABILITY_WINDOW_S = 60.0


class LeadershipEvent(msgspec.Struct, frozen=True):
    """An event to act on, with `leader` and `term` at that moment."""

    leader: str | None
    term: int


class LeaderChanged(LeadershipEvent, frozen=True):
    """The derived leader has changed; None while nobody has settled."""


class TookOffice(LeadershipEvent, frozen=True):
    """This node leads from `term` on, which must be persisted before others hear of it."""


class LeftOffice(LeadershipEvent, frozen=True):
    """This node no longer leads: another one is the derived leader, or this node is leaving."""


class _Candidate(NamedTuple):
    """A member that could lead. Candidates are compared field by field, and the smallest leads."""

    negated_priority: int
    is_api_only: bool
    negated_term_in_office: int
    seniority: int
    node_id: str


class Leadership:
    """Derives the leader on one node. Feed it every change of the membership view, and call it
    again at `next_wakeup`. `seniority`, `term` and `leader_term` belong in this node's record."""

    def __init__(self, node: str, *, term: int, expects_peers: bool) -> None:
        """Start without a leader or a seniority.

        `term` is the greatest one persisted. `expects_peers` means that there is a ticket or that
        peers are remembered, so that an older cluster may exist.
        """
        self.leader: str | None = None
        self.term = term
        """The greatest term seen."""
        self.leader_term = 0
        """The term in which this node is in office; 0 if it is not."""
        self.seniority = 0
        """This node's position in join order; 0 until it has settled."""
        self.next_wakeup = math.inf
        self._node_id = node
        self._expects_peers = expects_peers
        self._started = 0.0
        self._synced_at: float | None = None
        self._next_term_allowed_at = math.inf
        """The earliest time at which this node may begin a new term."""
        self._leader_changed_at = -math.inf
        self._silent_since: float | None = None
        self._silence_timeout_s = 0.0
        """The seconds after `_silent_since` at which a silent leader is given up."""
        self._was_contested = False

    @property
    def in_office(self) -> bool:
        return self.leader_term > 0

    def start(self, now: float) -> None:
        self._started = now
        self.next_wakeup = now

    def reset_seniority(self, now: float) -> None:
        """Take a new seniority in another cluster, behind its members."""
        self.seniority = 0
        self._synced_at = None
        self._expects_peers = True
        self.start(now)

    def observe(
        self,
        now: float,
        members: Mapping[str, Member],
        *,
        synced: bool,
        max_term: int = MAX_COUNT,
    ) -> list[LeadershipEvent]:
        """Update the leader from a view; `synced` means that a member has sent all it knows.

        Ignores terms above `max_term`, so that a malicious record cannot use up all terms.
        """
        for member in members.values():
            for term in _terms(member.record):
                if self.term < term <= max_term:
                    self.term = term
        self._take_seniority_if_due(now, members, synced)
        events = self._derive_leader(now, members)
        events += self._take_or_leave_office(now, members)
        self.next_wakeup = self._compute_wakeup(members)
        return events

    def _take_seniority_if_due(
        self, now: float, members: Mapping[str, Member], synced: bool
    ) -> None:
        """Take a seniority behind all known members, once the time to settle has passed."""
        if synced and self._synced_at is None:
            self._synced_at = now
        if self.seniority == 0 and now >= self._settle_at:
            last = max(member.record.seniority for member in members.values())
            self.seniority = min(1 + last, MAX_COUNT)

    @property
    def _settle_at(self) -> float:
        if self._synced_at is not None:
            return self._synced_at + SETTLE_S
        is_alone = not self._expects_peers
        return self._started + (SETTLE_ALONE_S if is_alone else SETTLE_TIMEOUT_S)

    def _derive_leader(self, now: float, members: Mapping[str, Member]) -> list[LeadershipEvent]:
        leader = self._choose_best_candidate(members)
        if leader == self.leader:
            self._silent_since = None
            return []
        previous = members.get(self.leader) if self.leader is not None else None
        if self._keep_waiting_for_leader(now, previous, members):
            return []
        self._silent_since = None
        # Only the loss of a leader that was in office counts as a sign of instability.
        if previous is not None and previous.record.leader_term:
            self._leader_changed_at = now
        is_gone = previous is not None and (
            previous.state == "left" or previous.record.is_leaving or previous.vanished
        )
        is_alone = not any(
            member.is_live for node, member in members.items() if node != self._node_id
        )
        self._next_term_allowed_at = now if is_gone or is_alone else now + TAKEOVER_DELAY_S
        self.leader = leader
        return [LeaderChanged(leader, self.term)]

    def _keep_waiting_for_leader(
        self, now: float, leader: Member | None, members: Mapping[str, Member]
    ) -> bool:
        """Return whether a leader that went silent still has time to answer."""
        # Wait only for a leader that was in office, and was declared dead for its silence alone.
        if (
            leader is None
            or leader.state != "dead"
            or leader.vanished
            or not leader.record.leader_term
        ):
            return False
        if self._silent_since is None:
            self._silent_since = now
            self._silence_timeout_s = 0.0
        # The longest timeout called for since the silence began counts.
        self._silence_timeout_s = max(
            self._silence_timeout_s, self._choose_silence_timeout(now, leader, members)
        )
        return now < self._silent_since + self._silence_timeout_s

    def _choose_silence_timeout(
        self, now: float, leader: Member, members: Mapping[str, Member]
    ) -> float:
        """Return the seconds to wait for a silent leader, given how stable the network looks."""
        window_start = now - INSTABILITY_WINDOW_S
        others = [
            other
            for other in members.values()
            if other is not leader and other.record.id != self._node_id
        ]
        is_another_silent = any(_is_silent(member, window_start) for member in others)
        if is_another_silent and not any(member.state == "alive" for member in others):
            return ISOLATED_TIMEOUT_S
        if is_another_silent or self._leader_changed_at > window_start:
            return UNSTABLE_TIMEOUT_S
        return LEADER_TIMEOUT_S

    def _take_or_leave_office(
        self, now: float, members: Mapping[str, Member]
    ) -> list[LeadershipEvent]:
        if self.leader != self._node_id:
            if not self.in_office:
                return []
            self.leader_term = 0
            return [LeftOffice(self.leader, self.term)]
        # A leader in office begins another term only to win over a rival's plans.
        if self.in_office:
            contested = self._is_contested(members)
            if contested and not self._was_contested:
                # After a partition we may hear of a newer term before we hear of its leader. Wait
                # for that leader's record instead of outbidding it at once.
                self._next_term_allowed_at = max(self._next_term_allowed_at, now + TAKEOVER_DELAY_S)
            self._was_contested = contested
            if not contested:
                return []
        if now < self._next_term_allowed_at:
            return []
        self.term = min(self.term + 1, MAX_COUNT)
        self.leader_term = self.term
        self._was_contested = False
        # Rate-limit new terms, in case two nodes both believe that they lead.
        self._next_term_allowed_at = now + TAKEOVER_DELAY_S
        return [TookOffice(self.leader, self.term)]

    def _is_contested(self, members: Mapping[str, Member]) -> bool:
        """Return whether another node's plans could beat those of this node's term."""
        if self.term > self.leader_term:
            return True
        own_plan = members[self._node_id].record.plan
        for member in members.values():
            record = member.record
            if record.id != self._node_id and record.leader_term == self.leader_term:
                return True
            plan = record.plan
            if plan is None or plan.term != self.leader_term:
                continue
            # Another node may also have forged a plan in this node's name.
            if plan.leader != self._node_id or own_plan is None or plan > own_plan:
                return True
        return False

    def _choose_best_candidate(self, members: Mapping[str, Member]) -> str | None:
        """Return the id of the member that should lead, or None if no member can."""
        candidates = []
        for member in members.values():
            record = member.record
            is_self = record.id == self._node_id
            seniority = self.seniority if is_self else record.seniority
            if not member.is_live or record.is_leaving or seniority == 0:
                continue
            term_in_office = self.leader_term if is_self else record.leader_term
            if term_in_office > self.term:
                term_in_office = 0  # `observe` has rejected this term as implausibly high.
            candidates.append(
                _Candidate(
                    negated_priority=-record.priority,
                    is_api_only=not record.devices,
                    negated_term_in_office=-term_in_office,
                    seniority=seniority,
                    node_id=record.id,
                )
            )
        return min(candidates).node_id if candidates else None

    def _compute_wakeup(self, members: Mapping[str, Member]) -> float:
        if self.seniority == 0:
            return self._settle_at
        if self._silent_since is not None:
            return self._silent_since + self._silence_timeout_s
        needs_new_term = self.leader == self._node_id and (
            not self.in_office or self._is_contested(members)
        )
        return self._next_term_allowed_at if needs_new_term else math.inf


def _is_silent(member: Member, since: float) -> bool:
    """Return whether a member is suspected, or died after `since` for an unknown reason."""
    gone = member.state == "dead" and not member.vanished and member.since > since
    return member.state == "suspect" or gone


def _terms(record: NodeRecord) -> tuple[int, int, int]:
    plan_term = record.plan.term if record.plan is not None else 0
    return record.term, record.leader_term, plan_term
