"""Opens and accepts data channels: one per peer and direction, opened when first used.

A channel is a direct TLS connection to a port that the peer names in a call, together with its
certificate and a secret that admits the caller. If no direct connection is possible, for example
through a relay, it is a stream of the libp2p connection.

Channels carry *frames*: activations, tokens and weights. To open one, the sender calls `OPEN` over
the authenticated libp2p connection, dials the `DataPort` in the response, checks the certificate,
and sends the *greeting*, a MAC made with the secret. The greeting tells the listener who is
calling. Timeouts are in seconds.
"""

import hmac
import logging
import os
import ssl
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Annotated, NamedTuple

import msgspec
import trio

from pxd.p2p import rpc_calls
from pxd.p2p.address.address_book import AddressBook, routes
from pxd.p2p.address.announced import MAX_ANNOUNCED, data_port_at
from pxd.p2p.address.own_addresses import OwnAddresses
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

log = logging.getLogger("pxd.p2p")

PROTOCOL = "/pxd/frames/1"
CALL_TIMEOUT = 5.0
CONNECT_TIMEOUT = 3.0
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

    def endpoints(self, connected: str, known: Iterable[str]) -> list[tuple[str, int]]:
        """Return the hosts and ports to try, in order.

        `connected` is the host at the other end of the libp2p connection, and `known` are those of
        all the peer's addresses.
        """
        forwarded = dict(self.announced)
        interface_hosts = [host for host in known if host not in forwarded]
        direct = [(host, self.port) for host in (connected, *interface_hosts)]
        # Begin with the kind of path that the libp2p connection took: direct or forwarded.
        if connected in interface_hosts:
            ordered = (*direct, *self.announced)
        else:
            ordered = (*self.announced, *direct)
        return list(dict.fromkeys(ordered))

    def greeting(self, caller: str) -> bytes:
        """Return a MAC of the caller's peer id, so that a secret given to another peer is
        refused."""
        return hmac.digest(self.secret, caller.encode(), "sha256")


OPEN: Method[None, DataPort] = Method("pxd.channel.open", type(None), DataPort, limit=16)


class _Expected(NamedTuple):
    """An expected caller on the data port. `take` gets its stream, unless `ended` is set."""

    owner: object
    take: Callable[[TlsStream], Awaitable[None]]
    ended: trio.Event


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
        self._own = own_addresses
        self._direct = direct
        self._outbox = FrameOutbox(start_soon, self._open, sessions.frames_lost)
        self.send = self._outbox.send
        self._expected: dict[bytes, _Expected] = {}
        """The callers that may connect, by the greeting that they will send."""
        self._pending = PendingConnections()

    async def listen(self, listeners: list[trio.SocketListener]) -> None:
        """Accept direct channels on `listeners` until cancelled."""
        await trio.serve_listeners(self._accept, listeners)

    async def on_open(self, peer: str, _: None) -> DataPort:
        """Serve `OPEN`: tell the peer where and how to open a direct channel."""
        session = self._sessions.get(peer)
        if session is None:
            raise CallFailed("unknown-peer", "this connection is gone")
        return self.expect(peer, session, partial(self._inbox.receive, session), session.ended)

    def expect(
        self,
        peer: str,
        owner: object,
        take: Callable[[TlsStream], Awaitable[None]],
        ended: trio.Event,
    ) -> DataPort:
        """Admit `peer` once on the data port, and pass its stream to `take`. The secret is valid
        until `ended`, or until the same `owner` gets another."""
        secret = os.urandom(SECRET_BYTES)
        own_addresses = self._own
        announced = tuple(
            (host, data_port_at(port, own_addresses.port, own_addresses.data_port))
            for host, port in own_addresses.announced()
        )
        _, certificate = server_context()
        data_port = DataPort(own_addresses.data_port, certificate, secret, announced)
        # Revoke this owner's previous secret, and drop those that have expired.
        self._expected = {
            greeting: other
            for greeting, other in self._expected.items()
            if other.owner is not owner and not other.ended.is_set()
        }
        self._expected[data_port.greeting(peer)] = _Expected(owner, take, ended)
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
            with self._pending.admit(host, within=CONNECT_TIMEOUT):
                context, _ = server_context()
                stream = TlsStream(transport, context, server=True)
                await stream.handshake()
                # A greeting is an HMAC-SHA256, which is as long as the secret.
                greeting = bytes(await stream.read(SECRET_BYTES))
                expected = self._expected.pop(greeting, None)
            if expected is not None and not expected.ended.is_set():
                await expected.take(stream)
        except (OSError, StreamClosed) as error:
            log.debug("refused a data channel: %s", error)
        finally:
            transport.socket.close()

    async def _open(self, session: Session) -> FrameStream:
        """Open a direct channel if possible, and otherwise a stream of the libp2p connection."""
        route = session.connection.route
        # If one port is unreachable, or only reachable by hole punching, so is the one beside it.
        if self._direct and not route.relay and not route.punched:
            try:
                return await self._open_direct(session)
            except (NetworkError, OSError, StreamClosed) as error:
                if not session.alive:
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
        data_port = await rpc_calls.call(session.connection, OPEN, None, CALL_TIMEOUT)
        return await self.dial(session.peer, data_port)

    async def dial(
        self, peer: str, data_port: DataPort, is_preferred: Callable[[str], bool] = lambda _: False
    ) -> TlsStream:
        """Connect to a peer's data port, at preferred hosts first, and then on the path of the
        libp2p connection. Raises `PeerUnreachable`, `OSError` and `StreamClosed`."""
        session = self._sessions.get(peer)
        if session is None:
            raise PeerUnreachable(f"lost the connection to {peer}")
        if not data_port.port:
            raise PeerUnreachable("the peer has no data port")
        failure: Exception = PeerUnreachable("the peer has no known address")
        known = routes(self._book.addresses(session.peer), self._own.locals)
        endpoints = data_port.endpoints(
            session.connection.host, (address.host for address in known)
        )
        for host, port in sorted(endpoints, key=lambda endpoint: not is_preferred(endpoint[0])):
            try:
                with trio.fail_after(CONNECT_TIMEOUT):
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
            await stream.write(data_port.greeting(self._sessions.own_id))
            return stream
        except BaseException:
            await trio.aclose_forcefully(transport)
            raise
