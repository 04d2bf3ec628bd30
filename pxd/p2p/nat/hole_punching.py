"""Replaces a relayed connection with a direct one, by dialing again or punching through NAT.

Both ends tell each other over the relay which address they will dial from. They then dial each
other at the same moment until a connection opens (TCP simultaneous open): to the routers, each
attempt looks like the reply to the other. Each round uses a new port instead of the listen port,
because routers keep the number of a port that no other machine uses.

This fails behind a router that gives every connection another port. The relay then stays.

The end that accepted the relayed connection runs `_initiate_punch`, and is the listener in the new
handshake. The end that dialed it responds in `serve`, and is the dialer again.
"""

import logging
import random
import socket
from typing import Annotated

import msgspec
import trio

from pxd.p2p import rpc_calls
from pxd.p2p.address.multiaddrs import strip_zone
from pxd.p2p.connect.backoff import Backoff
from pxd.p2p.connect.dialer import Dialer
from pxd.p2p.connect.host import Connection, DialFailed, Host, Route
from pxd.p2p.connect.sessions import Session, Sessions
from pxd.p2p.nat.dial_back import is_dialable
from pxd.p2p.network import CallFailed, Method, NetworkError, StartSoon
from pxd.p2p.transport.noise import TcpStream
from pxd.p2p.transport.tcp import CONTROL_MSS, clamp_mss

log = logging.getLogger(__name__)

MAX_HOSTS = 4
"""How many peers are asked for this node's public address, and so how many it may have."""
MAX_ROUNDS = 3
ROUND_TIMEOUT_S = 5.0
CALL_TIMEOUT_S = 5.0
CONNECT_RETRY_S = 0.2
"""Seconds until a rejected connection attempt is repeated within a round."""

FIRST_DELAY = 15.0
MAX_DELAY = 600.0
"""The maximum pause, in seconds, between attempts to replace a relay. Pauses double up to this."""

_STILL_RELAYED = (
    "no direct connection with %s can be made, neither directly nor by hole punching; %s relays "
    "all traffic, which is slower. To avoid that, open the listen port of one of the two machines"
)

_Host = Annotated[str, msgspec.Meta(max_length=64, pattern=r"^[^%]*$")]
"""An IP address without a zone, which would be valid on the other machine only."""


