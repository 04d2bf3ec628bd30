"""Runs membership and leadership over a `Network`, and stores their counters.

`Membership` and `Leadership` are state machines without I/O. This module feeds them messages and
the time. After each input, `_dispatch` sends their messages and reports their events.

Two counters must survive a restart. The *incarnation* grows when this node starts or refutes a
report of its death. The *term* grows when a leader takes office. A *record* is what a node gossips
about itself.

Invariants (`tests/p2p/test_gossip.py`):
- `_dispatch` never awaits or nests. So handlers see events in order, even if they call `update`.
- This node announces that it leads only after it has tried to store the term: publish
  `leader_term`, and not `_leadership.leader_term`.
"""

import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Unpack

import trio

from pxd.bounds import max_count
from pxd.cluster.membership.leadership import (
    LeaderChanged,
    Leadership,
    LeadershipEvent,
    LeftOffice,
    TookOffice,
)
from pxd.cluster.membership.member_list import Member, MemberEvent
from pxd.cluster.membership.membership import Membership
from pxd.cluster.membership.messages import MAX_MESSAGE, GossipMessage
from pxd.cluster.membership.signing import Signer
from pxd.cluster.records import NodeRecord, RecordChanges
from pxd.p2p.network import Method, Network, NetworkError

log = logging.getLogger(__name__)

GossipEvent = MemberEvent | LeadershipEvent
Persist = Callable[[int, int], Awaitable[None]]
"""Store (incarnation, term) durably. It is called from its own task, one call at a time, and again
after an `OSError`."""

# msgspec decodes a union of structs, though type checkers do not accept one as a `type`.
GOSSIP: Method[GossipMessage, None] = Method(
    "gossip",
    GossipMessage,  # type: ignore[arg-type]
    type(None),
    limit=MAX_MESSAGE,
)

HAND_OVER_S = 1.0
"""How long a leaving leader waits for its successor."""
PERSIST_RETRY_DELAYS_S = (1.0, 2.0, 5.0, 15.0, 60.0)
"""The delays before retrying to store the counters. The last one repeats."""


