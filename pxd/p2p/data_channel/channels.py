"""Opens and accepts the data channels that carry activations, tokens and weights.

There is one channel per peer and direction, opened on first use:

1. The sender calls `OPEN` over the authenticated libp2p connection. The response, a `DataPort`,
   has the receiver's port, its TLS certificate, and a single-use secret.
2. The sender dials that port, and checks the certificate.
3. It sends an auth token derived from the secret, which tells the receiver who is calling.

If no direct connection is possible, the channel is a stream of the libp2p connection instead.

Anybody can dial the data port, so no frame is read before a valid token. A token works once, and is
sent only after the certificate has matched (`tests/p2p/data_channel/test_channels.py`).
"""

import hmac
import logging
import os
import ssl
from collections.abc import Iterable
from typing import Annotated

import msgspec
import trio

from pxd.p2p import rpc_calls
from pxd.p2p.address.address_book import AddressBook
from pxd.p2p.address.announced import MAX_ANNOUNCED, resolve_data_port
from pxd.p2p.address.own_addresses import OwnAddresses
from pxd.p2p.address.path_ranking import rank_addresses
from pxd.p2p.connect.host import Connection
from pxd.p2p.connect.sessions import Session, Sessions
from pxd.p2p.connect.stranger_limits import PendingConnections
from pxd.p2p.data_channel.incoming_frames import FrameInbox
from pxd.p2p.data_channel.send_queue import FrameOutbox
from pxd.p2p.data_channel.tls import (
    FrameStream,
    Libp2pFrames,
    TlsStream,
    client_context,
    server_context,
)
from pxd.p2p.network import CallFailed, Method, NetworkError, PeerUnreachable, StartSoon
from pxd.p2p.transport.yamux import StreamClosed, YamuxStream

log = logging.getLogger(__name__)

PROTOCOL = "/pxd/frames/1"
CALL_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 3.0
SECRET_BYTES = 32

_Host = Annotated[str, msgspec.Meta(min_length=1, max_length=253)]
_Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]


