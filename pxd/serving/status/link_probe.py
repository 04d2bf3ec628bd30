"""Measures the links to the most important nodes, and puts the results into this node's record.

Round trips come from membership's pings. Bandwidths are measured while this node is idle.
"""

import logging
import random
from typing import NamedTuple

import trio

from pxd.cluster.records import MAX_LINKS, PeerLink
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.measure.bandwidth import BandwidthProber, Interrupted
from pxd.p2p.network import NetworkError
from pxd.serving.cluster import Cluster
from pxd.serving.models.manager import ModelManager

log = logging.getLogger("pxd.serving.survey")

FIRST_LOOK_S = 1.0
"""Pause before a look while this node has told of no links: the first plan with it needs them."""
LOOK_EVERY_S = (5.0, 15.0)
"""Range of the random pause before each look, which measures one link at most."""
MEASURED_FOR_S, FAILED_FOR_S = 600.0, 60.0
"""Time until a link is measured again, after a success and after a failure."""
MOVED, MIN_MOVED_S = 0.3, 0.001
"""The relative change of a figure that is worth telling the cluster. A round trip must also change
by `MIN_MOVED_S`, since daemons themselves take a millisecond or two."""


class _Way(NamedTuple):
    """The last measurement of a link: the remote host, GB/s, and when to measure again."""

    host: str
    gbs: float = 0.0
    due: float = 0.0


class LinkProber:
    """Measures links to other nodes while `run` runs."""

    def __init__(self, network: Libp2pNetwork, cluster: Cluster, shelf: ModelManager) -> None:
        self._network = network
        self._cluster = cluster
        self._shelf = shelf
        self._ways: dict[str, _Way] = {}
        self.meter = BandwidthProber(network, self._is_busy)

    def _is_busy(self) -> bool:
        loading = any(stage.state == "loading" for stage in self._cluster.record.stages)
        return loading or self._shelf.sharing or self._cluster.works

    async def run(self) -> None:
        while True:
            first = not self._cluster.record.links
            await trio.sleep(FIRST_LOOK_S if first else random.uniform(*LOOK_EVERY_S))
            self._follow_connections()
            links = self._links()
            if _have_moved(self._cluster.record.links, links):
                self._cluster.update(links=links)
            if first:
                # All new nodes at once would measure each other.
                continue
            ways, partners, now = self._ways, self._cluster.partners, trio.current_time()
            due = [link.peer for link in links if link.peer in ways and ways[link.peer].due <= now]
            if due and not self._is_busy():
                await self._measure(min(due, key=lambda p: (p not in partners, ways[p].due, p)))

    def _follow_connections(self) -> None:
        """Schedule a new measurement if the path to a node has changed. The old figure counts until
        then, as a node that is always busy never measures."""
        members, known = self._cluster.members, self._ways
        self._ways = {peer: way for peer, way in known.items() if peer in members}
        for peer in members:
            host, way = self._network.host_of(peer), known.get(peer)
            if host is not None and (way is None or way.host != host):
                self._ways[peer] = _Way(host, way.gbs if way else 0.0)

    def _links(self) -> tuple[PeerLink, ...]:
        """The links to live nodes, as many as fit: first to partners in pipelines, then to the
        nearest."""
        partners, told = self._cluster.partners, {link.peer for link in self._cluster.record.links}

        def rank(link: PeerLink) -> tuple[bool, float, str]:
            # Keep listed links unless others are clearly nearer, so that equals do not alternate.
            distance = link.rtt * (1 - MOVED * (link.peer in told))
            return link.peer not in partners, distance, link.peer

        there = [
            PeerLink(peer, member.rtt, self._ways[peer].gbs if peer in self._ways else 0.0)
            for peer, member in self._cluster.members.items()
            if member.live and member.rtt is not None and peer != self._cluster.me
        ]
        return tuple(sorted(sorted(there, key=rank)[:MAX_LINKS], key=lambda link: link.peer))

    async def _measure(self, peer: str) -> None:
        way = self._ways[peer]
        try:
            gbs, pause = await self.meter.measure(peer), MEASURED_FOR_S
        except (NetworkError, Interrupted) as error:
            log.debug("did not measure the link to %s: %s", peer, error)
            gbs, pause = way.gbs, FAILED_FOR_S
        self._ways[peer] = _Way(way.host, gbs, trio.current_time() + pause)


def _have_moved(told: tuple[PeerLink, ...], now: tuple[PeerLink, ...]) -> bool:
    """Whether the change is worth a new record, which travels to every node."""
    return [link.peer for link in told] != [link.peer for link in now] or any(
        abs(new.rtt - old.rtt) > max(MOVED * old.rtt, MIN_MOVED_S)
        or abs(new.bandwidth - old.bandwidth) > MOVED * old.bandwidth
        for old, new in zip(told, now, strict=True)
    )
