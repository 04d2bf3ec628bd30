"""Tracks the members of the cluster with the SWIM protocol, as a state machine without I/O.

It follows "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol"
(Das, Gupta, Motivala 2002) and HashiCorp's memberlist, with three differences. Messages travel on
ordered streams and may be large. Full synchronization exchanges digests first. A node declares
another one dead only on its own evidence: if a member reports a death, the node only suspects it,
so that a healed partition does not declare members dead that can still refute it.

A node that was killed needs no time to refute. It is dead as soon as its connection has closed, its
port refuses a new one, and a probe with the help of other members has failed.

Each node signs its records and its goodbye. A malicious member can therefore falsely claim that
another one is unresponsive, but it can forge nothing else.

A *record* is a node's signed description of itself. A *claim* says that a node is suspect, dead or
has left. A node *refutes* a claim by publishing a record with a greater *incarnation*. Its
*counters* are the incarnation and term that it stores on disk. In arguments, `peer` is the id of
the other end of a connection, and `node` that of the member that an update is about.

Every timer must be part of `next_wakeup`. Time comes only from `now`, and randomness from `_rng`,
so that simulations can be repeated. In `tests/cluster/`, `membership/test_membership.py` tests
single rules, `membership/test_membership_forgery.py` forgeries, and `test_schedules.py` that views
agree after random faults.
"""

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Literal

import msgspec
import numpy as np