class Gossip:
    """This node's membership in the cluster. It works only while `run` is running.

    `members`, `record`, `leader` and `term` are always current. Everything runs in one trio task
    tree, so nothing changes between two checkpoints of a reader.
    """

    def __init__(
        self,
        network: Network,
        record: NodeRecord,
        *,
        signer: Signer,
        seed: int,
        term: int,
        expects_peers: bool,
        persist: Persist,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Create the state machines; `run` starts them.

        `record` has this run's incarnation, which must already be persisted and exceed all earlier
        ones. `signer` holds the key of `record.id`. `term` is the greatest persisted term.
        `expects_peers` means that there is a ticket or that peers are remembered, so that a cluster
        with a leader may exist.
        """
        self._network = network
        self._membership = Membership(record, seed, signer)
        self.expects_peers = expects_peers
        self._leadership = Leadership(record.id, term=term, expects_peers=expects_peers)
        self._persist = persist
        self._clock = clock
        self._handlers: list[Callable[[GossipEvent], None]] = []
        self._is_running = False
        self._is_dispatching = False
        self._synced = False
        """`Membership.synced` at the last `Leadership.observe`. A change needs another call."""
        self._usable_term = term
        """The greatest term that this node has stored, or has tried to store."""
        self._changed = trio.Event()
        self._reschedule_timers = trio.Event()
        """Makes `_run_timers` compute its deadline again."""
        self._persist_requested = trio.Event()

    @property
    def members(self) -> Mapping[str, Member]:
        """All known nodes by id, this one included; a live view."""
        return self._membership.members

    @property
    def record(self) -> NodeRecord:
        """This node's own record as it gossips it now."""
        return self._membership.record

    @property
    def leader(self) -> str | None:
        """The derived leader; None while no settled member is known."""
        return self._leadership.leader

    @property
    def term(self) -> int:
        """The greatest term seen."""
        return self._leadership.term

    @property
    def leader_term(self) -> int:
        """The term in which this node is in office; 0 if it is not.

        A new term is hidden until it is on disk, so that this node cannot reuse it after a restart.
        If the write fails, the term counts anyway: a bad disk must not stop the leader.
        """
        term = self._leadership.leader_term
        return term if term <= self._usable_term else 0

    def on_event(self, handler: Callable[[GossipEvent], None]) -> None:
        """Call `handler` with every event after it took effect. It must not block.

        It may call `update`. `TookOffice` is reported once its term is persisted.
        """
        self._handlers.append(handler)

    async def wait_changed(self) -> None:
        """Return after the next event."""
        await self._changed.wait()

    def update(self, **changes: Unpack[RecordChanges]) -> None:
        """Change fields of this node's record and gossip it."""
        before = self.record
        self._membership.update(**changes)
        if self.record is not before:
            self._dispatch()

    def reset_seniority(self) -> None:
        """Give up leadership and seniority, because this node moves to a cluster with a leader."""
        self._leadership.reset_seniority(trio.current_time())
        self._dispatch()

    def expel(self, nodes: frozenset[str]) -> None:
        """Exclude exactly these nodes from the cluster from now on."""
        self._membership.expel(trio.current_time(), nodes)
        self._dispatch()

    async def run(self, *, task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED) -> None:
        """Take part until cancelled. Cancelling says no goodbye: call `leave` first."""
        now = trio.current_time()
        self._membership.start(now)
        self._leadership.start(now)
        self._is_running = True
        self._network.serve(GOSSIP, self._receive)
        self._network.on_peer(self._on_peer_changed)
        self._network.on_vanished(self._on_peer_vanished)
        for peer in self._network.peers():
            self._membership.on_connected(peer)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._persist_loop)
                self._dispatch()
                task_status.started()
                await self._run_timers()
        finally:
            self._is_running = False

    async def leave(self, timeout: float) -> None:
        """Say goodbye to all connected members; return when they have received it.

        A leader first waits up to `HAND_OVER_S` seconds for its successor. Gives up after `timeout`
        seconds. Afterwards this node takes part in nothing.
        """
        deadline = trio.current_time() + timeout
        with trio.move_on_at(min(deadline, trio.current_time() + HAND_OVER_S)):
            await self._hand_over()
        self._membership.leave(trio.current_time())
        # Take them before `_dispatch` does, which would not wait for their delivery.
        goodbyes = self._membership.take_outbox()
        self._dispatch()
        with trio.move_on_at(deadline):
            async with trio.open_nursery() as nursery:
                for peer, message in goodbyes:
                    nursery.start_soon(self._say_goodbye, peer, message, timeout)

    async def _hand_over(self) -> None:
        """Return when another member is known to lead instead of this one, or none ever will."""
        own_term = self._leadership.leader_term
        if not own_term:
            return
        self.update(departure=self.record.departure or "stop")
        while self._leadership.leader is not None and not self._has_leader_after(own_term):
            await self.wait_changed()

    def _has_leader_after(self, term: int) -> bool:
        return any(
            member.is_live and member.record.leader_term > term for member in self.members.values()
        )

    async def _say_goodbye(self, peer: str, message: GossipMessage, timeout: float) -> None:
        try:
            await self._network.call(peer, GOSSIP, message, timeout=timeout)
        except NetworkError as error:
            log.debug("could not say goodbye to %s: %s", peer, error)

    async def _receive(self, peer: str, message: GossipMessage) -> None:
        if self._is_running:
            self._membership.receive(trio.current_time(), peer, message)
            self._dispatch()
        # Let other tasks run, however much a peer has sent.
        await trio.lowlevel.checkpoint()

    def _on_peer_changed(self, peer: str, up: bool) -> None:
        if not self._is_running:
            return
        if up:
            self._membership.on_connected(peer)
        else:
            self._membership.on_disconnected(trio.current_time(), peer)
        self._dispatch()

    def _on_peer_vanished(self, peer: str) -> None:
        if self._is_running:
            self._membership.on_connection_refused(trio.current_time(), peer)
            self._dispatch()

    async def _run_timers(self) -> None:
        while True:
            self._reschedule_timers = trio.Event()
            with trio.move_on_at(self._next_wakeup):
                await self._reschedule_timers.wait()
            now = trio.current_time()
            if now >= self._membership.next_wakeup:
                self._membership.tick(now)
            self._dispatch()

    async def _persist_loop(self) -> None:
        num_failures = 0
        retry_after_s = math.inf
        while True:
            with trio.move_on_after(retry_after_s):
                await self._persist_requested.wait()
            self._persist_requested = trio.Event()
            if await self._persist_counters():
                num_failures = 0
                retry_after_s = math.inf
            else:
                retry_after_s = PERSIST_RETRY_DELAYS_S[
                    min(num_failures, len(PERSIST_RETRY_DELAYS_S) - 1)
                ]
                num_failures += 1

    async def _persist_counters(self) -> bool:
        """Store the counters; return whether that worked."""
        term = self._leadership.term
        stored = True
        try:
            await self._persist(self._membership.record.incarnation, term)
        except OSError as error:
            # Better to keep serving, and let a restart catch up with the counters.
            log.error("cannot store incarnation and term: %s; check the data directory", error)
            stored = False
        previous_term = self._usable_term
        self._usable_term = term
        # If the term in which this node leads has just become usable, report it now.
        if previous_term < self._leadership.leader_term <= term:
            self._emit(TookOffice(self._leadership.leader, self._leadership.leader_term))
        self._dispatch()
        return stored

    def _dispatch(self) -> None:
        """Handle all events and messages of the state machines. Nested calls leave it to the first.

        Sending may change who is connected, and listeners may update the record.
        """
        if self._is_dispatching or not self._is_running:
            return
        self._is_dispatching = True
        try:
            while self._dispatch_once():
                pass
        finally:
            self._is_dispatching = False
        self._reschedule_timers.set()

    @property
    def _next_wakeup(self) -> float:
        return min(self._membership.next_wakeup, self._leadership.next_wakeup)

    def _dispatch_once(self) -> bool:
        """Handle the pending events and send the pending messages; return whether there were
        any."""
        membership = self._membership
        leadership = self._leadership
        events: list[GossipEvent] = [*membership.take_events()]
        now = trio.current_time()
        if events or now >= leadership.next_wakeup or self._synced != membership.synced:
            self._synced = membership.synced
            # A ceiling that grows with time, so that a malicious member cannot use up all terms.
            max_term = max_count(self._clock())
            events += leadership.observe(
                now, membership.members, synced=self._synced, max_term=max_term
            )
        for event in events:
            self._handle(event)
        membership.update(
            seniority=leadership.seniority, term=leadership.term, leader_term=self.leader_term
        )
        for ignored in membership.take_ignored():
            level = logging.DEBUG if ignored.reason == "flood" else logging.WARNING
            log.log(level, _IGNORED_TEXTS[ignored.reason], ignored.peer, ignored.node)
        outbox = membership.take_outbox()
        for peer, message in outbox:
            self._network.cast(peer, GOSSIP, message)
        return bool(events or outbox)

    def _handle(self, event: GossipEvent) -> None:
        if isinstance(event, MemberEvent):
            record = event.record
            is_peer = record.id != self._membership.id
            if is_peer and event.kind in ("joined", "updated", "recovered"):
                self._network.learn(record.id, record.addresses)
            if event.kind == "refuted":
                self._persist_requested.set()
        if isinstance(event, TookOffice):
            # `_persist_counters` emits the event once the term is stored.
            self._persist_requested.set()
        else:
            self._emit(event)

    def _emit(self, event: GossipEvent) -> None:
        _log_event(event)
        self._changed.set()
        self._changed = trio.Event()
        for handler in self._handlers:
            handler(event)


def _log_event(event: GossipEvent) -> None:
    match event:
        case MemberEvent(kind="updated" | "dropped"):
            pass
        case MemberEvent(kind=kind, record=record):
            level = logging.WARNING if kind in ("suspected", "died") else logging.INFO
            log.log(level, "%s %s", record.id, _EVENT_TEXTS[kind])
        case LeaderChanged(leader=leader):
            log.info("the leader is %s", leader or "not known")
        case TookOffice(term=term):
            log.info("leading the cluster in term %d", term)
        case LeftOffice():
            log.debug("no longer leading the cluster")


_IGNORED_TEXTS = {
    "forged": "ignored an update from %s about %s with a bad signature; later ones are not logged",
    "full": "the cluster is at its size limit; ignored an update from %s about %s",
    "flood": "%s sends too many updates; ignored some about %s",
}

_EVENT_TEXTS = {
    "joined": "is online",
    "suspected": "does not answer",
    "recovered": "answers again",
    "died": "is offline",
    "left": "left the cluster",
    "refuted": "was reported missing, but is fine",
}
