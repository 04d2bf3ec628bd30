"""Holds the member table: merges records and claims about nodes into one view.

Records are ordered by (incarnation, version) and claims by incarnation. A claim holds until the
node shows a greater incarnation, which only the node itself can do. Tables that have received the
same updates therefore agree, whatever the order. The table itself orders only records. Its caller,
`Membership`, must discard outdated claims, because `mark_suspect` and `mark_gone` just overwrite.

A *record* is a node's signed description of itself, and a *claim* is a report that a node is
suspect, dead or has left. A node goes in three steps. `mark_gone` marks it as dead or left, but
keeps it listed. It is *dropped* after `DROP_AFTER_S`, which leaves only a tombstone; sooner if the
table needs space, or if it is dead and a live node has its address. Finally the tombstone expires.
Times are in seconds on a monotonic clock.

Invariants:
- `members` and `signed_records` have the same keys.
- Every member but this node is either in `live_peers`, once, or in `_drop_times`.

`tests/cluster/membership/test_member_list.py` tests `live_peers`, and `test_membership.py` beside
it tombstones and that the order of records does not matter.
"""

import math
from typing import Literal

import msgspec

from pxd.cluster.membership.messages import Claim, DigestEntry, MemberState, SignedRecord
from pxd.cluster.membership.signing import make_incarnation_proof
from pxd.cluster.records import NodeRecord

MAX_MEMBERS = 1024
"""With 32 KiB per record, this also limits how much memory others can make a node use."""
DROP_AFTER_S = 60.0
"""How long a node stays listed after it died or left."""
TOMBSTONE_S = 3600.0
"""How long old updates about a dropped node are refused."""
MAX_TOMBSTONES = 4096
_RTT_GAIN = 0.2
"""The weight of a new sample in the moving average of the round trip time."""
_STATE_PRECEDENCE: dict[MemberState, int] = {"alive": 0, "suspect": 1, "dead": 2, "left": 3}

EventKind = Literal[
    "joined", "updated", "suspected", "recovered", "died", "left", "dropped", "refuted"
]


class MemberEvent(msgspec.Struct, frozen=True):
    """A change of one node, as this node sees it.

    Every `joined` is followed by one `died` or `left` before the next, and by `dropped` if the node
    stays away. `refuted` means that this node was reported missing and has refuted that; its new
    incarnation must be persisted. The only other kinds about this node are `updated` and `left`.
    """

    kind: EventKind
    record: NodeRecord
    """The latest record of the node."""


class Member(msgspec.Struct, frozen=True):
    """A node as this one sees it."""

    record: NodeRecord
    state: MemberState
    since: float
    """When `state` last changed."""
    incarnation: int
    """The incarnation that `state` is about: the record's, or a later one that the node has ended
    with a goodbye."""
    rtt: float | None = None
    """Smoothed round trip time in seconds; None until it is measured."""
    proof: bytes = b""
    """The node's signed goodbye, if it has left."""
    vanished: bool = False
    """Nobody listens at its address, so it is certainly dead. Mere silence may pass."""

    @property
    def is_live(self) -> bool:
        """Whether it is not known to be gone; a suspect still counts."""
        return self.state in ("alive", "suspect")


def state_precedence(view: Member | DigestEntry | Claim) -> tuple[int, int]:
    """Return a sort key for views of one node. The view with the greater key is newer."""
    return view.incarnation, _STATE_PRECEDENCE[view.state]


class Tombstone(msgspec.Struct, frozen=True):
    """Remembers a dropped node, so that late gossip about its past does not bring it back."""

    claim: Claim
    until: float
    """When this entry is forgotten."""


