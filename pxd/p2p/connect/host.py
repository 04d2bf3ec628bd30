"""Accepts and dials libp2p connections, and admits only peers that prove the cluster key.

Every connection goes through three steps, even if its peer is already connected:

1. The Noise handshake authenticates the peer id (`dial_over` or `accept`).
2. Both ends prove that they hold the cluster key (`_run_key_proof`).
3. The `serve_peer` callback admits the connection, which opens all other protocols to it.

Before that, a peer can hold only a limited number of sockets, for a limited time.

Steps 2 and 3 run in a task of their own, `_serve`, which lives as long as the connection. Meanwhile
`dial_over` or `accept` waits for `handshake_done`, and aborts a connection that was not admitted.

Invariants (`tests/p2p/test_strangers.py`, `tests/p2p/test_memory_bounds.py`):
- No stream reaches `handlers` before its connection is admitted.
- The limits for strangers are lifted only after the peer's proof.
- A failing handshake or handler ends its own connection or stream, and never the listener.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Literal, NamedTuple

import trio
from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey

from pxd.machine.process.open_files import scale_connection_limit
from pxd.p2p.address.multiaddrs import Address, host_from_sockaddr
from pxd.p2p.connect import key_proof
from pxd.p2p.connect.invitation import Invitation
from pxd.p2p.connect.key_proof import KeyProof, ProofFailed
from pxd.p2p.connect.refusals import Refusals
from pxd.p2p.connect.stranger_limits import HandshakeLimiter, PendingConnections
from pxd.p2p.network import StartSoon
from pxd.p2p.transport.multistream import accept_protocol, select_protocol
from pxd.p2p.transport.noise import NOISE, Libp2pIdentity, NoiseConnection, TcpStream, Transport
from pxd.p2p.transport.tcp import find_root_cause
from pxd.p2p.transport.yamux import MAX_WINDOW, StreamClosed, Yamux, YamuxStream

log = logging.getLogger(__name__)

ADMISSION_TIMEOUT_S = 5.0
"""The deadline for the handshake and the proof together. Bytes that trickle in do not extend it."""
RELAYED_ADMISSION_TIMEOUT_S = 15.0
"""Admission takes about 14 round trips, and each takes twice as long through a relay."""

STREAM_TIMEOUT_S = 5.0
MAX_CALLS_IN_FLIGHT = 32
"""The maximum number of calls to one peer at a time. One-way casts are counted separately."""
MAX_STREAMS_PER_MEMBER = 4 * MAX_CALLS_IN_FLIGHT
"""Enough for calls and casts, for those just ending, and for everything else that members do."""

MAX_STREAMS_BEFORE_PROOF = 2
MAX_BYTES_BEFORE_PROOF = 256 * 1024
"""A proof takes less than a thousand bytes, but the dialer may send more once it has the reply."""

CONNECTION_LIMIT = 1024

_TOO_MANY_FAILURES = (
    "too many connections from {} failed to prove the cluster key; most new ones are dropped "
    "for now. Look for a machine there with an outdated ticket; it may also be an attack"
)


class DialFailed(Exception):
    """No admitted connection could be made.

    `reason` is one word: unreachable, connection-refused, other-peer, not-pxd, or a
    reason of `ProofFailed`.
    """

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason

    @property
    def is_rejection(self) -> bool:
        """Whether one of the two nodes has rejected the other, so that a retry will not help."""
        return self.reason in ("wrong-key", "old-key", "older", "newer", "banned")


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
        return RELAYED_ADMISSION_TIMEOUT_S if self.relay else ADMISSION_TIMEOUT_S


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
        self.handshake_done = trio.Event()
        """Set once the connection is admitted or has failed."""
        self.failure: ProofFailed | None = None
        self.muxer = Yamux(secured, initiator=dialled)
        if not dialled:
            # Each stream can hold a window of unread bytes. A dialer needs one for the proof, and
            # may open another before this end knows that the proof was accepted.
            self.muxer.inbound_limit = MAX_STREAMS_BEFORE_PROOF
            self.muxer.receive_limit = MAX_BYTES_BEFORE_PROOF
        self.call_slots = trio.Semaphore(MAX_CALLS_IN_FLIGHT)
        self._proof_stream_ready = trio.Event()
        self._proof_stream: YamuxStream | None = None

    def lift_limits(self) -> None:
        """Lift the limits for strangers; safe to call twice. A listener must do so before it
        confirms the proof, because the dialer then uses the connection at once."""
        self.muxer.window = MAX_WINDOW
        self.muxer.inbound_limit = MAX_STREAMS_PER_MEMBER
        self.muxer.receive_limit = None

    def admit(self) -> None:
        """Open all protocols to the peer, and let `dial_over` or `accept` succeed. To drop a peer
        that has proved the key, close the muxer first, and still call this."""
        self.admitted.set()
        self.handshake_done.set()

    async def open_stream(self, protocol: str) -> YamuxStream:
        """Open a stream and negotiate `protocol` on it.

        Raises `StreamClosed` if the peer does not serve `protocol` or the connection ended.
        """
        stream = self.muxer.open_stream()
        try:
            with trio.fail_after(STREAM_TIMEOUT_S):
                await select_protocol(protocol, stream)
        except BaseException as error:
            stream.reset()
            if isinstance(error, trio.TooSlowError):
                raise StreamClosed(f"{self.peer} does not answer to {protocol}") from error
            raise
        return stream

    @property
    def has_open_streams(self) -> bool:
        """Whether the connection has open streams."""
        return bool(self.muxer.open_streams)

    @property
    def is_awaiting_proof(self) -> bool:
        """Whether the dialer still has to open the key proof. It is offered nothing else before."""
        return not self.dialled and self._proof_stream is None

    async def accept_proof_stream(self, stream: YamuxStream) -> None:
        """Accept the dialer's stream for the key proof. Raises `StreamClosed` for any other."""
        await accept_protocol([key_proof.PROTOCOL], stream)
        if not self.is_awaiting_proof:
            raise StreamClosed("one key proof is enough")
        self._proof_stream = stream
        self._proof_stream_ready.set()

    async def prove(self, proof: KeyProof) -> bytes:
        """Run the key proof; returns the peer's instance. Raises `ProofFailed`."""
        try:
            if self.dialled:
                stream = await self.open_stream(key_proof.PROTOCOL)
                try:
                    return await proof.dial(stream, self.peer, self.binding)
                finally:
                    stream.reset()
            await self._proof_stream_ready.wait()
            assert self._proof_stream
            return await proof.listen(self._proof_stream, self.peer, self.binding, self.lift_limits)
        except StreamClosed as error:
            raise ProofFailed("protocol", f"it did not prove the cluster key ({error})") from error


