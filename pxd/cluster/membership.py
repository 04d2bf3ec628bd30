"""Tracks the members of the cluster with the SWIM protocol, as a state machine without I/O.

It follows "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol"
(Das, Gupta, Motivala 2002) and HashiCorp's memberlist, with three differences. Messages travel on
ordered streams and may be large. Full synchronisation exchanges digests first. A node declares
another one dead only on its own evidence: if a member reports a death, the node only suspects it,
so that a healed partition does not declare members dead that can still refute it.

A node that was killed needs no time to refute. It is dead as soon as its connection has closed,
its port refuses a new one, and a probe with the help of other members has failed.

Each node signs its records and its goodbye. A malicious member can therefore falsely claim that
another one is unresponsive, but it can forge nothing else.
"""

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Literal

import msgspec
import numpy as np

from pxd.cluster.anti_entropy import ENTRIES, compare, deltas, digests
from pxd.cluster.dissemination import FLAT_MEMBERS, BroadcastQueue, OwnUpdates
from pxd.cluster.gossip_filter import GossipFilter, IgnoredUpdate
from pxd.cluster.member_list import EventKind, Member, MemberEvent, MemberTable, standing
from pxd.cluster.messages import (
    Ack,
    Claim,
    Digest,
    GossipDelta,
    GossipMessage,
    Ping,
    PingNack,
    PingRequest,
    SignedRecord,
    Updates,
)
from pxd.cluster.probing import PROBE_TIMEOUT_S, Prober, sample
from pxd.cluster.records import NodeRecord
from pxd.cluster.signing import Signer, goodbye, seal
from pxd.cluster.suspicion import Suspicion
from pxd.wire import MAX_COUNT

GOSSIP_EVERY_S = 0.1
GOSSIP_FANOUT = 3
"""How many members get each round of gossip."""
SYNC_EVERY_S = 15.0
"""Time between two full synchronisations with a random member. Longer in large clusters."""
RECONNECT_EVERY_S = 5.0
"""How often a dead node is tried again, so that a healed partition is noticed."""
HELPERS = 3
"""How many members to ask to ping a silent node."""
LATE_S = 0.25
"""A timer this late means that this node itself was frozen, so others are not to blame."""

_Evidence = Literal["refused", "silent"]


