"""Opens TCP connections between two nodes, for the daemons to hand to their executors.

Such a connection begins like a data channel: on the data port, with TLS, a pinned certificate and a
secret that admits the caller once. This keeps strangers out. Both ends then describe themselves and
drop TLS, which leaves a socket that another process can take over.

Both nodes call `open` with the same `key`, which is only a label that pairs the two calls. The node
with the lesser id then sends the RPC `OPEN`, and dials the port in the response. The `certificate`
that each passes is its executor's, for the TLS session that the executors begin later.
"""

import socket
from functools import partial
from typing import Annotated

import msgspec
import trio

from pxd.p2p import rpc_calls
from pxd.p2p.address.link_ends import LinkEnds
from pxd.p2p.connect.sessions import Session
from pxd.p2p.data_channel.channels import CALL_TIMEOUT_S, CONNECT_TIMEOUT_S, DataChannels, DataPort
from pxd.p2p.data_channel.tls import TlsStream
from pxd.p2p.network import BareSocket, CallFailed, Method, NetworkError, PeerUnreachable
from pxd.p2p.transport.yamux import StreamClosed
from pxd.wire import DECODE_ERRORS, Certificate, LinkEnd

RENDEZVOUS_TIMEOUT_S = 15.0
"""How long a peer's request waits for this node to call `open` too."""
DIAL_TIMEOUT_S = 2 * CONNECT_TIMEOUT_S + 1
"""The time limit for connecting and exchanging hellos."""
_LENGTH_BYTES = 2


class SocketRequest(msgspec.Struct, frozen=True):
    key: Annotated[bytes, msgspec.Meta(max_length=32)]
    dial_back: DataPort | None = None
    """The caller could not connect, and asks to be dialed there."""


OPEN: Method[SocketRequest, DataPort | None] = Method(
    "pxd.socket.open",
    SocketRequest,
    DataPort | None,  # type: ignore[arg-type]
    limit=8192,
)


class _Hello(msgspec.Struct, frozen=True):
    certificate: Certificate
    end: LinkEnd


_hello_decoder = msgspec.msgpack.Decoder(_Hello)


class _PendingOpen:
    """A call of `open` that waits for its socket."""

    def __init__(self, certificate: bytes) -> None:
        self.certificate = certificate
        self.result: BareSocket | None = None
        self.done = trio.Event()


