"""Schedules pings of other members and matches their acks. `Membership` draws the conclusions.

A *probe* begins with a direct ping. If no ack comes, other members, the *helpers*, are asked to
ping the target too. Each passes on the ack or reports silence with a *nack*. Without any ack by its
deadline, the probe fails. A *relay* is such a ping from the helper's side.

Nothing here sends messages. Times are in seconds on a monotonic clock.
"""

import math
from collections.abc import Collection, Iterable, Sequence

import msgspec
import numpy as np

PROBE_EVERY_S = 1.0
"""Time between two pings of members. This and the next timeout grow with the node's local health
multiplier."""
PROBE_TIMEOUT_S = 0.5
"""How long a ping waits before other members are asked to ping the node too."""
NACK_AFTER_S = 0.3
"""How long a helper waits for the ping before it reports silence. The report must arrive within
`PROBE_EVERY_S` - `PROBE_TIMEOUT_S`."""
LOST_TIMEOUT_S = 0.5
"""How long a node has to answer after its connection was lost. This also grows with that
multiplier."""
RECONNECT_ROUND_TRIPS = 10
"""On a slow link, a disconnected node gets this many round trips: enough to reconnect."""
MAX_RECONNECT_S = 2.0
"""The upper limit of that time to reconnect."""
MAX_HEALTH_PENALTY = 8
_MAX_PARALLEL_PROBES = 32
_MAX_RELAYS_PER_PEER = 64


def sample[T](rng: np.random.Generator, items: Sequence[T], count: int) -> list[T]:
    """Return up to `count` different items in random order."""
    indices = rng.choice(len(items), min(count, len(items)), replace=False)
    return [items[index] for index in indices.tolist()]


class Probe(msgspec.Struct, eq=False):
    """A pending check of whether `target` is alive."""

    target: str
    sent_at: float
    indirect_at: float
    """When to ask other members to ping the target; infinite after that."""
    deadline: float
    measures_rtt: bool = False
    """Whether the ack shows the round trip time, because there was already a connection."""
    is_after_disconnect: bool = False
    """Whether the connection to the target was lost."""
    helpers: frozenset[str] = frozenset()
    """The members that were asked to ping the target."""
    silent_helpers: frozenset[str] = frozenset()
    """Helpers that this node can reach and that have not answered at all."""

    @property
    def failure_penalty(self) -> int:
        """How strongly a failure suggests that this node is at fault, not the target."""
        if self.is_after_disconnect:
            return 0
        # A helper that does not even send a nack points to a problem on this side.
        return len(self.silent_helpers) if self.helpers else 1


class _Relay(msgspec.Struct, eq=False):
    """A ping on behalf of `requester`, whose number for it is `seq`."""

    target: str
    requester: str
    seq: int
    nack_at: float
    deadline: float


