"""Turns a byte stream into an encrypted libp2p connection with multistream, Noise and Yamux.

The wire format and the cryptography are libp2p's. Its Swarm and BasicHost are not used, because
their defaults and their error handling cannot be made safe from outside.

The two ends agree on Noise with multistream-select. Its handshake authenticates both peer ids and
starts encryption. They then agree on Yamux, which multiplexes streams. A `session` here is
py-libp2p's untyped Noise session.
"""

import logging
import os
import socket
from typing import Any, cast

import trio
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import X25519PrivateKey
from libp2p.peer.id import ID
from libp2p.security.noise.transport import PROTOCOL_ID
from libp2p.security.noise.transport import Transport as NoiseTransport

from pxd.p2p.address.multiaddrs import host_from_sockaddr
from pxd.p2p.transport import tcp
from pxd.p2p.transport.multistream import accept_protocol, select_protocol
from pxd.p2p.transport.yamux import StreamClosed, YamuxStream

NOISE = str(PROTOCOL_ID)
YAMUX = "/yamux/1.0.0"
READ_AHEAD = 64 * 1024
HANDSHAKE_HASH_BYTES = 32

# libp2p logs a traceback for every refused or broken connection; pxd logs the reasons itself.
if "LIBP2P_DEBUG" not in os.environ:
    logging.getLogger("libp2p").setLevel(logging.CRITICAL)


class TcpStream:
    """A trio socket. Once it has ended, reads and writes raise `StreamClosed`."""

    def __init__(self, stream: trio.SocketStream) -> None:
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._stream = stream
        self._buffer = bytearray()
        self.local_host = host_from_sockaddr(stream.socket.getsockname())

    async def read(self, count: int) -> bytes:
        """Return exactly `count` bytes."""
        while len(self._buffer) < count:
            try:
                data = await self._stream.receive_some(READ_AHEAD)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise StreamClosed(str(error)) from error
            if not data:
                raise StreamClosed("the peer closed the connection")
            self._buffer += data
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data

    async def write(self, data: bytes) -> None:
        view = memoryview(data)
        try:
            while len(view):
                num_sent = await tcp.send_some(self._stream.socket, view, tcp.CONTROL_MSS)
                view = view[num_sent:]
        except (OSError, trio.ClosedResourceError) as error:
            raise StreamClosed(str(error)) from error
        # Let other tasks run, however much is sent.
        await trio.lowlevel.checkpoint()

    def reset(self) -> None:
        """Close the socket at once. Blocked operations raise."""
        self._stream.socket.close()


Transport = TcpStream | YamuxStream
"""What a connection runs on: a socket, or a stream through a relay."""


class NoiseConnection:
    """A connection after the Noise handshake, as `Yamux` needs it. `peer` is authenticated.

    `binding` is the hash of the whole handshake, which both ends share and no other session has.
    """

    def __init__(self, session: Any, stream: Transport) -> None:
        self.peer = str(session.get_remote_peer())
        self.binding = handshake_hash(session)
        self._session = session
        self._stream = stream

    async def read(self) -> bytes:
        return cast(bytes, await self._session.read())

    async def write(self, data: bytes) -> None:
        await self._session.write(data)

    def abort(self) -> None:
        self._stream.reset()

    @property
    def local_host(self) -> str:
        """This machine's IP address at this end, with its zone; empty if there is none."""
        return getattr(self._stream, "local_host", "")


class Libp2pIdentity:
    """Holds this node's libp2p keys, and turns byte streams into authenticated connections."""

    def __init__(self, seed: bytes) -> None:
        keys = create_new_key_pair(seed)
        self.peer_id = str(ID.from_pubkey(keys.public_key))
        self._noise = NoiseTransport(keys, noise_privkey=X25519PrivateKey.new())

    async def secure_outbound(self, stream: Transport, peer: str) -> NoiseConnection:
        """Run the Noise handshake as the dialer, and negotiate Yamux.

        May raise any exception if the other end is not `peer` or does not speak libp2p. The caller
        sets the deadline and closes the stream if this fails.
        """
        await select_protocol(NOISE, stream)
        session = await self._noise.secure_outbound(stream, ID.from_base58(peer))
        await select_protocol(YAMUX, session)
        return NoiseConnection(session, stream)

    async def secure_inbound(self, stream: Transport) -> NoiseConnection:
        """Like `secure_outbound`, for a peer that has chosen `NOISE` and whose id is known only
        afterwards."""
        session = await self._noise.secure_inbound(stream)
        await accept_protocol([YAMUX], session)
        return NoiseConnection(session, stream)


def peer_id_of(seed: bytes) -> str:
    return Libp2pIdentity(seed).peer_id


def handshake_hash(session: Any) -> bytes:
    """Return the 32-byte hash that Noise calls h, which covers both ends' new keys and all
    messages.

    Raises rather than return anything else, so that no proof is ever bound to nothing.
    """
    digest = session.conn.noise_state.get_handshake_hash()
    if not isinstance(digest, bytes) or len(digest) != HANDSHAKE_HASH_BYTES:
        raise TypeError("libp2p's Noise session has no handshake hash")
    return digest