class MemberTable:
    """All members, including this node, and the events since the last `take_events`."""

    def __init__(self, own_record: NodeRecord, signed: SignedRecord) -> None:
        self.local_id = own_record.id
        self.members = {own_record.id: Member(own_record, "alive", 0.0, own_record.incarnation)}
        self.signed_records = {own_record.id: signed}
        """The members' records as they signed them, ready to be passed on."""
        self.live_peers: list[str] = []
        """Members not known to be gone, without this node."""
        self.tombstones: dict[str, Tombstone] = {}
        self.dropped: list[str] = []
        """Nodes that have left the table, for callers that keep data about members."""
        self._events: list[MemberEvent] = []
        # When to drop each dead or departed member. All stay equally long, so the first is next.
        self._drop_times: dict[str, float] = {}

    @property
    def local_record(self) -> NodeRecord:
        return self.members[self.local_id].record

    def start(self, now: float) -> None:
        self._update_member(self.local_id, since=now)

    def dead_members(self) -> list[str]:
        """Return the members that went silent without a goodbye."""
        return [node for node in self._drop_times if self.members[node].state == "dead"]

    def dead_including_dropped(self) -> list[str]:
        """Return the nodes that went silent without a goodbye, dropped ones included."""
        dropped = [
            node for node, tombstone in self.tombstones.items() if tombstone.claim.state == "dead"
        ]
        return self.dead_members() + dropped

    def set_local_record(self, record: NodeRecord, signed: SignedRecord, kind: EventKind) -> None:
        self._update_member(self.local_id, record=record, incarnation=record.incarnation)
        self.signed_records[self.local_id] = signed
        self._events.append(MemberEvent(kind, record))

    @property
    def is_full(self) -> bool:
        """Whether the table cannot take another node. Nodes that have gone make way for new
        ones."""
        return len(self.members) >= MAX_MEMBERS and not self._drop_times

    def merge_record(self, now: float, record: NodeRecord, signed: SignedRecord) -> bool:
        """Merge another node's genuine record. Returns whether it was new.

        The caller must verify the signature, and refuse an unknown node while `is_full`: this
        method would exceed `MAX_MEMBERS`. `GossipFilter.accept_record` does both.
        """
        node = record.id
        member = self.members.get(node)
        if member is None:
            if self.has_tombstone(node, record.incarnation):
                return False
            self.tombstones.pop(node, None)
            # Make space by dropping the member that has been gone longest.
            if len(self.members) >= MAX_MEMBERS and self._drop_times:
                self._drop(now, next(iter(self._drop_times)))
        elif record.order <= member.record.order:
            return False
        if member is None or record.incarnation > member.incarnation:
            self._begin_incarnation(now, member, record)
        else:
            # A new version alone does not revive a node; that takes a new incarnation.
            self._update_member(node, record=record)
            if member.is_live:
                self._events.append(MemberEvent("updated", record))
        self.signed_records[node] = signed
        if member is None or not member.is_live or member.record.addresses != record.addresses:
            self._drop_replaced(now)
        return True

    def _begin_incarnation(self, now: float, member: Member | None, record: NodeRecord) -> None:
        """Record an incarnation of the node that nobody has questioned yet."""
        kind: EventKind = "joined"
        since = now
        rtt = None
        if member is not None:
            rtt = member.rtt
            if member.state == "suspect":
                kind = "recovered"
            elif member.state == "alive":
                kind = "updated"
                since = member.since
        if kind == "joined":
            self._drop_times.pop(record.id, None)
            self.live_peers.append(record.id)
        self.members[record.id] = Member(record, "alive", since, record.incarnation, rtt)
        self._events.append(MemberEvent(kind, record))

    def has_tombstone(self, node: str, incarnation: int) -> bool:
        """Return whether a dropped node's tombstone says that this incarnation has ended."""
        tombstone = self.tombstones.get(node)
        return tombstone is not None and incarnation <= tombstone.claim.incarnation

    def mark_suspect(self, now: float, node: str) -> None:
        """Suspect a member in its current incarnation. The caller must check that it is "alive"."""
        self._events.append(MemberEvent("suspected", self.members[node].record))
        self._update_member(node, state="suspect", since=now)

    def mark_gone(
        self,
        now: float,
        node: str,
        state: Literal["dead", "left"],
        incarnation: int,
        proof: bytes = b"",
        *,
        vanished: bool = False,
    ) -> None:
        """Mark a node as dead or left. `proof` and `vanished` are as in `Member`.

        The caller must ensure that the new state is not older, by `state_precedence`.

        Afterwards the node may no longer be in `members`: a dead one is dropped at once if a live
        node has its address. One that has left is still listed, which `expel` relies on.
        """
        member = self.members[node]
        self._update_member(node, state=state, incarnation=incarnation, proof=proof)
        if not member.is_live:
            # It counted as dead and is now known to have left. Report its end only once.
            return
        self._update_member(node, since=now, vanished=vanished)
        self._events.append(MemberEvent("died" if state == "dead" else "left", member.record))
        if node != self.local_id:
            self.live_peers.remove(node)
            self._drop_times[node] = now + DROP_AFTER_S
            self._drop_replaced(now)

    def expel(self, now: float, node: str) -> None:
        """Drop a member at once, and keep nothing that could be passed on to others."""
        self.mark_gone(now, node, "left", self.members[node].incarnation)
        self._drop(now, node)
        self.tombstones.pop(node, None)

    def add_rtt_sample(self, node: str, seconds: float) -> None:
        """Add a sample to the smoothed round trip time.

        A lower sample replaces the estimate at once, because noise only ever adds delay.
        """
        old = self.members[node].rtt
        smoothed = seconds if old is None else old + _RTT_GAIN * (seconds - old)
        self._update_member(node, rtt=min(seconds, smoothed))

    def claim_about(self, node: str) -> Claim | None:
        """Return the claim about a node that is not alive in this view, or no longer in the
        table."""
        member = self.members.get(node)
        if member is None:
            return self.tombstones[node].claim if node in self.tombstones else None
        if member.state == "alive":
            return None
        return Claim(node, member.state, member.incarnation, self.local_id, member.proof)

    def drop_expired(self, now: float) -> None:
        """Drop nodes that have been gone long enough."""
        while self.next_expiry <= now:
            self._drop(now, next(iter(self._drop_times)))

    @property
    def next_expiry(self) -> float:
        return next(iter(self._drop_times.values()), math.inf)

    def take_events(self) -> list[MemberEvent]:
        events = self._events
        self._events = []
        return events

    def _drop_replaced(self, now: float) -> None:
        """Drop dead nodes whose address a live node now uses: that machine has a new identity."""
        dead_nodes = self.dead_members()
        if not dead_nodes:
            return
        live_addresses: set[str] = set()
        for member in self.members.values():
            if member.is_live:
                live_addresses |= listen_addresses(member.record)
        for node in dead_nodes:
            if live_addresses & listen_addresses(self.members[node].record):
                self._drop(now, node)

    def _drop(self, now: float, node: str) -> None:
        """Replace a dead or departed member with a tombstone, and prune old tombstones."""
        del self._drop_times[node]
        member = self.members.pop(node)
        signed = self.signed_records.pop(node)
        if member.state == "left":
            claim = Claim(node, "left", member.incarnation, self.local_id, member.proof)
        else:
            claim = Claim(
                node, "dead", member.incarnation, self.local_id, make_incarnation_proof(signed)
            )
        self.tombstones.pop(node, None)
        self.tombstones[node] = Tombstone(claim, now + TOMBSTONE_S)
        # The oldest come first.
        for old_node, tombstone in list(self.tombstones.items()):
            if tombstone.until > now and len(self.tombstones) <= MAX_TOMBSTONES:
                break
            del self.tombstones[old_node]
        self.dropped.append(node)
        self._events.append(MemberEvent("dropped", member.record))

    def _update_member(self, node: str, **changes: object) -> None:
        self.members[node] = msgspec.structs.replace(self.members[node], **changes)


def listen_addresses(record: NodeRecord) -> set[str]:
    """Return a node's addresses without relayed ones, in the form /ip4/10.0.0.1/tcp/4001."""
    suffix = f"/p2p/{record.id}"
    direct = (address for address in record.addresses if "/p2p-circuit/" not in address)
    return {address.removesuffix(suffix) for address in direct if address.endswith(suffix)}