from pxd.bounds import MAX_COUNT
from pxd.cluster.membership.anti_entropy import (
    MAX_ENTRIES_PER_MESSAGE,
    build_deltas,
    build_digests,
    compare_digest,
)
from pxd.cluster.membership.dissemination import (
    SMALL_CLUSTER_SIZE,
    BroadcastQueue,
    LocalUpdateLimiter,
)
from pxd.cluster.membership.gossip_filter import GossipFilter, IgnoredUpdate
from pxd.cluster.membership.member_list import (
    EventKind,
    Member,
    MemberEvent,
    MemberTable,
    state_precedence,
)
from pxd.cluster.membership.messages import (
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
from pxd.cluster.membership.probing import PROBE_TIMEOUT_S, Prober, sample
from pxd.cluster.membership.signing import Signer, sign_goodbye, sign_record
from pxd.cluster.membership.suspicion import Suspicion
from pxd.cluster.records import NodeRecord

GOSSIP_EVERY_S = 0.1
GOSSIP_FANOUT = 3
"""How many members get each round of gossip."""
SYNC_EVERY_S = 15.0
"""Time between two full synchronizations with a random member. Longer in large clusters."""
RECONNECT_EVERY_S = 5.0
"""How often a dead node is tried again, so that a healed partition is noticed."""
NUM_INDIRECT_PROBES = 3
"""How many members to ask to ping a silent node."""
FREEZE_THRESHOLD_S = 0.25
"""A timer this late means that this node itself was frozen, so others are not to blame."""

_Evidence = Literal["refused", "silent"]
"""Signs that a disconnected node is dead: its port refused a connection, or a probe failed."""


class Membership:
    """One node's view of the cluster. Time is in seconds, on any monotonic clock.

    After every call the driver sends the messages of `take_outbox`, handles the events of
    `take_events`, and calls `tick` at `next_wakeup`. Messages may be lost, duplicated and
    reordered.
    """

    def __init__(self, record: NodeRecord, seed: int, signer: Signer) -> None:
        """Start with a view of this node alone.

        `record.incarnation` must be greater than every earlier incarnation of this node.
        """
        self.id = record.id
        self.synced = False
        """Whether a member has answered with all it knew."""
        self._rng = np.random.default_rng(seed)
        self._signer = signer
        self._table = MemberTable(record, sign_record(record, signer))
        self._queue = BroadcastQueue()
        self._prober = Prober(self._rng)
        self._update_limiter = LocalUpdateLimiter()
        self._filter = GossipFilter(self._table, signer)
        # Has an entry for every member whose state is "suspect".
        self._suspicions: dict[str, Suspicion] = {}
        # Members that have not answered since their connection was lost, with the evidence so far.
        self._death_evidence: dict[str, set[_Evidence]] = {}
        self._expelled: frozenset[str] = frozenset()
        self._connected: set[str] = set()
        # Members whose connection was lost. They may have missed updates when they reconnect.
        self._needs_resync: set[str] = set()
        # Peers that were sent a digest and have not replied yet.
        self._awaiting_sync: set[str] = set()
        self._outbox: list[tuple[str, GossipMessage]] = []
        self._running = False
        self._last_call_at = 0.0
        self._expected_wakeup = 0.0
        self._probe_at = self._gossip_at = self._sync_at = self._reconnect_at = math.inf

    @property
    def members(self) -> Mapping[str, Member]:
        """All known nodes, this one included; a live view."""
        return MappingProxyType(self._table.members)

    @property
    def record(self) -> NodeRecord:
        """This node's own record as it gossips it now."""
        return self._table.local_record

    def start(self, now: float) -> None:
        """Start the timers, at random offsets so that members do not act in lockstep."""
        self._running = True
        self._last_call_at = now
        self._table.start(now)
        self._probe_at = now + self._prober.interval * self._rng.random()
        self._sync_at = now + SYNC_EVERY_S * self._rng.random()
        self._reconnect_at = now + RECONNECT_EVERY_S
        self._gossip_at = now
        self._expected_wakeup = self.next_wakeup

    def join(self, peer: str) -> None:
        """Synchronize fully with a peer, whether or not it is a known member."""
        if self._running and peer != self.id and peer not in self._expelled:
            self._awaiting_sync.add(peer)
            self._outbox.extend((peer, digest) for digest in build_digests(self._table))

    def on_connected(self, peer: str) -> None:
        """Note a new connection, and synchronize if one side may have missed something."""
        self._connected.add(peer)
        self._death_evidence.pop(peer, None)
        member = self._table.members.get(peer)
        needs_sync = member is None or not member.is_live or peer in self._needs_resync
        self._needs_resync.discard(peer)
        if not self.synced:
            # A starting node gets many connections at once, but a few peers can send it everything.
            needs_sync = len(self._awaiting_sync) < GOSSIP_FANOUT
        if needs_sync:
            self.join(peer)

    def on_disconnected(self, now: float, peer: str) -> None:
        """Note a lost connection, and probe at once whether the peer is still there."""
        self._extend_deadlines_if_frozen(now)
        self._connected.discard(peer)
        self._awaiting_sync.discard(peer)
        member = self._table.members.get(peer)
        if member is None:
            return
        self._needs_resync.add(peer)
        if self._running and member.is_live:
            self._death_evidence.setdefault(peer, set())
            seq = self._prober.start_probe_after_disconnect(now, peer, member.rtt or 0.0)
            if seq is not None:
                self._ping(peer, seq)
                self._send_indirect_pings(now)
            self._finish_call()

    def on_connection_refused(self, now: float, peer: str) -> None:
        """Note that nobody listens any more where the peer's lost connection led.

        Its process has ended, unless others still reach it at another address.
        """
        self._extend_deadlines_if_frozen(now)
        if self._running:
            self._add_evidence(now, peer, "refused")
            self._finish_call()

    def update(self, **changes: Any) -> None:
        """Change this node's record. Its version grows if any value really changed.

        Several changes are published together, and mere load less often than the rest.
        """
        old = self._table.local_record
        changed = {name for name in changes if getattr(old, name) != changes[name]}
        if changed:
            # TypeError if `changes` names one of these, too.
            fixed = {"id": old.id, "incarnation": old.incarnation}
            version = min(old.version + 1, MAX_COUNT)
            record = msgspec.structs.replace(old, **changes, **fixed, version=version)
            self._set_own_record(record, "updated")
            self._update_limiter.on_record_changed(changed, record, self._num_live)

    def expel(self, now: float, nodes: frozenset[str]) -> None:
        """Exclude exactly these nodes from now on: drop them, and ignore all updates from or about
        them."""
        self._expelled = nodes - {self.id}
        for node in self._expelled & self._table.members.keys():
            self._table.expel(now, node)
            self._stop_failure_detection(node)
        self._finish_call()

    def leave(self, now: float) -> None:
        """Stop, and queue goodbyes to the connected members."""
        if not self._running:
            return
        self._running = False
        # The last record goes with the goodbye, as it says whether this node will be back.
        record = self._table.signed_records[self.id]
        incarnation = record.incarnation
        proof = sign_goodbye(self.id, incarnation, self._signer)
        self._table.mark_gone(now, self.id, "left", incarnation, proof)
        others = self._table.live_peers
        peers = [peer for peer in others if peer in self._connected]
        self._outbox = []
        for peer in peers or sample(self._rng, others, GOSSIP_FANOUT):
            self._send_claim(peer, self.id, record)

    def take_outbox(self) -> list[tuple[str, GossipMessage]]:
        """Return and clear the (receiver, message) pairs to send. No send may block the others."""
        outbox = self._outbox
        self._outbox = []
        return outbox

    def take_events(self) -> list[MemberEvent]:
        return self._table.take_events()

    def take_ignored(self) -> list[IgnoredUpdate]:
        """Return and clear the ignored updates that are worth logging."""
        return self._filter.take_ignored()

    @property
    def next_wakeup(self) -> float:
        """The time at which `tick` is next due."""
        if not self._running:
            return math.inf
        return min(
            self._probe_at,
            self._sync_at,
            self._reconnect_at,
            self._gossip_at if self._queue else math.inf,
            self._update_limiter.next_wakeup(self._table.local_record),
            self._prober.next_wakeup,
            self._table.next_expiry,
            *(suspicion.deadline(self._num_live) for suspicion in self._suspicions.values()),
        )

    def tick(self, now: float) -> None:
        """Do everything that is due. Calling it early or late is harmless."""
        if not self._running:
            return
        self._extend_deadlines_if_frozen(now)
        self._refute_if_due(now)
        for requester, seq in self._prober.take_due_nacks(now):
            self._send_nack(requester, seq)
        self._send_indirect_pings(now)
        for target in self._prober.take_failed(now):
            self._on_probe_failed(now, target)
        self._expire_suspicions(now)
        self._table.drop_expired(now)
        if now >= self._probe_at:
            for _ in range(self._prober.num_parallel_probes):
                self._probe_next(now)
            self._sync_with_non_members()
            self._probe_at = now + self._prober.interval
        if now >= self._sync_at:
            self._sync_with_random_member(now)
        if now >= self._reconnect_at:
            self._reconnect_at = now + RECONNECT_EVERY_S
            self._retry_dead_node()
        if self._update_limiter.try_publish(now, self._num_live):
            self._queue.push_record(self._table.signed_records[self.id])
        if self._queue and now >= self._gossip_at:
            self._gossip_at = now + GOSSIP_EVERY_S
            self._gossip()
        self._finish_call()

    def receive(self, now: float, peer: str, message: GossipMessage) -> None:
        """Handle a message. `peer` must be the authenticated other end of the connection."""
        if not self._running or peer == self.id or peer in self._expelled:
            return
        self._extend_deadlines_if_frozen(now)
        if not isinstance(message, Digest):
            is_reply = isinstance(message, GossipDelta) and message.is_reply
            self._apply_updates(now, peer, message.updates, is_reply=is_reply)
        match message:
            case Ping():
                self._send_ack(peer, message.seq)
                if peer not in self._table.members and peer not in self._awaiting_sync:
                    self.join(peer)
            case Ack():
                self._on_ack(now, peer, message.seq)
            case PingRequest():
                self._on_ping_request(now, peer, message)
            case PingNack():
                self._prober.on_nack(peer, message.seq)
            case Digest():
                self._on_digest(now, peer, message)
            case GossipDelta():
                self._on_delta(now, peer, message)
        self._finish_call()

    @property
    def _num_live(self) -> int:
        """The number of members that are not known to be gone, this node included."""
        return len(self._table.live_peers) + 1

    def _finish_call(self) -> None:
        """Forget the nodes that the table has dropped, and note when `tick` is next due."""
        while self._table.dropped:
            node = self._table.dropped.pop()
            self._queue.discard(node)
            self._needs_resync.discard(node)
            self._filter.forget(node)
        self._expected_wakeup = self.next_wakeup

    def _extend_deadlines_if_frozen(self, now: float) -> None:
        """Extend all deadlines if this node was frozen: replies may be waiting unread.

        Every entry point that sets or checks the deadline of a probe or a suspicion calls this
        first, so that its own new deadlines are not extended. It then ends with `_finish_call`.
        """
        if not self._running:
            return
        late = now - max(self._last_call_at, self._expected_wakeup)
        self._last_call_at = now
        if late > FREEZE_THRESHOLD_S:
            grace = late + PROBE_TIMEOUT_S
            self._prober.extend_deadlines(grace)
            for suspicion in self._suspicions.values():
                suspicion.started += grace

    # Incoming updates

    def _apply_updates(
        self, now: float, peer: str, updates: Updates, *, is_reply: bool = False
    ) -> None:
        """Apply updates, and tell the peer which of its records are about nodes that have gone."""
        counterclaims = [
            self._apply_record(now, peer, record, is_reply) for record in updates.records
        ]
        corrections = {claim.node: claim for claim in counterclaims if claim is not None}
        if corrections:
            claims = list(corrections.values())[:MAX_ENTRIES_PER_MESSAGE]
            self._outbox.extend((peer, delta) for delta in build_deltas((), claims, []))
        for claim in updates.claims:
            self._apply_claim(now, peer, claim)

    def _apply_record(
        self, now: float, peer: str, signed: SignedRecord, is_reply: bool
    ) -> Claim | None:
        """Take in a record. If the node has gone since, return the claim that says so."""
        table = self._table
        node = signed.node
        stored = table.signed_records.get(node)
        if node in self._expelled or signed == stored:
            return None
        if stored is not None and signed.order < stored.order:
            return None
        if node == self.id:
            if self._filter.check_signature(now, peer, signed):
                # This node has lost its counters: it had a greater incarnation before.
                self._update_limiter.on_accused(signed.incarnation)
                self._refute_if_due(now)
            return None
        if table.has_tombstone(node, signed.incarnation):
            # The node itself gets the claim anyway, from `_take_updates_for`.
            return table.claim_about(node) if peer != node else None
        record = self._filter.accept_record(now, peer, signed)
        if record is not None and table.merge_record(now, record, signed):
            if table.members[node].state == "alive":
                self._suspicions.pop(node, None)
            is_new_incarnation = stored is None or signed.incarnation > stored.incarnation
            if is_new_incarnation:
                self._death_evidence.pop(node, None)
            if self._should_forward(is_reply=is_reply, is_new_incarnation=is_new_incarnation):
                self._queue.push_record(signed, peer)
        return None

    def _should_forward(self, *, is_reply: bool, is_new_incarnation: bool) -> bool:
        """Whether to gossip a record that was new to this node. `is_reply`: a sync brought it."""
        if not is_reply or self._num_live <= SMALL_CLUSTER_SIZE:
            return True
        # In a large cluster, leave mere changes to the others' own syncs. Forward nothing from the
        # first sync: what is new to a newcomer is old to them.
        return self.synced and is_new_incarnation

    def _apply_claim(self, now: float, peer: str, claim: Claim) -> None:
        if claim.node == self.id:
            self._apply_claim_about_self(now, peer, claim)
            return
        member = self._table.members.get(claim.node)
        if member is None or claim.incarnation < member.incarnation:
            return
        if claim.state == "left":
            is_newer = state_precedence(claim) > state_precedence(member)
            if is_newer and self._filter.check_proof(now, peer, claim):
                self._mark_gone(now, claim)
                self._queue.push_claim(claim, claim.by)
        elif claim.incarnation == member.record.incarnation and member.is_live:
            # Even a claim that it is dead only raises a suspicion; see the module's docstring.
            self._suspect(now, member, claim.by)

    def _apply_claim_about_self(self, now: float, peer: str, claim: Claim) -> None:
        """Refute suspicion of this incarnation, and proven claims about a later one.

        A later one exists if this node has lost its counters.
        """
        own_incarnation = self._table.local_record.incarnation
        if claim.incarnation < own_incarnation:
            return
        suspected = claim.incarnation == own_incarnation and claim.state != "left"
        if suspected or self._filter.check_proof(now, peer, claim):
            self._update_limiter.on_accused(claim.incarnation)
            self._refute_if_due(now)

    def _refute_if_due(self, now: float) -> None:
        """Refute a pending claim about this node, if the rate limit allows it."""
        record = self._update_limiter.take_refutation(now, self._table.local_record)
        if record is not None:
            # Being accused suggests that this node is slow, so it gives others more time.
            self._prober.worsen_health()
            self._set_own_record(record, "refuted")
            self._queue.push_record(self._table.signed_records[self.id])

    def _set_own_record(self, record: NodeRecord, kind: EventKind) -> None:
        self._table.set_local_record(record, sign_record(record, self._signer), kind)

    def _suspect(self, now: float, member: Member, accuser: str) -> None:
        node = member.record.id
        incarnation = member.incarnation
        if member.state == "alive":
            self._suspicions[node] = Suspicion(now)
            self._table.mark_suspect(now, node)
        if self._suspicions[node].confirm(accuser):
            self._queue.push_claim(Claim(node, "suspect", incarnation, accuser), accuser)

    def _expire_suspicions(self, now: float) -> None:
        """Declare the suspects dead that have not refuted in time."""
        num_live = self._num_live
        for node, suspicion in list(self._suspicions.items()):
            if suspicion.deadline(num_live) <= now:
                self._mark_gone(now, Claim(node, "dead", self.members[node].incarnation, self.id))

    def _add_evidence(self, now: float, node: str, evidence: _Evidence) -> None:
        """Declare a disconnected node dead once its port has refused and a probe has failed.

        Only what this node has seen itself counts, and only right after a lost connection.
        """
        if node in self._death_evidence:
            self._death_evidence[node].add(evidence)
            if self._death_evidence[node] == {"refused", "silent"}:
                claim = Claim(node, "dead", self.members[node].incarnation, self.id)
                self._mark_gone(now, claim, vanished=True)

    def _mark_gone(self, now: float, claim: Claim, *, vanished: bool = False) -> None:
        state: Literal["dead", "left"] = "left" if claim.state == "left" else "dead"
        self._table.mark_gone(
            now, claim.node, state, claim.incarnation, claim.proof, vanished=vanished
        )
        self._stop_failure_detection(claim.node)

    def _stop_failure_detection(self, node: str) -> None:
        """Drop the state that only live members may have. Call this whenever one is gone."""
        self._death_evidence.pop(node, None)
        self._suspicions.pop(node, None)
        self._prober.cancel_probes(node)

    # Probes

    def _probe_next(self, now: float) -> None:
        target = self._prober.next_target(self._table.live_peers)
        if target is not None:
            # The time to open a connection is not a round trip time.
            seq = self._prober.start_probe(now, target, measures_rtt=target in self._connected)
            self._ping(target, seq)
        elif not self._table.live_peers:
            # A node that is alone gets no acks, which would otherwise restore its health.
            self._prober.improve_health()

    def _ping(self, target: str, seq: int) -> None:
        self._outbox.append((target, Ping(seq=seq, updates=self._take_updates_for(target))))

    def _send_ack(self, peer: str, seq: int) -> None:
        self._outbox.append((peer, Ack(seq=seq, updates=self._take_updates_for(peer))))

    def _send_nack(self, peer: str, seq: int) -> None:
        self._outbox.append((peer, PingNack(seq=seq, updates=self._take_updates_for(peer))))

    def _send_indirect_pings(self, now: float) -> None:
        """Ask other members to ping the nodes that do not answer this one."""
        for seq, probe in self._prober.take_probes_needing_helpers(now):
            others = [peer for peer in self._table.live_peers if peer != probe.target]
            # Connected members can answer soonest.
            connected = [peer for peer in others if peer in self._connected]
            unconnected = [peer for peer in others if peer not in self._connected]
            helpers = sample(self._rng, connected, NUM_INDIRECT_PROBES)
            helpers += sample(self._rng, unconnected, NUM_INDIRECT_PROBES - len(helpers))
            self._prober.set_helpers(probe, helpers, self._connected)
            for peer in helpers:
                request = PingRequest(
                    seq=seq, target=probe.target, updates=self._take_updates_for(peer)
                )
                self._outbox.append((peer, request))

    def _on_ping_request(self, now: float, requester: str, request: PingRequest) -> None:
        """Ping a node for another member, and pass its ack, or the lack of one, on later."""
        if request.target == self.id:
            self._send_ack(requester, request.seq)
        elif request.target in self._table.members:
            seq = self._prober.start_relay(now, request.target, requester, request.seq)
            if seq is not None:
                self._ping(request.target, seq)
        else:
            # A missing reply would count against the requester's own health.
            self._send_nack(requester, request.seq)

    def _on_ack(self, now: float, peer: str, seq: int) -> None:
        probe = self._prober.on_ack(peer, seq)
        if probe is not None:
            self._death_evidence.pop(probe.target, None)
            if probe.measures_rtt and peer == probe.target and peer in self._table.members:
                self._table.add_rtt_sample(peer, now - probe.sent_at)
        elif (relay := self._prober.finish_relay(peer, seq)) is not None:
            requester, their_seq = relay
            self._send_ack(requester, their_seq)

    def _on_probe_failed(self, now: float, target: str) -> None:
        """Suspect a node that did not answer, and notify it, so that it can refute that."""
        member = self._table.members.get(target)
        if member is not None and member.is_live:
            self._suspect(now, member, self.id)
            self._send_claim(peer=target, node=target)
            self._add_evidence(now, target, "silent")

    # Outgoing updates

    def _gossip(self) -> None:
        peers = sample(self._rng, self._table.live_peers, GOSSIP_FANOUT)
        if not peers:
            # A member that joins later learns everything from a digest.
            self._queue.clear()
        for peer in peers:
            updates = self._queue.take(peer, self._table.live_peers)
            if updates.records or updates.claims:
                self._outbox.append((peer, GossipDelta(updates=updates)))

    def _send_claim(self, peer: str, node: str, *records: SignedRecord) -> None:
        """Send a peer the claim about a node that is not alive."""
        if claim := self._table.claim_about(node):
            self._outbox.append((peer, GossipDelta(updates=Updates(records, (claim,)))))

    def _take_updates_for(self, peer: str) -> Updates:
        """Take the updates to piggyback on a message to `peer`, plus any claim about `peer`."""
        updates = self._queue.take(peer, self._table.live_peers)
        claim = self._table.claim_about(peer)
        return Updates(updates.records, (*updates.claims, claim)) if claim else updates

    def _sync_with_random_member(self, now: float) -> None:
        # The interval grows each time the cluster doubles beyond `SMALL_CLUSTER_SIZE`.
        num_doublings = math.ceil(math.log2(max(1.0, self._num_live / SMALL_CLUSTER_SIZE)))
        self._sync_at = now + SYNC_EVERY_S * (1 + num_doublings)
        for peer in sample(self._rng, self._table.live_peers, 1):
            self.join(peer)

    def _sync_with_non_members(self) -> None:
        """Synchronize with connected peers that are not live members.

        They have missed a digest, or have to contradict a report of their death.
        """
        members = self._table.members
        strangers = {peer for peer in self._connected if peer not in members}
        strangers.update(self._connected.intersection(self._table.dead_members()))
        for peer in sample(self._rng, sorted(strangers), GOSSIP_FANOUT):
            self.join(peer)

    def _retry_dead_node(self) -> None:
        """Try a dead node now and then. The members together try each about once per interval.

        This heals a partition in which each side took the other for dead.
        """
        lost = self._table.dead_including_dropped()
        # True with a probability of (dead nodes) / (other live members).
        if lost and self._rng.random() * len(self._table.live_peers) < len(lost):
            self.join(sample(self._rng, lost, 1)[0])

    def _on_digest(self, now: float, peer: str, digest: Digest) -> None:
        entries = tuple(entry for entry in digest.entries if entry.node not in self._expelled)
        difference = compare_digest(
            self._table, peer, msgspec.structs.replace(digest, entries=entries)
        )
        self._apply_updates(now, peer, Updates(claims=tuple(difference.received_claims)))
        records = self._filter.limit_reply(now, peer, difference.records_to_send)
        replies = build_deltas(records, difference.claims_to_send, difference.nodes_to_request)
        self._outbox.extend((peer, reply) for reply in replies)

    def _on_delta(self, now: float, peer: str, delta: GossipDelta) -> None:
        if delta.is_reply and peer in self._awaiting_sync:
            self._awaiting_sync.discard(peer)
            self.synced = True
        wanted = dict.fromkeys(node for node in delta.wants if node in self._table.members)
        if wanted:
            stored = [self._table.signed_records[node] for node in wanted]
            records = self._filter.limit_reply(now, peer, stored)
            claims = [claim for node in wanted if (claim := self._table.claim_about(node))]
            self._outbox.extend((peer, reply) for reply in build_deltas(records, claims, []))