class Membership:
    """One node's view of the cluster. Time is in seconds, on any monotonic clock.

    After every call the driver sends the messages of `take_outbox`, handles the events of
    `take_events`, and calls `tick` at `next_wakeup`. Messages may be lost, duplicated and
    reordered.
    """

    def __init__(self, record: NodeRecord, seed: int, signer: Signer) -> None:
        """`record.incarnation` must be greater than that of every earlier incarnation of this
        node."""
        self.id = record.id
        self.synced = False
        """Whether a member has answered with all it knew."""
        self._rng = np.random.default_rng(seed)
        self._signer = signer
        self._table = MemberTable(record, seal(record, signer))
        self._queue = BroadcastQueue()
        self._prober = Prober(self._rng)
        self._own_updates = OwnUpdates()
        self._filter = GossipFilter(self._table, signer)
        self._suspicions: dict[str, Suspicion] = {}
        # Members that have not answered since their connection was lost, with the evidence so far.
        self._lost: dict[str, set[_Evidence]] = {}
        self._expelled: frozenset[str] = frozenset()
        self._connected: set[str] = set()
        # Members whose connection was lost, and peers that were asked for all they know.
        self._parted: set[str] = set()
        self._asked: set[str] = set()
        self._outbox: list[tuple[str, GossipMessage]] = []
        self._running = False
        self._called_at = self._promised = 0.0
        self._probe_at = self._gossip_at = self._sync_at = self._reconnect_at = math.inf

    @property
    def members(self) -> Mapping[str, Member]:
        """All known nodes, this one included; a live view."""
        return MappingProxyType(self._table.members)

    @property
    def record(self) -> NodeRecord:
        """This node's own record as it gossips it now."""
        return self._table.own

    def start(self, now: float) -> None:
        self._running = True
        self._called_at = now
        self._table.begin(now)
        self._probe_at = now + self._prober.interval * self._rng.random()
        self._sync_at = now + SYNC_EVERY_S * self._rng.random()
        self._reconnect_at = now + RECONNECT_EVERY_S
        self._gossip_at = now
        self._promised = self.next_wakeup

    def join(self, peer: str) -> None:
        """Synchronise fully with a peer, whether or not it is a known member."""
        if self._running and peer != self.id and peer not in self._expelled:
            self._asked.add(peer)
            self._outbox.extend((peer, digest) for digest in digests(self._table))

    def connected(self, peer: str) -> None:
        """Note a new connection, and synchronise if one side may have missed something."""
        self._connected.add(peer)
        self._lost.pop(peer, None)
        member = self._table.members.get(peer)
        missed = member is None or not member.live or peer in self._parted
        self._parted.discard(peer)
        if not self.synced:
            # A starting node gets many connections at once, but a few peers can send it everything.
            missed = len(self._asked) < GOSSIP_FANOUT
        if missed:
            self.join(peer)

    def disconnected(self, now: float, peer: str) -> None:
        """Note a lost connection, and probe at once whether the peer is still there."""
        self._forgive_freeze(now)
        self._connected.discard(peer)
        self._asked.discard(peer)
        member = self._table.members.get(peer)
        if member is None:
            return
        self._parted.add(peer)
        if self._running and member.live:
            self._lost.setdefault(peer, set())
            seq = self._prober.begin_urgent(now, peer, member.rtt or 0.0)
            if seq is not None:
                self._ping(peer, seq)
                self._ask_helpers(now)
            self._promised = self.next_wakeup

    def vanished(self, now: float, peer: str) -> None:
        """Note that nobody listens any more where the peer's lost connection led.

        Its process has ended, unless others still reach it at another address.
        """
        self._forgive_freeze(now)
        if self._running:
            self._add_evidence(now, peer, "refused")
            self._finish()

    def update(self, **changes: Any) -> None:
        """Change this node's record. Its version grows if any value really changed.

        Several changes are published together, and mere load less often than the rest.
        """
        old = self._table.own
        changed = {name for name in changes if getattr(old, name) != changes[name]}
        if changed:
            # TypeError if `changes` names one of these, too.
            fixed = {"id": old.id, "incarnation": old.incarnation}
            version = min(old.version + 1, MAX_COUNT)
            record = msgspec.structs.replace(old, **changes, **fixed, version=version)
            self._set_own(record, "updated")
            self._own_updates.changed(changed, record, self._live)

    def expel(self, now: float, nodes: frozenset[str]) -> None:
        """Exclude exactly these nodes from now on: drop them, and ignore all updates from or about
        them."""
        self._expelled = nodes - {self.id}
        for node in self._expelled & self._table.members.keys():
            self._table.expel(now, node)
            self._suspicions.pop(node, None)
            self._lost.pop(node, None)
            self._prober.forget(node)
        self._finish()

    def leave(self, now: float) -> None:
        """Stop, and queue goodbyes to the connected members."""
        if not self._running:
            return
        self._running = False
        incarnation = self._table.own.incarnation
        proof = goodbye(self.id, incarnation, self._signer)
        self._table.bury(now, self.id, "left", incarnation, proof)
        others = self._table.live_others
        peers = [peer for peer in others if peer in self._connected]
        self._outbox = []
        for peer in peers or sample(self._rng, others, GOSSIP_FANOUT):
            self._send_claim(peer, self.id)

    def take_outbox(self) -> list[tuple[str, GossipMessage]]:
        """Messages to send, with their receivers; none of them may block the others."""
        outbox, self._outbox = self._outbox, []
        return outbox

    def take_events(self) -> list[MemberEvent]:
        return self._table.take_events()

    def take_ignored(self) -> list[IgnoredUpdate]:
        """Ignored updates that people should know about."""
        return self._filter.take_ignored()

    @property
    def next_wakeup(self) -> float:
        if not self._running:
            return math.inf
        return min(
            self._probe_at,
            self._sync_at,
            self._reconnect_at,
            self._gossip_at if self._queue else math.inf,
            self._own_updates.next_wakeup(self._table.own),
            self._prober.next_wakeup,
            self._table.next_expiry,
            *(each.deadline(self._live) for each in self._suspicions.values()),
        )

    def tick(self, now: float) -> None:
        """Do everything that is due. Calling it early or late is harmless."""
        if not self._running:
            return
        self._forgive_freeze(now)
        self._deny(now)
        for requester, seq in self._prober.due_nacks(now):
            self._outbox.append(
                (requester, PingNack(seq=seq, updates=self._updates_for(requester)))
            )
        self._ask_helpers(now)
        for target in self._prober.take_failed(now):
            self._accuse(now, target)
        live = self._live
        for node, suspicion in [*self._suspicions.items()]:
            if suspicion.deadline(live) <= now:
                self._bury(now, Claim(node, "dead", self.members[node].incarnation, self.id))
        self._table.expire(now)
        if now >= self._probe_at:
            for _ in range(self._prober.width):
                self._probe_next(now)
            self._greet_strangers()
            self._probe_at = now + self._prober.interval
        if now >= self._sync_at:
            crowd = math.ceil(math.log2(max(1.0, self._live / FLAT_MEMBERS)))
            self._sync_at = now + SYNC_EVERY_S * (1 + crowd)
            for peer in sample(self._rng, self._table.live_others, 1):
                self.join(peer)
        if now >= self._reconnect_at:
            self._reconnect_at = now + RECONNECT_EVERY_S
            self._seek_lost()
        if self._own_updates.take_due(now, self._live):
            self._queue.push_record(self._table.signed[self.id])
        if self._queue and now >= self._gossip_at:
            self._gossip_at = now + GOSSIP_EVERY_S
            self._gossip()
        self._finish()

    def receive(self, now: float, peer: str, message: GossipMessage) -> None:
        """Handle a message. `peer` must be the authenticated other end of the connection."""
        if not self._running or peer == self.id or peer in self._expelled:
            return
        self._forgive_freeze(now)
        if not isinstance(message, Digest):
            is_reply = isinstance(message, GossipDelta) and message.is_reply
            self._absorb(now, peer, message.updates, is_reply=is_reply)
        match message:
            case Ping():
                self._outbox.append((peer, Ack(seq=message.seq, updates=self._updates_for(peer))))
                if peer not in self._table.members and peer not in self._asked:
                    self.join(peer)
            case Ack():
                self._acknowledged(now, peer, message.seq)
            case PingRequest():
                self._ping_for(now, peer, message)
            case PingNack():
                self._prober.deny(peer, message.seq)
            case Digest():
                self._on_digest(now, peer, message)
            case GossipDelta():
                self._on_delta(now, peer, message)
        self._finish()

    @property
    def _live(self) -> int:
        """The number of members that are not known to be gone, this node included."""
        return len(self._table.live_others) + 1

    def _finish(self) -> None:
        while self._table.dropped:
            node = self._table.dropped.pop()
            self._queue.discard(node)
            self._parted.discard(node)
            self._filter.forget(node)
        self._promised = self.next_wakeup

    def _forgive_freeze(self, now: float) -> None:
        """Extend all deadlines if this node was frozen: replies may be waiting unread.

        Call this first in every method, or it would extend deadlines that the method itself sets.
        """
        if not self._running:
            return
        late = now - max(self._called_at, self._promised)
        self._called_at = now
        if late > LATE_S:
            grace = late + PROBE_TIMEOUT_S
            self._prober.postpone(grace)
            for suspicion in self._suspicions.values():
                suspicion.started += grace

    # Incoming updates

    def _absorb(self, now: float, peer: str, updates: Updates, *, is_reply: bool = False) -> None:
        """Apply updates, and tell the peer which of its records are about nodes that have gone."""
        heard = [self._hear_record(now, peer, record, is_reply) for record in updates.records]
        corrections = {claim.node: claim for claim in heard if claim is not None}
        if corrections:
            claims = list(corrections.values())[:ENTRIES]
            self._outbox.extend((peer, delta) for delta in deltas((), claims, []))
        for claim in updates.claims:
            self._hear_claim(now, peer, claim)

    def _hear_record(
        self, now: float, peer: str, signed: SignedRecord, is_reply: bool
    ) -> Claim | None:
        """Take in a record. If the node has gone since, return the claim that says so."""
        table, node = self._table, signed.node
        held = table.signed.get(node)
        if node in self._expelled or signed == held:
            return None
        if held is not None and signed.order < held.order:
            return None
        if node == self.id:
            if self._filter.is_genuine(now, peer, signed):
                # This node has lost its counters: it had a greater incarnation before.
                self._own_updates.reported_gone(signed.incarnation)
                self._deny(now)
            return None
        if table.is_buried(node, signed.incarnation):
            return table.claim_about(node) if peer != node else None
        record = self._filter.open(now, peer, signed)
        if record is not None and table.learn(now, record, signed):
            if table.members[node].state == "alive":
                self._suspicions.pop(node, None)
            # In a large cluster the others synchronise, too, and a newcomer hears only old updates.
            new_incarnation = held is None or signed.incarnation > held.incarnation
            if new_incarnation:
                self._lost.pop(node, None)
            if not is_reply or self._live <= FLAT_MEMBERS or (self.synced and new_incarnation):
                self._queue.push_record(signed, peer)
        return None

    def _hear_claim(self, now: float, peer: str, claim: Claim) -> None:
        if claim.node == self.id:
            self._hear_of_own_end(now, peer, claim)
            return
        member = self._table.members.get(claim.node)
        if member is None or claim.incarnation < member.incarnation:
            return
        if claim.state == "left":
            later = standing(claim) > standing(member)
            if later and self._filter.is_proven(now, peer, claim):
                self._bury(now, claim)
                self._queue.push_claim(claim, claim.by)
        elif claim.incarnation == member.record.incarnation and member.live:
            self._suspect(now, member, claim.by)

    def _hear_of_own_end(self, now: float, peer: str, claim: Claim) -> None:
        """Refute suspicion of this incarnation, and proven claims about a later one.

        A later one exists if this node has lost its counters.
        """
        own = self._table.own.incarnation
        if claim.incarnation < own:
            return
        suspected = claim.incarnation == own and claim.state != "left"
        if suspected or self._filter.is_proven(now, peer, claim):
            self._own_updates.reported_gone(claim.incarnation)
            self._deny(now)

    def _deny(self, now: float) -> None:
        record = self._own_updates.denial(now, self._table.own)
        if record is not None:
            self._prober.worsen()
            self._set_own(record, "refuted")
            self._queue.push_record(self._table.signed[self.id])

    def _set_own(self, record: NodeRecord, kind: EventKind) -> None:
        self._table.replace_own(record, seal(record, self._signer), kind)

    def _suspect(self, now: float, member: Member, accuser: str) -> None:
        node, incarnation = member.record.id, member.incarnation
        if member.state == "alive":
            self._suspicions[node] = Suspicion(now)
            self._table.suspect(now, node)
        if self._suspicions[node].confirm(accuser):
            self._queue.push_claim(Claim(node, "suspect", incarnation, accuser), accuser)

    def _add_evidence(self, now: float, node: str, evidence: _Evidence) -> None:
        """Only what this node has seen itself counts, and only right after a lost connection."""
        if node in self._lost:
            self._lost[node].add(evidence)
            if self._lost[node] == {"refused", "silent"}:
                claim = Claim(node, "dead", self.members[node].incarnation, self.id)
                self._bury(now, claim, vanished=True)

    def _bury(self, now: float, claim: Claim, *, vanished: bool = False) -> None:
        state: Literal["dead", "left"] = "left" if claim.state == "left" else "dead"
        self._table.bury(now, claim.node, state, claim.incarnation, claim.proof, vanished=vanished)
        self._lost.pop(claim.node, None)
        self._suspicions.pop(claim.node, None)
        self._prober.forget(claim.node)

    # Probes

    def _probe_next(self, now: float) -> None:
        target = self._prober.next_target(self._table.live_others)
        if target is not None:
            # The time to open a connection is not a round trip time.
            seq = self._prober.begin(now, target, timed=target in self._connected)
            self._ping(target, seq)
        elif not self._table.live_others:
            self._prober.improve()

    def _ping(self, target: str, seq: int) -> None:
        self._outbox.append((target, Ping(seq=seq, updates=self._updates_for(target))))

    def _ask_helpers(self, now: float) -> None:
        """Ask other members to ping the nodes that do not answer this one."""
        for seq, probe in self._prober.due_indirect(now):
            others = [peer for peer in self._table.live_others if peer != probe.target]
            # Connected members can answer soonest.
            near = [peer for peer in others if peer in self._connected]
            far = [peer for peer in others if peer not in self._connected]
            helpers = sample(self._rng, near, HELPERS)
            helpers += sample(self._rng, far, HELPERS - len(helpers))
            self._prober.ask(probe, helpers, self._connected)
            for peer in helpers:
                request = PingRequest(seq=seq, target=probe.target, updates=self._updates_for(peer))
                self._outbox.append((peer, request))

    def _ping_for(self, now: float, requester: str, request: PingRequest) -> None:
        """Ping a node for another member, and pass its ack, or the lack of one, on later."""
        if request.target == self.id:
            self._outbox.append(
                (requester, Ack(seq=request.seq, updates=self._updates_for(requester)))
            )
        elif request.target in self._table.members:
            seq = self._prober.relay(now, request.target, requester, request.seq)
            if seq is not None:
                self._ping(request.target, seq)
        else:
            # A missing reply would count against the requester's own health.
            self._outbox.append(
                (requester, PingNack(seq=request.seq, updates=self._updates_for(requester)))
            )

    def _acknowledged(self, now: float, peer: str, seq: int) -> None:
        probe = self._prober.acknowledge(peer, seq)
        if probe is not None:
            self._lost.pop(probe.target, None)
            if probe.timed and peer == probe.target and peer in self._table.members:
                self._table.measure(peer, now - probe.sent)
        elif (relay := self._prober.relayed(peer, seq)) is not None:
            requester, their_seq = relay
            self._outbox.append(
                (requester, Ack(seq=their_seq, updates=self._updates_for(requester)))
            )

    def _accuse(self, now: float, target: str) -> None:
        """Suspect a node that did not answer, and notify it, so that it can refute that."""
        member = self._table.members.get(target)
        if member is not None and member.live:
            self._suspect(now, member, self.id)
            self._send_claim(target, target)
            self._add_evidence(now, target, "silent")

    # Outgoing updates

    def _gossip(self) -> None:
        peers = sample(self._rng, self._table.live_others, GOSSIP_FANOUT)
        if not peers:
            # A member that joins later learns everything from a digest.
            self._queue.clear()
        for peer in peers:
            updates = self._queue.take(peer, self._table.live_others)
            if updates.records or updates.claims:
                self._outbox.append((peer, GossipDelta(updates=updates)))

    def _send_claim(self, peer: str, node: str) -> None:
        """Send a peer the claim about a node that is not alive."""
        if claim := self._table.claim_about(node):
            self._outbox.append((peer, GossipDelta(updates=Updates(claims=(claim,)))))

    def _updates_for(self, peer: str) -> Updates:
        """Queued updates, and any claim that `peer` itself is not alive."""
        updates = self._queue.take(peer, self._table.live_others)
        claim = self._table.claim_about(peer)
        return Updates(updates.records, (*updates.claims, claim)) if claim else updates

    def _greet_strangers(self) -> None:
        """Synchronise with connected peers that are not live members.

        They have missed a digest, or have to contradict a report of their death.
        """
        members = self._table.members
        strangers = {peer for peer in self._connected if peer not in members}
        strangers.update(self._connected.intersection(self._table.dead()))
        for peer in sample(self._rng, sorted(strangers), GOSSIP_FANOUT):
            self.join(peer)

    def _seek_lost(self) -> None:
        """Try a dead node now and then. The members together try each about once per interval.

        This heals a partition in which each side took the other for dead.
        """
        lost = self._table.lost()
        if lost and self._rng.random() * len(self._table.live_others) < len(lost):
            self.join(sample(self._rng, lost, 1)[0])

    def _on_digest(self, now: float, peer: str, digest: Digest) -> None:
        entries = tuple(entry for entry in digest.entries if entry.node not in self._expelled)
        found = compare(self._table, peer, msgspec.structs.replace(digest, entries=entries))
        self._absorb(now, peer, Updates(claims=tuple(found.heard)))
        records = self._filter.within_limit(now, peer, found.records)
        replies = deltas(records, found.claims, found.wants)
        self._outbox.extend((peer, reply) for reply in replies)

    def _on_delta(self, now: float, peer: str, delta: GossipDelta) -> None:
        if delta.is_reply and peer in self._asked:
            self._asked.discard(peer)
            self.synced = True
        wanted = dict.fromkeys(node for node in delta.wants if node in self._table.members)
        if wanted:
            held = [self._table.signed[node] for node in wanted]
            records = self._filter.within_limit(now, peer, held)
            claims = [claim for node in wanted if (claim := self._table.claim_about(node))]
            self._outbox.extend((peer, reply) for reply in deltas(records, claims, []))
