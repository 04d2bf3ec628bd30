"""Times all-reduces with other nodes, for `--tp` across machines.

Two nodes open a link just as the ranks of a group would, so they time the path that it would take.
The one with the lesser id begins, and publishes the result. A path is timed once; again if the
nodes were busy then, or if their addresses change.

A *group* runs a stage with tensor parallelism, and the planner needs these times to judge one. A
`GroupPath` describes the network path between two nodes. Its `p90` is the 90th percentile of an
all-reduce's seconds, or 0 if it was never timed.
"""

import logging
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated

import msgspec
import trio

from pxd.executors.tensor_parallel.collective import GroupBroken
from pxd.executors.tensor_parallel.socket_collective import SocketCollective
from pxd.executors.tensor_parallel.time_all_reduces import time_all_reduces
from pxd.p2p.group_link import LINK_ID_BYTES, new_link_id, open_link
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.network import CallFailed, Method, NetworkError, PeerUnreachable
from pxd.planning.links import GroupPath
from pxd.serving.cluster_state.view import Cluster

log = logging.getLogger(__name__)

MAX_PEERS = 8
"""How many of the nearest nodes one node times."""
CHECK_EVERY_S = (0.3, 0.7)
"""The range of the random pause between two checks for paths to time."""
SOCKET_TIMEOUT_S = 5.0
TIMEOUT_S = 30.0
RETRY_S = 2.0
BLOCKED_RETRY_S = 30.0
"""The delay before a retry, and the extra delay if neither node reaches the other's data port."""


class TimingRequest(msgspec.Struct, frozen=True):
    link_id: Annotated[bytes, msgspec.Meta(max_length=LINK_ID_BYTES)]
    urgent: bool
    """Whether to time the link even on a busy node."""


TIME: Method[TimingRequest, bool] = Method("pxd.link.time", TimingRequest, bool, limit=128)
"""Returns whether the called node was busy."""


@dataclass
class _Timing:
    """The timing of the path to a peer. It is valid for one pair of IP addresses, `hosts`, and for
    the peer's process that began at `started`."""

    hosts: tuple[str, str]
    started: float
    path: GroupPath = field(default_factory=GroupPath)
    addresses: object = None
    """The addresses of both nodes at the last timing: a new one may be a better cable."""
    was_idle: bool = False
    not_before: float = -math.inf
    """The earliest time for a retry, on trio's clock."""