class DataPort(msgspec.Struct, frozen=True):
    """Where to open a data channel, with a secret that admits the caller once."""

    port: _Port
    certificate: Annotated[bytes, msgspec.Meta(max_length=4096)]
    """The certificate that the caller will see there (DER)."""
    secret: Annotated[bytes, msgspec.Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    announced: Annotated[
        tuple[tuple[_Host, _Port], ...], msgspec.Meta(max_length=MAX_ANNOUNCED)
    ] = ()
    """Where routers forward to `port`."""

    def endpoints(self, connected_host: str, known_hosts: Iterable[str]) -> list[tuple[str, int]]:
        """Return the hosts and ports to try, in order.

        `connected_host` is the host at the other end of the libp2p connection, and `known_hosts`
        are all hosts of the peer.
        """
        forwarded = dict(self.announced)
        interface_hosts = [host for host in known_hosts if host not in forwarded]
        direct = [(host, self.port) for host in (connected_host, *interface_hosts)]
        # Begin with the kind of path that the libp2p connection took: direct or forwarded.
        if connected_host in interface_hosts:
            ordered = (*direct, *self.announced)
        else:
            ordered = (*self.announced, *direct)
        return list(dict.fromkeys(ordered))

    def auth_token(self, caller: str) -> bytes:
        """Return a MAC of the caller's peer id, so that a secret given to another peer is
        refused."""
        return hmac.digest(self.secret, caller.encode(), "sha256")


OPEN: Method[None, DataPort] = Method("pxd.channel.open", type(None), DataPort, limit=16)


class DataChannels:
    """Sends frames, and passes those that arrive to `inbox`.

    `own_addresses.data_port` accepts direct channels. With `direct=False` this node opens none.
    """

    def __init__(
        self,
        start_soon: StartSoon,
        sessions: Sessions,
        inbox: FrameInbox,
        book: AddressBook,
        own_addresses: OwnAddresses,
        *,
        direct: bool,
    ) -> None:
        self._start_soon = start_soon
        self._sessions = sessions
        self._inbox = inbox
        self._book = book
        self._own_addresses = own_addresses
        self._allows_direct = direct
        self._outbox = FrameOutbox(start_soon, self._open, sessions.notify_frames_lost)
        self.send = self._outbox.send
        self._expected: dict[bytes, Session] = {}
        """The callers that may connect, by the auth token that they will send."""
        self._pending = PendingConnections()

    async def listen(self, listeners: list[trio.SocketListener]) -> None:
        """Accept direct channels on `listeners` until cancelled."""
        await trio.serve_listeners(self._accept, listeners)

    async def on_open(self, peer: str, _request: None) -> DataPort:
        """Serve `OPEN`: tell the peer where and how to open a direct channel."""
        session = self._sessions.get(peer)
        if session is None:
            raise CallFailed("unknown-peer", "this connection is gone")
        secret = os.urandom(SECRET_BYTES)
        own_addresses = self._own_addresses
        announced = tuple(
            (host, resolve_data_port(port, own_addresses.port, own_addresses.data_port))
            for host, port in own_addresses.announced()
        )
        _, certificate = server_context()
        data_port = DataPort(own_addresses.data_port, certificate, secret, announced)
        # Revoke this session's previous secret, and drop those of sessions that have ended.
        self._expected = {
            auth_token: other
            for auth_token, other in self._expected.items()
            if other is not session and not other.ended.is_set()
        }
        self._expected[data_port.auth_token(peer)] = session
        return data_port

    async def on_stream(self, connection: Connection, stream: YamuxStream) -> None:
        """Serve `PROTOCOL`, which is used if no direct connection is possible."""
        session = self._sessions.get(connection.peer)
        if session is None:
            return
        # Not in the stream's own task: a handler must not be cancelled because its peer is gone.
        done = trio.Event()
        self._start_soon(self._receive, session, Libp2pFrames(connection, stream), done)
        await done.wait()

    async def _receive(self, session: Session, stream: FrameStream, done: trio.Event) -> None:
        await self._inbox.receive(session, stream)
        done.set()

    async def _accept(self, transport: trio.SocketStream) -> None:
        expected = None
        try:
            host = transport.socket.getpeername()[0]
            with self._pending.hold_slot(host, within=CONNECT_TIMEOUT_S):
                context, _ = server_context()
                stream = TlsStream(transport, context, server=True)
                await stream.handshake()
                # An auth token is an HMAC-SHA256, which is as long as the secret.
                auth_token = bytes(await stream.read(SECRET_BYTES))
                expected = self._expected.pop(auth_token, None)
            if expected is not None and not expected.ended.is_set():
                await self._inbox.receive(expected, stream)
        except (OSError, StreamClosed) as error:
            log.debug("refused a data channel: %s", error)
        finally:
            transport.socket.close()

    async def _open(self, session: Session) -> FrameStream:
        """Open a direct channel if possible, and otherwise a stream of the libp2p connection."""
        route = session.connection.route
        # If the listen port needed a relay or hole punching, the data port cannot be dialed.
        if self._allows_direct and route.path == "direct":
            try:
                return await self._open_direct(session)
            except (NetworkError, OSError, StreamClosed) as error:
                if not session.is_alive:
                    raise PeerUnreachable(f"lost the connection to {session.peer}") from error
                log.warning(
                    "no direct data channel to %s (%s); its frames take the slower libp2p "
                    "connection. Let its data port, by default the one after its listen port, "
                    "through the firewall",
                    session.peer,
                    error,
                )
        connection = session.connection
        return Libp2pFrames(connection, await connection.open_stream(PROTOCOL))

    async def _open_direct(self, session: Session) -> FrameStream:
        data_port = await rpc_calls.call(session.connection, OPEN, None, CALL_TIMEOUT_S)
        if not data_port.port:
            raise PeerUnreachable("the peer has no data port")
        failure: Exception = PeerUnreachable("the peer has no known address")
        known = rank_addresses(
            self._book.addresses(session.peer), self._own_addresses.interface_addresses
        )
        endpoints = data_port.endpoints(
            session.connection.host, (address.host for address in known)
        )
        for host, port in endpoints:
            try:
                with trio.fail_after(CONNECT_TIMEOUT_S):
                    return await self._connect(host, port, data_port)
            except (OSError, StreamClosed) as error:
                failure = error
            except ValueError as error:
                # The host name is not valid.
                failure = PeerUnreachable(str(error))
            except trio.TooSlowError:
                failure = PeerUnreachable(f"no answer from {host} port {port}")
        raise failure

    async def _connect(self, host: str, port: int, data_port: DataPort) -> TlsStream:
        transport = await trio.open_tcp_stream(host, port)
        try:
            stream = TlsStream(transport, client_context(), server=False)
            if await stream.handshake() != data_port.certificate:
                raise ssl.SSLError("the certificate is not the announced one")
            await stream.write(data_port.auth_token(self._sessions.own_id))
            return stream
        except BaseException:
            await trio.aclose_forcefully(transport)
            raise
