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
    """One rank's end of a link, with a socket for each of `spec.peers`."""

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
    timeout: float = LINK_TIMEOUT_S,
) -> OpenLink:
    """Connect `rank` with all other ranks; `nodes` has the node of each. Raises `NetworkError`."""
    key, certificate = _new_certificate()
    found: dict[int, BareSocket] = {}
    errors: list[NetworkError] = []

    async def connect(other: int, port: int) -> None:
        pair = msgspec.msgpack.encode((link_id, nodes, sorted((rank, other))))
        try:
            found[other] = await network.open_socket(
                nodes[other], hashlib.sha256(pair).digest(), certificate, port
            )
        except NetworkError as error:
            errors.append(error)
            nursery.cancel_scope.cancel()

    others = [other for other in range(len(nodes)) if other != rank]
    try:
        # The port stays taken until all ranks on this machine have one.
        with _take_port() as taken, trio.move_on_after(timeout):
            async with trio.open_nursery() as nursery:
                for other in others:
                    nursery.start_soon(connect, other, taken.getsockname()[1])
        if missing := [other for other in others if other not in found]:
            late = CallTimeout(f"no link to {nodes[missing[0]]} within {timeout:g} s")
            raise errors[0] if errors else late
    except BaseException:
        for each in found.values():
            each.socket.close()
        raise
    peers = tuple(
        LinkPeer(
            other,
            b"" if nodes[other] == nodes[rank] else found[other].certificate,
            found[other].dialled,
            found[other].here,
            found[other].there,
        )
        for other in others
    )
    spec = LinkSpec(rank, key, certificate, peers)
    return OpenLink(spec, tuple(found[other].socket for other in others))


def _take_port() -> socket.socket:
    try:
        taken = socket.socket()
        taken.bind(("", 0))
    except OSError as error:
        raise NetworkError(f"no port is free: {error}") from error
    return taken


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
