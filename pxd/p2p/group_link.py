"""Connects the ranks of a group with each other, for their executors.

The daemons of all ranks call `open_link` at about the same time. Each gets bare sockets and the
certificates to expect on them, and passes both to its executor, where TLS begins.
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
        """End the link, also in an executor that has got the sockets: its calls fail at once."""
        for each in self.sockets:
            with suppress(OSError):  # It has ended already.
                each.shutdown(socket.SHUT_RDWR)
            each.close()


def new_link_id() -> bytes:
    """One rank draws this and tells the others. Each attempt to link needs a new one."""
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
    """Connect `rank` with all other ranks, and for a `ring` once more with its two neighbours.
    `nodes` has the node of each rank, and `names` what errors call it. Raises `NetworkError`."""
    key, certificate = _new_certificate()
    size = len(nodes)
    names = names or [f"rank {number}" for number in range(size)]
    # The rank at the other end of each socket, and what both ends call it.
    wanted: list[tuple[int, object]] = [(n, sorted((rank, n))) for n in range(size) if n != rank]
    if ring:
        previous = (rank - 1) % size
        wanted += [(previous, previous), ((rank + 1) % size, rank)]
    found: dict[int, BareSocket] = {}
    errors: list[NetworkError] = []

    async def connect(index: int, other: int, name: object) -> None:
        digest = hashlib.sha256(msgspec.msgpack.encode((link_id, nodes, name))).digest()
        try:
            found[index] = await network.open_socket(nodes[other], digest, certificate)
        except NetworkError as error:
            errors.append(error)
            nursery.cancel_scope.cancel()

    try:
        with trio.move_on_after(LINK_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for index, (other, name) in enumerate(wanted):
                    nursery.start_soon(connect, index, other, name)
        if missing := [other for index, (other, _) in enumerate(wanted) if index not in found]:
            late = CallTimeout(f"no link to {names[missing[0]]} within {LINK_TIMEOUT_S:g} s")
            raise errors[0] if errors else late
    except BaseException:
        for each in found.values():
            each.socket.close()
        raise
    ends = [found[index] for index in range(len(wanted))]
    peers = tuple(
        LinkPeer(
            other,
            b"" if nodes[other] == nodes[rank] else end.certificate,
            end.dialled,
            end.here,
            end.there,
            names[other],
        )
        for (other, _), end in zip(wanted, ends, strict=True)
    )
    spec = LinkSpec(rank, key, certificate, peers[: size - 1], peers[size - 1 :])
    return OpenLink(spec, tuple(end.socket for end in ends))


def _new_certificate() -> tuple[bytes, bytes]:
    """A key (PEM) and its certificate (DER), which is valid whatever a node's clock says."""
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