class Prober:
    """Probes all members in turn, in a new random order each round.

    `health_penalty` is the local health multiplier of "Lifeguard: SWIM-ing with Situational
    Awareness" (Dadgar, Phillips, Currey 2018): 0 is healthy, `MAX_HEALTH_PENALTY` the worst. A node
    that cannot keep up gives others more time, so that it does not accuse them wrongly.
    """

    def __init__(self, rng: np.random.Generator) -> None:
        self.health_penalty = 0
        self.num_parallel_probes = 1
        """How many members to probe at once. Grows while probes fail, so that many dead members are
        found quickly."""
        self._rng = rng
        # The members that have yet to be probed in this round.
        self._round: list[str] = []
        self._seq = 0
        # Both by the sequence number of this node's ping.
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, _Relay] = {}

    @property
    def interval(self) -> float:
        """Seconds between two regular probes."""
        return PROBE_EVERY_S * (1 + self.health_penalty)

    def worsen_health(self, by: int = 1) -> None:
        self.health_penalty = min(MAX_HEALTH_PENALTY, self.health_penalty + by)

    def improve_health(self) -> None:
        self.health_penalty = max(0, self.health_penalty - 1)

    def next_target(self, members: Sequence[str]) -> str | None:
        """Return the next of `members` in this round that is not being probed already."""
        busy = {probe.target for probe in self._probes.values()}
        for _ in range(2):  # The rest of this round, then a new round.
            while self._round:
                node = self._round.pop()
                if node in members and node not in busy:
                    return node
            self._round = sample(self._rng, members, len(members))
        return None

    def start_probe(self, now: float, target: str, *, measures_rtt: bool) -> int:
        """Begin a regular probe; returns the sequence number for its ping."""
        indirect_at = now + PROBE_TIMEOUT_S * (1 + self.health_penalty)
        return self._add(
            Probe(target, now, indirect_at, now + self.interval, measures_rtt=measures_rtt)
        )

    def start_probe_after_disconnect(self, now: float, target: str, rtt: float) -> int | None:
        """Begin a probe of a node whose connection was lost. `rtt` is in seconds.

        Returns the sequence number for the ping, or None if such a probe is already running.
        """
        if any(
            probe.is_after_disconnect and probe.target == target for probe in self._probes.values()
        ):
            return None
        reconnect = min(RECONNECT_ROUND_TRIPS * rtt, MAX_RECONNECT_S)
        deadline = now + max(LOST_TIMEOUT_S * (1 + self.health_penalty), reconnect)
        return self._add(
            Probe(target, sent_at=now, indirect_at=now, deadline=deadline, is_after_disconnect=True)
        )

    def on_ack(self, peer: str, seq: int) -> Probe | None:
        """Return the probe that an ack from `peer` answers, and end all probes of its target."""
        probe = self._probes.get(seq)
        if probe is None or (peer != probe.target and peer not in probe.helpers):
            return None
        self.cancel_probes(probe.target)
        self.improve_health()
        self.num_parallel_probes = max(1, self.num_parallel_probes - 1)
        return probe

    def on_nack(self, peer: str, seq: int) -> None:
        """Note a nack: the helper `peer` could not reach the target, but has itself answered."""
        if seq in self._probes:
            self._probes[seq].silent_helpers -= {peer}

    def cancel_probes(self, target: str) -> None:
        """End all probes of a node."""
        self._probes = {seq: probe for seq, probe in self._probes.items() if probe.target != target}

    def take_probes_needing_helpers(self, now: float) -> list[tuple[int, Probe]]:
        """Return (seq, probe) for the probes that need helpers now, each only once."""
        due = [(seq, probe) for seq, probe in self._probes.items() if probe.indirect_at <= now]
        for _, probe in due:
            probe.indirect_at = math.inf
        return due

    def set_helpers(self, probe: Probe, helpers: Iterable[str], reachable: Collection[str]) -> None:
        """Note that `helpers` were asked. Those not `reachable` need not answer."""
        probe.helpers = frozenset(helpers)
        probe.silent_helpers = probe.helpers.intersection(reachable)

    def take_failed(self, now: float) -> list[str]:
        """End the probes that ran out of time, and return their targets."""
        self._relays = {seq: relay for seq, relay in self._relays.items() if relay.deadline > now}
        failed = [probe for probe in self._probes.values() if probe.deadline <= now]
        for probe in failed:
            self.worsen_health(probe.failure_penalty)
            if not probe.is_after_disconnect:
                # A node that may be at fault itself must not accuse many.
                self.num_parallel_probes = (
                    1
                    if probe.failure_penalty
                    else min(2 * self.num_parallel_probes, _MAX_PARALLEL_PROBES)
                )
            self.cancel_probes(probe.target)
        return list(dict.fromkeys(probe.target for probe in failed))

    def start_relay(self, now: float, target: str, requester: str, seq: int) -> int | None:
        """Begin a ping for another member, and return its sequence number.

        Returns None if `requester` has too many pings pending.
        """
        pending = [relay for relay in self._relays.values() if relay.requester == requester]
        if len(pending) >= _MAX_RELAYS_PER_PEER:
            return None
        self._seq += 1
        self._relays[self._seq] = _Relay(
            target, requester, seq, nack_at=now + NACK_AFTER_S, deadline=now + PROBE_EVERY_S
        )
        return self._seq

    def finish_relay(self, peer: str, seq: int) -> tuple[str, int] | None:
        """End the relayed ping that this ack answers; return its requester and their `seq`."""
        relay = self._relays.get(seq)
        if relay is None or relay.target != peer:
            return None
        del self._relays[seq]
        return relay.requester, relay.seq

    def take_due_nacks(self, now: float) -> list[tuple[str, int]]:
        """Return (requester, seq) for the relayed pings whose target is silent, each only once."""
        due = [relay for relay in self._relays.values() if relay.nack_at <= now]
        for relay in due:
            relay.nack_at = math.inf
        return [(relay.requester, relay.seq) for relay in due]

    def extend_deadlines(self, seconds: float) -> None:
        """Extend all probes by the time in which this node could not receive acks."""
        for probe in self._probes.values():
            probe.indirect_at += seconds
            probe.deadline += seconds

    @property
    def next_wakeup(self) -> float:
        soonest = min((relay.nack_at for relay in self._relays.values()), default=math.inf)
        for probe in self._probes.values():
            soonest = min(soonest, probe.indirect_at, probe.deadline)
        return soonest

    def _add(self, probe: Probe) -> int:
        self._seq += 1
        self._probes[self._seq] = probe
        return self._seq