StreamHandler = Callable[[Connection, YamuxStream], Awaitable[None]]


class Host:
    """Makes connections, and serves each until it ends.

    Args:
        serve_peer: Runs for every connection whose peer has proved the key. It must call
            `Connection.admit`, and return when the connection has ended.
        clone_detected: An event to set if a node that started earlier has this node's identity.
    """

    def __init__(
        self,
        start_soon: StartSoon,
        identity: Libp2pIdentity,
        proof: KeyProof,
        refusals: Refusals,
        serve_peer: Callable[[Connection], Awaitable[None]],
        clone_detected: trio.Event,
    ) -> None:
        self.handlers: dict[str, StreamHandler] = {}
        """Handlers by protocol name. They see only admitted connections."""
        self.invitation: Invitation | None = None
        """The latest invitation, if any."""
        self.refusals = refusals
        self._start_soon = start_soon
        self._identity = identity
        self._proof = proof
        self._serve_peer = serve_peer
        self._clone_detected = clone_detected
        self._pending = PendingConnections()
        self._handshake_limiter = HandshakeLimiter()
        self._connections: set[Connection] = set()
        self._is_stopping = False

    async def listen(self, listeners: list[trio.SocketListener], nursery: trio.Nursery) -> None:
        """Serve `listeners` until cancelled; then say goodbye on every connection and close it."""
        try:
            await trio.serve_listeners(self._accept, listeners, handler_nursery=nursery)
        finally:
            self._is_stopping = True
            with trio.CancelScope(shield=True):
                await self._close_all()

    @property
    def banned(self) -> frozenset[str]:
        """Peers that this node neither dials nor admits."""
        return self._proof.banned

    async def dial(self, address: Address) -> Connection:
        """Return an admitted connection. Raises `DialFailed`."""
        try:
            with trio.fail_after(ADMISSION_TIMEOUT_S):
                opened = await trio.open_tcp_stream(address.host, address.port)
            host = (
                host_from_sockaddr(opened.socket.getpeername())
                if address.is_dns_name
                else address.host
            )
            stream = TcpStream(opened)
        except trio.TooSlowError as error:
            raise _timeout_error(ADMISSION_TIMEOUT_S) from error
        except OSError as error:
            cause = find_root_cause(error)
            if isinstance(cause, ConnectionRefusedError):
                message = (
                    "nothing is listening there (connection refused); is pxd running on that "
                    "machine?"
                )
                raise DialFailed("connection-refused", message) from error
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
                await connection.handshake_done.wait()
        except PeerIDMismatchesPubkey as error:
            raise DialFailed("other-peer", "a different pxd answers there") from error
        except Exception as error:
            log.debug("the handshake with %s failed", route.address, exc_info=True)
            raise DialFailed("not-pxd", "the program there is not pxd") from error
        finally:
            if connection is None:
                transport.reset()
            elif not connection.admitted.is_set():
                connection.muxer.abort("not admitted")
        if connection is None:
            raise _timeout_error(route.admission_timeout)
        if not connection.admitted.is_set():
            failure = connection.failure or ProofFailed("protocol", connection.muxer.reason)
            raise DialFailed(failure.reason, str(failure))
        return connection

    async def _accept(self, stream: trio.SocketStream) -> None:
        try:
            sockaddr = stream.socket.getpeername()
            host = host_from_sockaddr(sockaddr)
            port = sockaddr[1]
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
            self.refusals.record_and_warn(
                caller, "", "too-many-failures", _TOO_MANY_FAILURES.format(caller)
            )
            transport.reset()
            return
        try:
            with self._pending.hold_slot(caller, within=route.admission_timeout):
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
                await connection.handshake_done.wait()
        except Exception:
            log.debug("an inbound handshake failed", exc_info=True)
        finally:
            self._record_handshake(caller, connection)
            if connection is None:
                transport.reset()
            elif not connection.admitted.is_set():
                connection.muxer.abort("no proof of the cluster key in time")
        if connection:
            # Returning would get the transport closed. At shutdown, `_close_all` ends the wait.
            with trio.CancelScope(shield=True):
                await connection.muxer.closed.wait()

    def _record_handshake(self, caller: str, connection: Connection | None) -> None:
        """Count inbound connections that were not admitted, whatever the reason: they cost work."""
        if connection and connection.admitted.is_set():
            self._handshake_limiter.record_success(caller, trio.current_time())
        else:
            self._handshake_limiter.record_failure(caller, trio.current_time())

    def _start_connection(
        self, secured: NoiseConnection, route: Route, *, dialled: bool
    ) -> Connection:
        """Return a new connection, and start its key proof in the background. Wait for
        `handshake_done`."""
        connection = Connection(secured, route, dialled=dialled)
        if self._is_stopping or len(self._connections) >= scale_connection_limit(CONNECTION_LIMIT):
            connection.muxer.abort("too many connections")
            connection.handshake_done.set()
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
                    await self._serve_peer(connection)
        except Exception:
            log.exception("the connection with %s failed", connection.address)
            connection.muxer.abort("an error in pxd, see its log")
        finally:
            connection.handshake_done.set()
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
                connection.lift_limits()
                return True
            raise ProofFailed("protocol", "it did not prove the cluster key in time")
        except ProofFailed as error:
            connection.failure = error
            if not connection.dialled:
                where = connection.host or connection.address
                message = f"refused {connection.address} (peer {connection.peer}): {error}"
                self.refusals.record_and_warn(where, connection.peer, error.reason, message)
            await connection.muxer.close(f"refused: {error}")
            return False

    async def _close_own_identity(self, connection: Connection) -> None:
        """Close a connection that leads to this node itself, or to a copy of it."""
        # Instances sort by start time, and the later of two copies gives up the identity.
        if connection.instance < self._proof.instance:
            self._clone_detected.set()
        if connection.dialled:
            # The other end gets its proof a moment later, and then closes.
            await connection.muxer.closed.wait()
        await connection.muxer.close("this machine's own identity answers there")

    async def _on_stream(self, connection: Connection, stream: YamuxStream) -> None:
        try:
            if connection.is_awaiting_proof:
                # `Connection.prove` uses the stream in another task. Returning early would reset
                # it.
                await connection.accept_proof_stream(stream)
                await connection.handshake_done.wait()
                return
            await connection.admitted.wait()
            with trio.fail_after(STREAM_TIMEOUT_S):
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
                nursery.start_soon(connection.muxer.close, "pxd is stopping")


def _timeout_error(timeout_s: float) -> DialFailed:
    return DialFailed("unreachable", f"no answer within {timeout_s:g} s; is a firewall in the way?")
