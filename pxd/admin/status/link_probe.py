"""Measures the links to the most important nodes, and puts the results into this node's record.

Round trips come from membership's pings. Bandwidths are measured while this node is idle.

The planner uses both to place stages. *Partners*, the nodes that share a pipeline with this one,
are measured first. A bandwidth of 0 means "not measured yet".
"""

import logging
import random
from typing import NamedTuple

import trio

from pxd.cluster.records import MAX_LINKS, PeerLink
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.measure.bandwidth import BandwidthProber, Interrupted
from pxd.p2p.network import NetworkError
from pxd.serving.cluster_state.view import Cluster
from pxd.store.store import Store

log = logging.getLogger(__name__)

FIRST_PROBE_S = 1.0
"""Pause before a probe while this node has published no links: the first plan with it needs
them."""
PROBE_EVERY_S = (5.0, 15.0)
"""Range of the random pause before each probe, which measures one link at most."""
MEASURED_FOR_S = 600.0
FAILED_FOR_S = 60.0
"""Time until a link is measured again, after a success and after a failure."""
MIN_CHANGE = 0.3
MIN_CHANGE_S = 0.001
"""The relative change of a measurement that is worth publishing. A round trip must also change
by `MIN_CHANGE_S`, since daemons themselves take a millisecond or two."""
UNREACHABLE_S = 20.0
"""How long a member must be alive and unconnected for its link to count as missing. That leaves
time for a dial that fails, and for one through a relay."""


class _Measurement(NamedTuple):
    """The last measurement of a link: the remote host, GB/s, and when to measure again."""

    host: str
    gb_per_s: float = 0.0
    due_at: float = 0.0


class LinkProber:
    """Measures links to other nodes while `run` runs."""

    def __init__(self, network: Libp2pNetwork, cluster: Cluster, models: Store) -> None:
        self._network = network
        self._cluster = cluster
        self._models = models
        self._measurements: dict[str, _Measurement] = {}
        self._unconnected_since: dict[str, float] = {}
        self.meter = BandwidthProber(network, self._is_busy)
        network.on_peer(self._on_peer)

    def _on_peer(self, peer: str, up: bool) -> None:
        """Count each connection at once: rounds may miss all those of a link that flaps."""
        if up and peer in self._unconnected_since:
            del self._unconnected_since[peer]
            self._publish_unreachable()

    def _is_busy(self) -> bool:
        loading = any(stage.state == "loading" for stage in self._cluster.record.stages)
        return loading or self._models.is_transferring or self._cluster.is_busy

    async def run(self) -> None:
        """Publish changed links, and measure one bandwidth per round, until cancelled."""
        while True:
            is_first_probe = not self._cluster.record.links
            await trio.sleep(FIRST_PROBE_S if is_first_probe else random.uniform(*PROBE_EVERY_S))
            self._reconcile_connections()
            self._publish_unreachable()
            links = self._build_links()
            if _is_worth_publishing(self._cluster.record.links, links):
                self._cluster.update(links=links)
            # Skip the first round, or nodes that start together would all measure at once.
            if not is_first_probe:
                await self._measure_next_due(links)

    async def _measure_next_due(self, links: tuple[PeerLink, ...]) -> None:
        """Measure the most overdue link, preferring those within this node's pipelines."""
        measurements = self._measurements
        partners = self._cluster.pipeline_peers
        now = trio.current_time()
        due_peers = [
            link.peer
            for link in links
            if link.peer in measurements and measurements[link.peer].due_at <= now
        ]
        if due_peers and not self._is_busy():
            next_peer = min(
                due_peers, key=lambda peer: (peer not in partners, measurements[peer].due_at, peer)
            )
            await self._measure(next_peer)

    def _reconcile_connections(self) -> None:
        """Schedule a new measurement if the path to a node has changed. The old value counts until
        then, as a node that is always busy never measures."""
        members = self._cluster.members
        known = self._measurements
        self._measurements = {peer: last for peer, last in known.items() if peer in members}
        for peer in members:
            host = self._network.host_of(peer)
            last = known.get(peer)
            if host is not None and (last is None or last.host != host):
                self._measurements[peer] = _Measurement(host, last.gb_per_s if last else 0.0)

    def _publish_unreachable(self) -> None:
        cluster = self._cluster
        now = trio.current_time()
        self._unconnected_since = {
            peer: self._unconnected_since.get(peer, now)
            for peer, member in sorted(cluster.members.items())
            if member.state == "alive"
            and peer != cluster.me
            and self._network.host_of(peer) is None
        }
        waited = self._unconnected_since.items()
        unreachable = tuple(peer for peer, since in waited if now - since >= UNREACHABLE_S)
        cluster.update(unreachable=unreachable[:MAX_LINKS])

    def _build_links(self) -> tuple[PeerLink, ...]:
        """Return the links to live nodes, as many as fit: first to partners in pipelines, then to
        the nearest."""
        partners = self._cluster.pipeline_peers
        published = {link.peer for link in self._cluster.record.links}

        def sort_key(link: PeerLink) -> tuple[bool, float, str]:
            # Keep listed links unless others are clearly nearer, so that equals do not alternate.
            distance = link.rtt_s
            if link.peer in published:
                distance *= 1 - MIN_CHANGE
            return link.peer not in partners, distance, link.peer

        links = [
            PeerLink(
                peer,
                member.rtt,
                self._measurements[peer].gb_per_s if peer in self._measurements else 0.0,
            )
            for peer, member in self._cluster.members.items()
            if member.is_live and member.rtt is not None and peer != self._cluster.me
        ]
        top_links = sorted(links, key=sort_key)[:MAX_LINKS]
        # A fixed order lets `_is_worth_publishing` compare old and new links pairwise.
        return tuple(sorted(top_links, key=lambda link: link.peer))

    async def _measure(self, peer: str) -> None:
        last = self._measurements[peer]
        try:
            gbs = await self.meter.measure(peer)
            pause = MEASURED_FOR_S
        except (NetworkError, Interrupted) as error:
            log.debug("did not measure the link to %s: %s", peer, error)
            gbs = last.gb_per_s
            pause = FAILED_FOR_S
        self._measurements[peer] = _Measurement(last.host, gbs, trio.current_time() + pause)


def _is_worth_publishing(published: tuple[PeerLink, ...], now: tuple[PeerLink, ...]) -> bool:
    """Whether the change is worth a new record, which travels to every node."""
    return [link.peer for link in published] != [link.peer for link in now] or any(
        abs(new.rtt_s - old.rtt_s) > max(MIN_CHANGE * old.rtt_s, MIN_CHANGE_S)
        or abs(new.bandwidth_gbs - old.bandwidth_gbs) > MIN_CHANGE * old.bandwidth_gbs
        for old, new in zip(published, now, strict=True)
    )
