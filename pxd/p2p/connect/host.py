"""Accepts and dials libp2p connections, and admits only peers that prove the cluster key.

A stranger can use a limited number of sockets for a limited time, and reaches no protocol but the
key proof. Each connection is admitted separately, even if its peer is already connected.

A connection goes through the Noise handshake (`dial_over` or `accept`), then the key proof
(`_run_key_proof`), and is then passed to the `attend` callback, which admits it.

A *stranger* is any peer that has not proved the key yet. All timeouts are in seconds.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Literal, NamedTuple

import trio
from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey

from pxd.p2p.address.multiaddrs import Address, host_in
from pxd.p2p.connect import key_proof
from pxd.p2p.connect.invitation import Invitation
from pxd.p2p.connect.key_proof import KeyProof, ProofFailed
from pxd.p2p.connect.refusals import Refusals
from pxd.p2p.connect.stranger_limits import HandshakeLimiter, PendingConnections
from pxd.p2p.network import StartSoon
from pxd.p2p.transport.multistream import accept_protocol, select
from pxd.p2p.transport.noise import NOISE, Libp2pIdentity, NoiseConnection, TcpStream, Transport
from pxd.p2p.transport.tcp import cause_of
from pxd.p2p.transport.yamux import WINDOW, StreamClosed, Yamux, YamuxStream
from pxd.process.open_files import connections_allowed

log = logging.getLogger("pxd.p2p")

ADMISSION_TIMEOUT = 5.0
RELAYED_ADMISSION_TIMEOUT = 15.0
"""Admission takes about 14 round trips, and each takes twice as long through a relay."""

STREAM_TIMEOUT = 5.0
CALLS_IN_FLIGHT = 32
"""The maximum number of calls to one peer at a time. One-way casts are counted separately."""
STREAMS_PER_MEMBER = 4 * CALLS_IN_FLIGHT
"""Enough for calls and casts, for those just ending, and for everything else that members do."""

STREAMS_PER_STRANGER = 2
BYTES_PER_STRANGER = 256 * 1024
"""A proof takes less than a thousand bytes, but the dialer may send more once it has the reply."""

CONNECTION_LIMIT = 1024

_TOO_MANY_FAILURES = (
    "too many connections from {} failed to prove the cluster key; most new ones are dropped "
    "for now. Look for a node there with an outdated ticket; it may also be an attack"
)


class DialFailed(Exception):
    """No admitted connection could be made.

    `reason` is one word: unreachable, nobody (nothing listens there), other-peer, not-pxd, or a
    reason of `ProofFailed`.
    """

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class Route(NamedTuple):
    """The path on which two nodes are connected."""

    address: str
    """The other end, in a form for people."""
    host: str = ""
    """The IP address at the other end; empty for a connection through a relay."""
    relay: str = ""
    """The peer id of the relay; empty for a direct connection."""
    punched: bool = False
    """Whether it was made by hole punching. No other port there can then be reached."""

    @property
    def path(self) -> Literal["direct", "punched", "relayed"]:
        if self.relay:
            return "relayed"
        return "punched" if self.punched else "direct"

    @property
    def admission_timeout(self) -> float:
        """How many seconds admission may take."""
        return RELAYED_ADMISSION_TIMEOUT if self.relay else ADMISSION_TIMEOUT


class Connection:
    """An authenticated connection. It serves only the key proof until it is `admitted`."""

    def __init__(self, secured: NoiseConnection, route: Route, *, dialled: bool) -> None:
        self.peer = secured.peer
        self.binding = secured.binding
        """The hash of the Noise handshake, which ties the key proof to this connection."""
        self.local_host = secured.local_host
        self.route = route
        self.host = route.host
        self.relay = route.relay
        self.address = route.address
        self.dialled = dialled
        """Whether this node opened the connection."""
        self.instance = b""
        """Identifies the peer's process; known after the key proof."""
        self.admitted = trio.Event()
        self.decided = trio.Event()
        """Set once the connection is admitted or has failed."""
        self.failure: ProofFailed | None = None
        self.muxer = Yamux(secured, initiator=dialled)
        if not dialled:
            # Each stream can hold a window of unread bytes. A dialer needs one for the proof, and
            # may open another before this end knows that the proof was accepted.
            self.muxer.inbound_limit = STREAMS_PER_STRANGER
            self.muxer.receive_limit = BYTES_PER_STRANGER
        self.calls = trio.Semaphore(CALLS_IN_FLIGHT)
        self._proof_offered = trio.Event()
        self._proof_stream: YamuxStream | None = None

    def trust(self) -> None:
        """Lift the limits for strangers, before the peer can know that it has proved the key."""
        self.muxer.window = WINDOW
        self.muxer.inbound_limit = STREAMS_PER_MEMBER
        self.muxer.receive_limit = None

    def admit(self) -> None:
        """Let the peer use this connection, and the dialer continue."""
        self.admitted.set()
        self.decided.set()

    async def open_stream(self, protocol: str) -> YamuxStream:
        """Open a stream and negotiate `protocol` on it.

        Raises `StreamClosed` if the peer does not serve `protocol` or the connection ended.
        """
        stream = self.muxer.open_stream()
        try:
            with trio.fail_after(STREAM_TIMEOUT):
                await select(protocol, stream)
        except BaseException as error:
            stream.reset()
            if isinstance(error, trio.TooSlowError):
                raise StreamClosed(f"{self.peer} does not answer to {protocol}") from error
            raise
        return stream

    @property
    def in_use(self) -> bool:
        """Whether the connection has open streams."""
        return bool(self.muxer.open_streams)

    @property
    def awaits_proof(self) -> bool:
        """Whether the dialer still has to open the key proof. It is offered nothing else before."""
        return not self.dialled and self._proof_stream is None

    async def offer_proof(self, stream: YamuxStream) -> None:
        """Accept the dialer's stream for the key proof. Raises `StreamClosed` for any other."""
        await accept_protocol([key_proof.PROTOCOL], stream)
        if not self.awaits_proof:
            raise StreamClosed("one key proof is enough")
        self._proof_stream = stream
        self._proof_offered.set()

    async def prove(self, proof: KeyProof) -> bytes:
        """Run the key proof; returns the peer's instance. Raises `ProofFailed`."""
        try:
            if self.dialled:
                stream = await self.open_stream(key_proof.PROTOCOL)
                try:
                    return await proof.dial(stream, self.peer, self.binding)
                finally:
                    stream.reset()
            await self._proof_offered.wait()
            assert self._proof_stream
            return await proof.listen(self._proof_stream, self.peer, self.binding, self.trust)
        except StreamClosed as error:
            raise ProofFailed("protocol", f"it did not prove the cluster key ({error})") from error