class AllReduceProber:
    """Times all-reduces with nearby nodes, and takes part when they do.

    `publish` must put what `path_to` returns into this node's record.
    """

    def __init__(
        self,
        network: Libp2pNetwork,
        cluster: Cluster,
        is_busy: Callable[[], bool],
        publish: Callable[[], None],
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._has_work = is_busy
        self._publish = publish
        self._timings: dict[str, _Timing] = {}
        self._timing_lock = trio.Lock()
        """Held during a timing on either side, since two at once would disturb each other."""
        network.serve(TIME, self._serve_time)

    def path_to(self, peer: str) -> GroupPath:
        """Return the path to a member. Without a connection, the last one counts."""
        timing = self._timings.get(peer)
        hosts = self._network.hosts_of(peer)
        started = self._cluster.members[peer].record.started
        if timing is not None and hosts in (None, timing.hosts) and started == timing.started:
            return timing.path
        return self._network.group_path(peer)

    async def run(self) -> None:
        while True:
            changed = self._cluster.changed.event
            if not self._needs_timings():
                await changed.wait()
                continue
            await self.time_due_links()
            await trio.sleep(random.uniform(*CHECK_EVERY_S))

    async def time_due_links(self) -> None:
        """Time the paths that are new, or that were timed while a node was busy."""
        for peer, timing in self._refresh_peers().items():
            # A new path is timed even under load. One timed under load is repeated when idle.
            urgent = timing.addresses != self._addresses(peer)
            is_due = urgent or not (timing.was_idle or self._is_busy())
            if is_due and trio.current_time() >= timing.not_before:
                await self._update_timing(peer, timing, urgent=urgent)
        self._publish()

    def _needs_timings(self) -> bool:
        """Return whether this node's `--tp` exceeds its devices, so that groups span machines."""
        cluster = self._cluster
        has_models = bool(cluster.choice.names or (cluster.plan and cluster.plan.models))
        return has_models and cluster.record.tensor_parallel > max(1, len(cluster.record.devices))

    def _is_busy(self) -> bool:
        # The daemons of a group's other ranks see no requests, but their executors compute.
        busy_heads = {record.id for record in self._cluster.live_records() if record.running}
        is_loading = any(stage.state == "loading" for stage in self._cluster.record.stages)
        return (
            is_loading
            or self._has_work()
            or not busy_heads.isdisjoint(self._cluster.pipeline_peers)
        )

    def _addresses(self, peer: str) -> object:
        member = self._cluster.members.get(peer)
        return self._cluster.record.addresses, member.record.addresses if member else None

    def _rtt(self, peer: str) -> float:
        member = self._cluster.members.get(peer)
        return member.rtt if member and member.rtt else math.inf

    def _refresh_peers(self) -> dict[str, _Timing]:
        """Return the timings of the peers that this node must time, the nearest first.

        A peer with a new path or a new process gets a fresh entry.
        """
        cluster = self._cluster
        network = self._network
        current: dict[str, _Timing] = {}
        # The peers that report Wi-Fi on their side of the path to this node.
        wireless = {
            record.id
            for record in cluster.live_records()
            if any(link.peer == cluster.me and link.group.wireless for link in record.links)
        }
        self._timings = {
            peer: timing for peer, timing in self._timings.items() if peer in cluster.members
        }
        for record in sorted(cluster.live_records(), key=lambda record: self._rtt(record.id)):
            peer = record.id
            hosts = network.hosts_of(peer)
            path = network.group_path(peer)
            # The lesser id begins. Both nodes must be connected, and have devices to compute on.
            if not (peer > cluster.me and hosts and record.devices and cluster.record.devices):
                continue
            if not path.direct or path.wireless or peer in wireless or len(current) == MAX_PEERS:
                continue
            timing = self._timings.get(peer)
            if timing is None or (timing.hosts, timing.started) != (hosts, record.started):
                timing = self._timings[peer] = _Timing(hosts, record.started)
            current[peer] = timing
        return current

    async def _update_timing(self, peer: str, timing: _Timing, *, urgent: bool) -> None:
        """Time the path to a peer, and store the result, or when to retry, in `timing`."""
        addresses = self._addresses(peer)
        try:
            measured, was_busy = await self._measure_with_peer(peer, urgent=urgent)
        except* (NetworkError, GroupBroken) as errors:
            self._record_failure(peer, timing, errors.exceptions[0])
        else:
            log.debug("timed all-reduces with %s: %s", peer, measured)
            timing.not_before = trio.current_time()
            is_idle = not (was_busy or self._is_busy())
            # Other work can only make a path seem slower, so a faster result always counts.
            if is_idle or addresses != timing.addresses or measured.p90 < timing.path.p90:
                timing.path = measured
                timing.addresses = addresses
                timing.was_idle = is_idle

    async def _measure_with_peer(self, peer: str, *, urgent: bool) -> tuple[GroupPath, bool]:
        """Run the benchmark on both nodes. Return its result, and whether either node was busy."""
        request = TimingRequest(new_link_id(), urgent)
        was_busy = self._is_busy()
        was_peer_busy = False

        async def run_on_peer() -> None:
            nonlocal was_peer_busy
            was_peer_busy = await self._network.call(peer, TIME, request, timeout=TIMEOUT_S)

        async with self._timing_lock, trio.open_nursery() as nursery:
            nursery.start_soon(run_on_peer)
            measured = await self._run_benchmark(request.link_id, (self._cluster.me, peer), rank=0)
        return measured, was_busy or was_peer_busy

    def _record_failure(self, peer: str, timing: _Timing, error: Exception) -> None:
        log.debug("did not time all-reduces with %s: %s", peer, error)
        timing.not_before = trio.current_time() + RETRY_S
        is_blocked = isinstance(error, PeerUnreachable) or (
            isinstance(error, CallFailed) and error.code == "unreachable"
        )
        if is_blocked and peer in self._network.peers():
            timing.not_before += BLOCKED_RETRY_S
            # One failure does not end the group on a path that has worked.
            if not timing.path.p90:
                timing.path = GroupPath(direct=False)

    async def _serve_time(self, peer: str, request: TimingRequest) -> bool:
        busy = self._is_busy()
        if self._timing_lock.locked() or (busy and not request.urgent):
            raise CallFailed("busy", "it has other work")
        async with self._timing_lock:
            try:
                await self._run_benchmark(request.link_id, (peer, self._cluster.me), rank=1)
            except (NetworkError, GroupBroken) as error:
                raise CallFailed("broken", str(error)) from error
        return busy or self._is_busy()

    async def _run_benchmark(self, link_id: bytes, nodes: tuple[str, str], rank: int) -> GroupPath:
        """Open the link as `rank` and time all-reduces. Raises `NetworkError` or `GroupBroken`."""
        link = await open_link(self._network, link_id, nodes, rank)
        # The two ends of the link's only connection. They have a `host` only if it is trusted.
        here, there = link.spec.peers[0].here, link.spec.peers[0].there
        collective = SocketCollective(*link, timeout=SOCKET_TIMEOUT_S)
        try:
            with trio.move_on_after(TIMEOUT_S):
                times = await trio.to_thread.run_sync(
                    time_all_reduces, collective, abandon_on_cancel=True
                )
                return GroupPath(
                    direct=True,
                    wireless=here.wireless or there.wireless,
                    median=times.median,
                    p90=times.p90,
                    bandwidth=times.bandwidth,
                    trusted=bool(here.host),
                    rdma=bool(here.rdma_device and there.rdma_device),
                )
            raise GroupBroken(f"it took more than {TIMEOUT_S:g} s")
        finally:
            # This also ends a thread that was abandoned.
            collective.abort()