class BareSockets:
    """Implements `Network.open_socket` between two nodes.

    The node with the lesser id dials, so that two nodes always take the same path.
    """

    def __init__(self, own_id: str, channels: DataChannels, ends: LinkEnds) -> None:
        self._own_id = own_id
        self._channels = channels
        self._link_ends = ends
        self._pending_opens: dict[tuple[str, bytes], _PendingOpen] = {}
        self._open_called = trio.Event()

    async def open(self, session: Session, key: bytes, certificate: bytes) -> BareSocket:
        """Return a socket to the session's peer, once that has called this with the same `key`.

        The caller sets the deadline. Raises `NetworkError`.
        """
        if session.connection.route.path != "direct":
            raise PeerUnreachable(f"there is no direct path to {session.peer}")
        if (session.peer, key) in self._pending_opens:
            raise NetworkError("this link is being opened already")
        pending = _PendingOpen(certificate)
        self._pending_opens[session.peer, key] = pending
        # Wake `on_open`, in case the peer's request has arrived first.
        self._open_called.set()
        self._open_called = trio.Event()
        try:
            if self._own_id < session.peer:
                await self._initiate(session, key, pending)
            await pending.done.wait()
        except BaseException:
            if pending.result:
                pending.result.socket.close()
            raise
        finally:
            pending.done.set()
            del self._pending_opens[session.peer, key]
        assert pending.result is not None
        return pending.result

    async def on_open(self, peer: str, request: SocketRequest) -> DataPort | None:
        """Serve `OPEN`: return where to dial, or None after dialing back as the peer has asked.

        Raises `CallFailed` unless this node calls `open` for that peer and key within
        `RENDEZVOUS_TIMEOUT_S`.
        """
        with trio.move_on_after(RENDEZVOUS_TIMEOUT_S):
            while (peer, request.key) not in self._pending_opens:
                await self._open_called.wait()
        pending = self._pending_opens.get((peer, request.key))
        if pending is None:
            raise CallFailed("unknown-link", "it does not expect this link")
        if request.dial_back is None:
            return self._expect_connection(peer, pending)
        try:
            await self._dial(peer, request.dial_back, pending)
        except PeerUnreachable as error:
            raise CallFailed("unreachable", str(error)) from error
        return None

    async def _initiate(self, session: Session, key: bytes, pending: _PendingOpen) -> None:
        """Ask for the peer's data port and dial it. If that fails, have the peer dial back."""
        call = partial(rpc_calls.call, session.connection, OPEN)
        data_port = await call(SocketRequest(key), RENDEZVOUS_TIMEOUT_S + CALL_TIMEOUT_S)
        if data_port is None:
            raise PeerUnreachable(f"{session.peer} named no data port")
        try:
            await self._dial(session.peer, data_port, pending)
        except PeerUnreachable:
            # A firewall often closes only one direction.
            await call(
                SocketRequest(key, self._expect_connection(session.peer, pending)),
                DIAL_TIMEOUT_S + CALL_TIMEOUT_S,
            )

    def _expect_connection(self, peer: str, pending: _PendingOpen) -> DataPort:
        """Let `peer` connect to this node's data port once, and return what it needs for that."""
        return self._channels.expect_connection(
            peer,
            pending,
            partial(self._exchange_hellos_and_detach, pending, dialled=False),
            pending.done,
        )

    async def _dial(self, peer: str, data_port: DataPort, pending: _PendingOpen) -> None:
        try:
            with trio.fail_after(DIAL_TIMEOUT_S):
                stream = await self._channels.dial(peer, data_port, self._link_ends.is_trusted_peer)
                await self._exchange_hellos_and_detach(pending, stream, dialled=True)
        except (OSError, StreamClosed, trio.TooSlowError) as error:
            reason = str(error) or "no answer"
            raise PeerUnreachable(f"cannot connect to the data port of {peer}: {reason}") from error

    async def _exchange_hellos_and_detach(
        self, pending: _PendingOpen, stream: TlsStream, *, dialled: bool
    ) -> None:
        """Exchange hellos, drop TLS, and complete `pending` with the socket.

        The dialer reads last, and its executor writes first, so neither daemon reads what is meant
        for an executor. Raises `OSError` and `StreamClosed`.
        """
        try:
            with trio.move_on_after(CONNECT_TIMEOUT_S) as scope:
                own_end = await self._link_ends.describe(*stream.hosts())
                hello = msgspec.msgpack.encode(_Hello(pending.certificate, own_end))
                frame = len(hello).to_bytes(_LENGTH_BYTES), hello
                if dialled:
                    await stream.write(*frame)
                hello_size = int.from_bytes(await stream.read(_LENGTH_BYTES))
                peer_hello = _decode_hello(await stream.read(hello_size))
                if not dialled:
                    await stream.write(*frame)
            if scope.cancelled_caught or pending.done.is_set():
                raise StreamClosed("it came too late")
            _, remote_host = stream.hosts()
            local_end, remote_end = self._link_ends.negotiate_trust(
                own_end, peer_hello.end, remote_host
            )
            bare = socket.socket(fileno=stream.detach())
            pending.result = BareSocket(
                bare, dialled, peer_hello.certificate, local_end, remote_end
            )
            pending.done.set()
        finally:
            # After `detach`, this leaves the socket open.
            stream.close()


def _decode_hello(data: bytearray) -> _Hello:
    try:
        return _hello_decoder.decode(data)
    except DECODE_ERRORS as error:
        raise StreamClosed(f"an unreadable greeting: {error}") from error
