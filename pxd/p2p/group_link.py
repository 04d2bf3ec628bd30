"""Connects the ranks of a tensor-parallel group with each other, for their executors.

The daemons of all ranks call `open_link` at about the same time. Each gets bare sockets and the
certificates to expect on them, and passes both to its executor, where TLS begins.

A *link* is the whole set of sockets: one between each pair of ranks and, for a ring all-reduce,
another between each pair of neighbors.
"""

import datetime
import hashlib
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from pxd.p2p.network import BareSocket, CallTimeout, Network, NetworkError
from pxd.wire import LinkPeer, LinkSpec

LINK_ID_BYTES = 16
LINK_TIMEOUT_S = 20.0


class OpenLink(NamedTuple):
    """One rank's end of a link, with a socket for each of `spec.peers` and `spec.ring`."""

    spec: LinkSpec
    sockets: tuple[socket.socket, ...]

    def close(self) -> None:
        """Shut the sockets down, so that an executor that holds copies of them fails at once."""
        for sock in self.sockets:
            with suppress(OSError):  # It has ended already.
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()


def new_link_id() -> bytes:
    """Return a random id for one attempt to link. One rank creates it and sends it to the rest."""
    return os.urandom(LINK_ID_BYTES)


async def open_link(
    network: Network,
    link_id: bytes,
    nodes: Sequence[str],
    rank: int,
    *,
    ring: bool = False,
    names: Sequence[str] = (),
) -> OpenLink:
    """Connect `rank` with all other ranks, and for a `ring` once more with its two neighbors.

    `nodes` has the peer id of each rank, and `names` its name in errors. Raises `NetworkError`.
    """
    private_key, certificate = _new_certificate()
    num_ranks = len(nodes)
    names = names or [f"rank {number}" for number in range(num_ranks)]
    plans = _plan_mesh_sockets(rank, num_ranks)
    num_mesh_sockets = len(plans)
    if ring:
        plans += _plan_ring_sockets(rank, num_ranks)
    sockets = await _open_sockets(network, link_id, nodes, names, plans, certificate)

    peers = []
    for plan, end in zip(plans, sockets, strict=True):
        # Ranks on one node share a socket pair, and need no TLS.
        is_same_node = nodes[plan.peer_rank] == nodes[rank]
        peer_certificate = b"" if is_same_node else end.certificate
        name = names[plan.peer_rank]
        peers.append(
            LinkPeer(plan.peer_rank, peer_certificate, end.dialled, end.here, end.there, name)
        )
    mesh_peers = tuple(peers[:num_mesh_sockets])
    ring_peers = tuple(peers[num_mesh_sockets:])
    spec = LinkSpec(rank, private_key, certificate, mesh_peers, ring_peers)
    return OpenLink(spec, tuple(end.socket for end in sockets))


class _SocketPlan(NamedTuple):
    peer_rank: int
    label: list[int] | int
    """Identifies the socket within its link. Both ends derive the same label."""


def _plan_mesh_sockets(rank: int, num_ranks: int) -> list[_SocketPlan]:
    """Plan one socket to every other rank, labeled with the pair of ranks."""
    return [
        _SocketPlan(peer_rank, label=sorted((rank, peer_rank)))
        for peer_rank in range(num_ranks)
        if peer_rank != rank
    ]


def _plan_ring_sockets(rank: int, num_ranks: int) -> list[_SocketPlan]:
    """Plan the sockets from the previous rank and to the next one.

    Each is labeled with the rank where it starts, so that a ring of two still gets two sockets.
    """
    previous_rank = (rank - 1) % num_ranks
    next_rank = (rank + 1) % num_ranks
    return [_SocketPlan(previous_rank, label=previous_rank), _SocketPlan(next_rank, label=rank)]


async def _open_sockets(
    network: Network,
    link_id: bytes,
    nodes: Sequence[str],
    names: Sequence[str],
    plans: list[_SocketPlan],
    certificate: bytes,
) -> list[BareSocket]:
    """Open a socket for each plan, in parallel. If any fails, close the others and raise."""
    opened: dict[int, BareSocket] = {}
    errors: list[NetworkError] = []

    async def connect(index: int, plan: _SocketPlan) -> None:
        # Both ends compute the same key, by which `open_socket` pairs their calls.
        key = hashlib.sha256(msgspec.msgpack.encode((link_id, nodes, plan.label))).digest()
        try:
            opened[index] = await network.open_socket(nodes[plan.peer_rank], key, certificate)
        except NetworkError as error:
            errors.append(error)
            nursery.cancel_scope.cancel()

    try:
        with trio.move_on_after(LINK_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for index, plan in enumerate(plans):
                    nursery.start_soon(connect, index, plan)
        if errors:
            raise errors[0]
        for index, plan in enumerate(plans):
            if index not in opened:
                raise CallTimeout(f"no link to {names[plan.peer_rank]} within {LINK_TIMEOUT_S:g} s")
    except BaseException:
        for bare_socket in opened.values():
            bare_socket.socket.close()
        raise
    return [opened[index] for index in range(len(plans))]


def _new_certificate() -> tuple[bytes, bytes]:
    """Return a key (PEM) and its certificate (DER), which is valid whatever a node's clock says."""
    key = Ed25519PrivateKey.generate()
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, os.urandom(16).hex())])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(datetime.datetime(1970, 1, 1))
        .not_valid_after(datetime.datetime(9999, 12, 31))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, None)
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return private, certificate.public_bytes(Encoding.DER)
