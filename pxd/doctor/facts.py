"""Collects the facts about the cluster that the doctor's checks use."""

from collections.abc import Mapping
from ipaddress import ip_address

import msgspec
import trio

from pxd.api_types.status import ClusterStatus
from pxd.cluster.membership.member_list import Member
from pxd.cluster.membership.messages import MemberState
from pxd.cluster.records import NodeRecord
from pxd.p2p.address.announced import parse_announced
from pxd.p2p.address.multiaddrs import parse_peer_addresses
from pxd.p2p.address.own_addresses import LocalAddress, Medium, local_addresses
from pxd.p2p.connect.refusals import Refusal
from pxd.p2p.discovery.mdns import DiscoveryStatus
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.nat.dial_back import drop_relayed_addresses
from pxd.settings import Settings, is_loopback
from pxd.views.formats import disambiguate_names


class Peer(msgspec.Struct, frozen=True):
    """Another member of the cluster, as this node sees it."""

    id: str
    name: str
    """The node's name, made unique within the cluster."""
    record: NodeRecord
    state: MemberState
    seconds_in_state: float
    """How many seconds the peer has been in this state."""
    host: str | None = None
    """The remote address of the connection to the peer; None if there is no connection."""
    rtt: float | None = None
    """In seconds; None if not measured."""
    bandwidth: float | None = None
    """In GB/s; None if not measured."""
    relayed: bool = False
    is_local: bool = False
    """Whether the peer runs on this machine."""

    @property
    def live(self) -> bool:
        return self.state in ("alive", "suspect")

    @property
    def hosts(self) -> set[str]:
        return hosts_of(self.record)


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of what this node knows about itself and its cluster."""

    own_record: NodeRecord
    settings: Settings
    status: ClusterStatus
    peers: tuple[Peer, ...]
    """All other members."""
    interfaces: tuple[LocalAddress, ...]
    """This machine's IPv4 addresses, without loopback."""
    ports: tuple[int, int]
    """The listen port and the data port."""
    refusals: tuple[Refusal, ...]
    discovered: DiscoveryStatus

    @property
    def live_peers(self) -> list[Peer]:
        return [peer for peer in self.peers if peer.live]

    @property
    def connected_peers(self) -> list[Peer]:
        return [peer for peer in self.live_peers if peer.host is not None]

    def name(self, peer: str) -> str:
        """Return a member's name, or the end of a stranger's peer id."""
        if peer == self.own_record.id:
            return "this machine"
        for member in self.peers:
            if member.id == peer:
                return member.name
        return f"~{peer[-5:]}"


def hosts_of(record: NodeRecord) -> set[str]:
    """Return the IP addresses of a node itself, without those of its relays."""
    return {
        address.host
        for address in parse_peer_addresses(record.id, drop_relayed_addresses(record.addresses))
    }


def list_interfaces() -> tuple[LocalAddress, ...]:
    """Return this machine's IPv4 addresses, without loopback."""
    addresses = []
    for local in local_addresses():
        ip = ip_address(local.host)
        if ip.version == 4 and not ip.is_loopback:
            addresses.append(local)
    return tuple(addresses)


def is_virtual_interface(interface: LocalAddress) -> bool:
    """Whether an interface is a tunnel, or on a network inside this machine."""
    return interface.is_host_internal or interface.medium is Medium.TUNNEL


def gather_facts(
    network: Libp2pNetwork,
    members: Mapping[str, Member],
    status: ClusterStatus,
    settings: Settings,
) -> Facts:
    """Take a snapshot of this node's view of the cluster, without any network traffic."""
    own_record = members[network.peer_id].record
    # An announced address does not identify this machine: all behind one router share it.
    own_hosts = hosts_of(own_record) - {
        address.host for address in parse_announced(settings.announce)
    }
    names = disambiguate_names({peer: member.record.name for peer, member in members.items()})
    relayed = network.relayed()
    bandwidths = {
        link.peer: link.bandwidth_gbs for link in own_record.links if link.bandwidth_gbs > 0
    }
    peers = []
    for peer, member in members.items():
        if peer == network.peer_id:
            continue
        host = network.host_of(peer)
        peers.append(
            Peer(
                id=peer,
                name=names[peer],
                record=member.record,
                state=member.state,
                seconds_in_state=trio.current_time() - member.since,
                host=host,
                rtt=member.rtt,
                bandwidth=bandwidths.get(peer),
                relayed=peer in relayed,
                is_local=host is not None and (host in own_hosts or is_loopback(host)),
            )
        )
    return Facts(
        own_record=own_record,
        settings=settings,
        status=status,
        peers=tuple(sorted(peers, key=lambda peer: (peer.name, peer.id))),
        interfaces=list_interfaces(),
        ports=network.ports(),
        refusals=network.refusals(),
        discovered=network.discovery(),
    )