StreamHandler = Callable[[Connection, YamuxStream], Awaitable[None]]


class Host:
    """Makes connections, and serves each until it ends.

    `attend` runs for every peer that has proved the key. It calls `Connection.admit` once the
    connection may be used, and returns when the connection has ended. `copied` is set when an
    earlier node has the same identity.
    """

    def __init__(
        self,
        start_soon: StartSoon,
        identity: Libp2pIdentity,
        proof: KeyProof,
        refusals: Refusals,
        attend: Callable[[Connection], Awaitable[None]],
        copied: trio.Event,
    ) -> None:
        self.handlers: dict[str, StreamHandler] = {}
        """Handlers by protocol name. They see only admitted connections."""
        self.invitation: Invitation | None = None
        """The latest invitation, if any."""
        self.refusals = refusals
        self._start_soon = start_soon
        self._identity = identity
        self._proof = proof
        self._attend = attend
        self._copied = copied
        self._pending = PendingConnections()
        self._handshake_limiter = HandshakeLimiter()
        self._connections: set[Connection] = set()
        self._stopping = False

    async def listen(self, listeners: list[trio.SocketListener], nursery: trio.Nursery) -> None:
        """Serve `listeners` until cancelled; then say goodbye on every connection and close it."""
        try:
            await trio.serve_listeners(self._accept, listeners, handler_nursery=nursery)
        finally:
            self._stopping = True
            with trio.CancelScope(shield=True):
                await self._close_all()

    @property
    def banned(self) -> frozenset[str]:
        """Peers that this node neither dials nor admits."""
        return self._proof.banned

    async def dial(self, address: Address) -> Connection:
        """Return an admitted connection. Raises `DialFailed`."""
        try:
            with trio.fail_after(ADMISSION_TIMEOUT):
                opened = await trio.open_tcp_stream(address.host, address.port)
            host = host_in(opened.socket.getpeername()) if address.is_name else address.host
            stream = TcpStream(opened)
        except trio.TooSlowError as error:
            raise _no_answer(ADMISSION_TIMEOUT) from error
        except OSError as error:
            cause = cause_of(error)
            if isinstance(cause, ConnectionRefusedError):
                message = (
                    "nothing is listening there (connection refused); is pxd running on that "
                    "machine?"
                )
                raise DialFailed("nobody", message) from error
            raise DialFailed("unreachable", str(cause)) from error
        except ValueError as error:
            # The name cannot be looked up, for example because a label is too long.
            raise DialFailed("unreachable", f"no usable host name ({error})") from error
        route = Route(f"{address.host}:{address.port}", host)
        return await self.dial_over(stream, address.peer, route)

    async def dial_over(self, transport: Transport, peer: str, route: Route) -> Connection:
        """Like `dial`, but over an existing `transport` to `peer`."""
        connection = None
        try:
            with trio.move_on_after(route.admission_timeout):
                secured = await self._identity.secure_outbound(transport, peer)
                connection = self._start_connection(secured, route, dialled=True)
                await connection.decided.wait()
        except PeerIDMismatchesPubkey as error:
            raise DialFailed("other-peer", "a different node answers there") from error
        except Exception as error:
            log.debug("the handshake with %s failed", route.address, exc_info=True)
            raise DialFailed("not-pxd", "the program there is not pxd") from error
        finally:
            if connection is None:
                transport.reset()
            elif not connection.admitted.is_set():
                connection.muxer.abort("not admitted")
        if connection is None:
            raise _no_answer(route.admission_timeout)
        if not connection.admitted.is_set():
            failure = connection.failure or ProofFailed("protocol", connection.muxer.reason)
            raise DialFailed(failure.reason, str(failure))
        return connection

    async def _accept(self, stream: trio.SocketStream) -> None:
        try:
            name = stream.socket.getpeername()
            host = host_in(name)
            port = name[1]
            transport = TcpStream(stream)
        except OSError:
            # The client left before it was served.
            return
        await self.accept(transport, Route(f"{host}:{port}", host))

    async def accept(self, transport: Transport, route: Route, peer: str = "") -> None:
        """Admit the other end if it is a member. Returns when the connection has ended.

        `peer` is the announced peer id, if known. Any other peer is dropped.
        """
        connection = None
        # Limits apply per IP address, or per peer id for a relayed connection, which has none.
        caller = route.host or peer
        if not self._handshake_limiter.allows(caller, trio.current_time()):
            self.refusals.warn(caller, "", "too-many-failures", _TOO_MANY_FAILURES.format(caller))
            transport.reset()
            return
        try:
            with self._pending.admit(caller, within=route.admission_timeout):
                invitation = self.invitation
                invitation_protocols = [invitation.protocol] if invitation else []
                protocol = await accept_protocol([NOISE, *invitation_protocols], transport)
                if protocol != NOISE and invitation:
                    # A machine that is joining has no cluster key yet, and comes to get it.
                    await invitation.serve(transport, caller)
                    return
                secured = await self._identity.secure_inbound(transport)
                if peer and secured.peer != peer:
                    raise DialFailed("other-peer", f"{secured.peer} where {peer} was announced")
                connection = self._start_connection(secured, route, dialled=False)
                await connection.decided.wait()
        except Exception:
            log.debug("an inbound handshake failed", exc_info=True)
        finally:
            self._record_handshake(caller, connection)
            if connection is None:
                transport.reset()
            elif not connection.admitted.is_set():
                connection.muxer.abort("no proof of the cluster key in time")
        if connection:
            # The caller closes the transport when this returns; `_close_all` ends the wait.
            with trio.CancelScope(shield=True):
                await connection.muxer.closed.wait()

    def _record_handshake(self, caller: str, connection: Connection | None) -> None:
        """Count inbound connections that were not admitted, whatever the reason: they cost work."""
        if connection and connection.admitted.is_set():
            self._handshake_limiter.admitted(caller, trio.current_time())
        else:
            self._handshake_limiter.failed(caller, trio.current_time())

    def _start_connection(
        self, secured: NoiseConnection, route: Route, *, dialled: bool
    ) -> Connection:
        """Return a new connection, and start its key proof in the background. Wait for
        `decided`."""
        connection = Connection(secured, route, dialled=dialled)
        if self._stopping or len(self._connections) >= connections_allowed(CONNECTION_LIMIT):
            connection.muxer.abort("too many connections")
            connection.decided.set()
        else:
            self._start_soon(self._serve, connection)
        return connection

    async def _serve(self, connection: Connection) -> None:
        self._connections.add(connection)
        try:
            async with trio.open_nursery() as nursery:
                # Shielded, so that it keeps working while `_close_all` closes it properly.
                nursery.cancel_scope.shield = True
                nursery.start_soon(self._run_muxer, connection, nursery.cancel_scope)
                if await self._run_key_proof(connection):
                    await self._attend(connection)
        except Exception:
            log.exception("the connection with %s failed", connection.address)
            connection.muxer.abort("an error in this node, see its log")
        finally:
            connection.decided.set()
            self._connections.discard(connection)
            if connection.admitted.is_set():
                reason = connection.muxer.reason
                log.debug("the connection with %s ended: %s", connection.peer, reason)

    async def _run_muxer(self, connection: Connection, scope: trio.CancelScope) -> None:
        await connection.muxer.run(partial(self._on_stream, connection))
        scope.cancel()

    async def _run_key_proof(self, connection: Connection) -> bool:
        """Run the key proof and return whether the peer may be admitted. If not, disconnect."""
        try:
            with trio.move_on_after(connection.route.admission_timeout):
                connection.instance = await connection.prove(self._proof)
                if connection.peer == self._identity.peer_id:
                    await self._close_own_identity(connection)
                    return False
                connection.trust()
                return True
            raise ProofFailed("protocol", "it did not prove the cluster key in time")
        except ProofFailed as error:
            connection.failure = error
            if not connection.dialled:
                where = connection.host or connection.address
                message = f"refused {connection.address} (peer {connection.peer}): {error}"
                self.refusals.warn(where, connection.peer, error.reason, message)
            await connection.muxer.close(f"refused: {error}")
            return False

    async def _close_own_identity(self, connection: Connection) -> None:
        """Close a connection that leads to this node itself, or to a copy of it."""
        # Instances sort by start time, and the later of two copies gives up the identity.
        if connection.instance < self._proof.instance:
            self._copied.set()
        if connection.dialled:
            # The other end gets its proof a moment later, and then closes.
            await connection.muxer.closed.wait()
        await connection.muxer.close("this node's own identity answers there")

    async def _on_stream(self, connection: Connection, stream: YamuxStream) -> None:
        try:
            if connection.awaits_proof:
                # `Connection.prove` uses the stream in another task. Returning early would reset
                # it.
                await connection.offer_proof(stream)
                await connection.decided.wait()
                return
            await connection.admitted.wait()
            with trio.fail_after(STREAM_TIMEOUT):
                protocol = await accept_protocol(self.handlers, stream)
            await self.handlers[protocol](connection, stream)
            stream.finish()
        except (StreamClosed, trio.TooSlowError) as error:
            log.debug("a stream of %s ended: %s", connection.peer, error)
        except Exception:
            log.exception("serving a stream of %s failed", connection.peer)
        finally:
            stream.reset()

    async def _close_all(self) -> None:
        async with trio.open_nursery() as nursery:
            for connection in tuple(self._connections):
                nursery.start_soon(connection.muxer.close, "this node is stopping")


def _no_answer(within: float) -> DialFailed:
    return DialFailed("unreachable", f"no answer within {within:g} s; is a firewall in the way?")