class Punch(msgspec.Struct, frozen=True):
    """Says that the sender dials from `port`, and that others see it at one of `hosts`."""

    hosts: Annotated[tuple[_Host, ...], msgspec.Meta(max_length=MAX_HOSTS)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    response_delay: Annotated[float, msgspec.Meta(ge=0, le=CALL_TIMEOUT_S)] = 0.0
    """Seconds until the sender has the response and dials. Some routers reject a SYN that comes
    before one from the inside, and then both are lost."""


PUNCH = Method("pxd.nat.punch", Punch, Punch, limit=1024)
OBSERVED: Method[None, str] = Method("pxd.nat.observed", type(None), _Host, limit=16)
"""Returns the IP address at the other end of the connection; empty if a relay is in between."""


class HolePuncher:
    """Replaces relayed connections with direct ones where that is possible."""

    def __init__(
        self, start_soon: StartSoon, host: Host, sessions: Sessions, dialer: Dialer
    ) -> None:
        self._start_soon = start_soon
        self._host = host
        self._sessions = sessions
        self._dialer = dialer
        self._answering: set[str] = set()
        """The peers with a round running. `serve` adds one, and `_respond_to_punch` removes it."""

    async def run(self, session: Session, connection: Connection) -> None:
        """Try until there is a direct connection to the peer of this relayed one."""
        backoff = Backoff(FIRST_DELAY, MAX_DELAY, random.Random())
        # The dialer has just tried all addresses. The other end begins with hole punching.
        delay = FIRST_DELAY if connection.dialled else 0.0
        has_logged = False
        while True:
            with trio.move_on_after(delay):
                await session.wait_for_direct_connection()
            if not session.has_direct_connection:
                await self._dialer.dial_directly(session.peer)
            if not session.has_direct_connection and not connection.dialled:
                await self._initiate_punch(session, connection)
            if session.has_direct_connection:
                log.info("connected with %s without %s", connection.peer, connection.address)
                return
            if not has_logged:
                has_logged = True
                log.info(_STILL_RELAYED, connection.peer, connection.address)
            delay = backoff.next_delay()

    async def _initiate_punch(self, session: Session, connection: Connection) -> None:
        """Accept the peer on a connection that both ends open. The peer runs `serve`."""
        hosts = await self._discover_public_hosts(connection)
        try:
            for _ in range(MAX_ROUNDS):
                # Time a ping. The peer waits half a round trip, so that both ends dial at once.
                ping_sent_at = trio.current_time()
                await connection.muxer.ping(CALL_TIMEOUT_S)
                response_delay = (trio.current_time() - ping_sent_at) / 2
                with await _reserve_port() as port_reservation:
                    own_punch = Punch(hosts, _port_of(port_reservation), response_delay)
                    peer_punch = await rpc_calls.call(connection, PUNCH, own_punch, CALL_TIMEOUT_S)
                    if hosts and peer_punch.hosts:
                        await self._run_round(session, own_punch.port, peer_punch, is_listener=True)
                if session.has_direct_connection:
                    return
        except (NetworkError, OSError) as error:
            log.debug("hole punching with %s broke off: %s", connection.peer, error)

    async def serve(self, peer: str, peer_punch: Punch) -> Punch:
        """Serve `PUNCH` on the end that asked for the relay.

        Raises `CallFailed` on the other end, with a direct connection, or during a round. This
        limits how often a peer can make this node dial addresses of its choice.
        """
        session = self._sessions.get(peer)
        dialed_via_relay = (
            session is not None and not session.has_direct_connection and session.connection.dialled
        )
        if not session or not dialed_via_relay or peer in self._answering:
            raise CallFailed("not-due", "no hole punching is due on this connection")
        self._answering.add(peer)
        try:
            hosts = await self._discover_public_hosts(session.connection)
            port_reservation = await _reserve_port()
            self._start_soon(self._respond_to_punch, session, port_reservation, peer_punch)
        except BaseException:
            self._answering.discard(peer)
            raise
        return Punch(hosts, _port_of(port_reservation))

    async def _respond_to_punch(
        self, session: Session, port_reservation: trio.socket.SocketType, peer_punch: Punch
    ) -> None:
        try:
            with port_reservation:
                await trio.sleep(peer_punch.response_delay)
                await self._run_round(
                    session, _port_of(port_reservation), peer_punch, is_listener=False
                )
        finally:
            self._answering.discard(session.peer)

    async def _discover_public_hosts(self, connection: Connection) -> tuple[str, ...]:
        """Ask the relay and other connected peers for the address at which they see this node."""
        observed_hosts: dict[str, None] = {}

        async def query_peer(other: Connection) -> None:
            try:
                host = await rpc_calls.call(other, OBSERVED, None, CALL_TIMEOUT_S / 2)
            except NetworkError as error:
                log.debug("%s does not say where this machine is: %s", other.peer, error)
            else:
                if is_dialable(host, allow_loopback=False):
                    observed_hosts[host] = None

        # The relay comes first.
        peers = sorted(self._sessions.peers(), key=lambda peer: (peer != connection.relay, peer))
        sessions = [self._sessions.get(peer) for peer in peers]
        direct_sessions = [
            session for session in sessions if session and session.has_direct_connection
        ]
        async with trio.open_nursery() as nursery:
            for session in direct_sessions[:MAX_HOSTS]:
                nursery.start_soon(query_peer, session.connection)
        return tuple(observed_hosts)

    async def serve_observed_address(self, peer: str, _: None) -> str:
        """Serve `OBSERVED`: return the IP address at which this node sees the peer."""
        session = self._sessions.get(peer)
        return strip_zone(session.connection.host) if session and session.is_alive else ""

    async def _run_round(
        self, session: Session, port: int, peer_punch: Punch, *, is_listener: bool
    ) -> None:
        """Dial the other end from `port` until there is a direct connection, or time runs out.

        Both ends dial, so `is_listener` says which of them is the listener in the Noise handshake.
        """

        async def connect(host: str) -> None:
            stream = TcpStream(await _connect_from(port, host, peer_punch.port))
            route = Route(f"{host}:{peer_punch.port}", host, punched=True)
            if is_listener:
                self._start_soon(self._host.accept, stream, route, session.peer)
                return
            try:
                await self._host.dial_over(stream, session.peer, route)
            except DialFailed as error:
                log.debug("whoever answers at %s is not %s: %s", host, session.peer, error)

        with trio.move_on_after(ROUND_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for host in peer_punch.hosts:
                    if is_dialable(host, allow_loopback=False):
                        nursery.start_soon(connect, host)
                await session.wait_for_direct_connection()
                nursery.cancel_scope.cancel()


def _new_reusable_socket(family: int) -> trio.socket.SocketType:
    sock = trio.socket.socket(family, socket.SOCK_STREAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if hasattr(socket, "SO_REUSEPORT"):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    clamp_mss([sock], CONTROL_MSS)
    return sock


def _port_of(sock: trio.socket.SocketType) -> int:
    return int(sock.getsockname()[1])


async def _reserve_port() -> trio.socket.SocketType:
    """Reserve a port until the socket is closed. Raises OSError if there is none."""
    port_holder = _new_reusable_socket(socket.AF_INET)
    await port_holder.bind(("", 0))
    return port_holder


async def _connect_from(port: int, host: str, remote_port: int) -> trio.SocketStream:
    """Connect from `port`, again and again, because one end is always a little early."""
    while True:
        try:
            sock = _new_reusable_socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
            try:
                await sock.bind(("", port))
                await sock.connect((host, remote_port))
                return trio.SocketStream(sock)
            except BaseException:
                sock.close()
                raise
        except OSError as error:
            log.debug("calling %s:%d from port %d: %s", host, remote_port, port, error)
            await trio.sleep(CONNECT_RETRY_S)
