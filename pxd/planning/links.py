"""Looks up round-trip times and bandwidths between nodes.

Lookups also take the ids of a node's devices (offers). A group is a tensor-parallel group, whose
all-reduces are measured separately from the hops between stages.
"""

from collections.abc import Iterable

import msgspec

from pxd.planning.model import DeviceOffer, NodeId, Seconds, Speed

DEFAULT_RTT_S = 0.001
DEFAULT_BANDWIDTH = 0.117
"""GB/s: what gigabit Ethernet leaves over for payload."""
HOP_S = 0.0004
"""Seconds for framing, encryption and waking up at every hop, whatever the network."""
LOCAL_HOP_S = 0.0002
LOCAL_BANDWIDTH = 1.0
"""Seconds and GB/s from one device of a node to another, through the daemon."""
_LOCAL_RTT_S = 1e-6
ALL_REDUCE_S = 30e-6
"""What an all-reduce over TLS takes beside the network."""
TOKEN_BYTES = 8 << 10
"""The size of the all-reduces that nodes time: 2,048 numbers in float32."""


class GroupPath(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The path that a group's link between two nodes would take. Times are 0 until measured."""

    direct: bool = True
    """False if a relay is in between, or if neither can reach the other's data port."""
    wireless: bool = False
    """Whether an end is on Wi-Fi."""
    median: Seconds = 0.0
    """The median time of an all-reduce of `TOKEN_BYTES` between two ranks, over TLS."""
    p90: Seconds = 0.0
    bandwidth: Speed = 0.0
    """GB/s in each direction at once, in all-reduces of a prompt's size."""
    trusted: bool = False
    """Whether both owners have declared it trusted. Known once it is measured."""
    rdma: bool = False
    """Whether it is trusted, and both ends have RDMA on it."""

    @property
    def is_measured(self) -> bool:
        return self.p90 != 0

    def merge_pessimistically(self, other: "GroupPath") -> "GroupPath":
        """Combine what both ends say. A measurement by one of them counts for both."""
        timed = [path for path in (self, other) if path.is_measured] or [self]
        return GroupPath(
            self.direct and other.direct,
            self.wireless or other.wireless,
            max(path.median for path in timed),
            max(path.p90 for path in timed),
            min(path.bandwidth for path in timed),
            all(path.trusted for path in timed),
            all(path.rdma for path in timed),
        )


class Link(msgspec.Struct, frozen=True, array_like=True, order=True):
    """From node `a` to node `b`: `rtt` in seconds, `bandwidth` in GB/s; 0 means not measured."""

    a: NodeId
    b: NodeId
    rtt: Seconds = 0.0
    bandwidth: Speed = 0.0
    group: GroupPath = GroupPath()


class Links:
    """Looks links up. One measured in one direction only counts for both.

    An unmeasured pair is assumed to be as slow as the slowest measured one, and no
    better than gigabit Ethernet.
    """

    def __init__(self, links: Iterable[Link] = (), offers: Iterable[DeviceOffer] = ()) -> None:
        """All `offers` of one node share its links."""
        links = sorted(links)
        # Device 0 needs no entry, since its id is that of its node.
        self._node_by_device = {offer.id: offer.node for offer in offers if offer.device}
        self._rtt = _both_ways({(link.a, link.b): link.rtt for link in links if link.rtt})
        self._bandwidth = _both_ways(
            {(link.a, link.b): link.bandwidth for link in links if link.bandwidth}
        )
        self._group = {(link.a, link.b): link.group for link in links}
        self._unmeasured_rtt = max([DEFAULT_RTT_S, *self._rtt.values()])
        self._unmeasured_bandwidth = min([DEFAULT_BANDWIDTH, *self._bandwidth.values()])
        self.is_uniform = not (self._rtt or self._bandwidth or self._node_by_device)
        """Whether all pairs are alike: nothing is measured, and no node has a second device."""

    def rtt(self, a: str, b: str) -> float:
        """Seconds between two nodes, there and back."""
        machine_a, machine_b = self._machines_of(a, b)
        if machine_a == machine_b and a != b:
            return _LOCAL_RTT_S
        return self._rtt.get((machine_a, machine_b), self._unmeasured_rtt)

    def transfer_seconds(self, a: str, b: str, size: float) -> float:
        """Seconds until `size` bytes sent by `a` have arrived at `b`."""
        if a == b:
            return 0.0
        pair = self._machines_of(a, b)
        if pair[0] == pair[1]:
            return LOCAL_HOP_S + size / (LOCAL_BANDWIDTH * 1e9)
        bandwidth = self._bandwidth.get(pair, self._unmeasured_bandwidth)
        return HOP_S + self._rtt.get(pair, self._unmeasured_rtt) / 2 + size / (bandwidth * 1e9)

    def assumed_path(self, a: str, b: str) -> GroupPath:
        """`group_path`, with times that follow from the round trip where none were measured."""
        path = self.group_path(a, b)
        seconds = self.rtt(a, b) / 2 + ALL_REDUCE_S
        bandwidth = self._bandwidth.get(self._machines_of(a, b), self._unmeasured_bandwidth)
        if path.is_measured:
            return path
        return msgspec.structs.replace(path, p90=seconds, bandwidth=bandwidth)

    def group_path(self, a: str, b: str) -> GroupPath:
        """What two nodes know about the path between them; nothing for two devices of one node."""
        a, b = self._machines_of(a, b)
        return self._group.get((a, b), GroupPath()).merge_pessimistically(
            self._group.get((b, a), GroupPath())
        )

    def _machines_of(self, a: str, b: str) -> tuple[str, str]:
        return self._node_by_device.get(a, a), self._node_by_device.get(b, b)


def _both_ways(table: dict[tuple[str, str], float]) -> dict[tuple[str, str], float]:
    """Add the reverse of each pair, unless it has a value of its own."""
    return {(b, a): value for (a, b), value in table.items()} | table
