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
    # The rank at the other end of each socket, and a label that both ends derive for the socket.
    wanted: list[tuple[int, object]] = [
        (other_rank, sorted((rank, other_rank)))
        for other_rank in range(num_ranks)
        if other_rank != rank
    ]
    if ring:
        previous_rank = (rank - 1) % num_ranks
        next_rank = (rank + 1) % num_ranks
        # A ring socket is labeled with the rank that it leaves, so two ranks still get two sockets.
        wanted += [(previous_rank, previous_rank), (next_rank, rank)]
    opened: dict[int, BareSocket] = {}
    errors: list[NetworkError] = []

    async def connect(index: int, other_rank: int, label: object) -> None:
        # Both ends compute the same digest, by which `open_socket` pairs their calls.
        digest = hashlib.sha256(msgspec.msgpack.encode((link_id, nodes, label))).digest()
        try:
            opened[index] = await network.open_socket(nodes[other_rank], digest, certificate)
        except NetworkError as error:
            errors.append(error)
            nursery.cancel_scope.cancel()

    try:
        with trio.move_on_after(LINK_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for index, (other_rank, label) in enumerate(wanted):
                    nursery.start_soon(connect, index, other_rank, label)
        missing = [
            other_rank for index, (other_rank, _) in enumerate(wanted) if index not in opened
        ]
        if missing:
            if errors:
                raise errors[0]
            raise CallTimeout(f"no link to {names[missing[0]]} within {LINK_TIMEOUT_S:g} s")
    except BaseException:
        for bare_socket in opened.values():
            bare_socket.socket.close()
        raise
    ends = [opened[index] for index in range(len(wanted))]
    peers = tuple(
        LinkPeer(
            other_rank,
            # Ranks on one node share a socket pair, and need no TLS.
            b"" if nodes[other_rank] == nodes[rank] else end.certificate,
            end.dialled,
            end.here,
            end.there,
            names[other_rank],
        )
        for (other_rank, _), end in zip(wanted, ends, strict=True)
    )
    mesh_peers = peers[: num_ranks - 1]
    ring_peers = peers[num_ranks - 1 :]
    spec = LinkSpec(rank, private_key, certificate, mesh_peers, ring_peers)
    return OpenLink(spec, tuple(end.socket for end in ends))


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
