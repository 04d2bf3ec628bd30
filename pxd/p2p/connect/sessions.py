"""Keeps one session per connected peer, across all connections with it.

Two nodes can have several connections for a while: if both dial at once, or if a better path
appears. A session hides that, so the rest of pxd sees a peer come up once and go down once. A peer
that restarts has a new `instance`, the id of its process, and gets a new session.

Invariants (`tests/p2p/connect/test_sessions.py`):
- A peer's old session is reported down before its new one is reported up.
- `remove` may come for a session that has been replaced, and must leave the new one alone.
- Both ends must prefer the same connection, or one would close what the other uses.
"""

import logging
from collections.abc import Callable, Collection

import trio
from cachetools import FIFOCache

from pxd.p2p.address.address_book import MAX_PEERS
from pxd.p2p.connect.host import Connection, Route
from pxd.p2p.data_channel.tls import FrameStream
from pxd.p2p.network import PeerHandler, PeerUnreachable

log = logging.getLogger(__name__)

REDUNDANT_GRACE_S = 10.0
"""Seconds for both ends to settle on one connection before the others are closed."""
REDUNDANT_POLL_S = 1.0
"""Seconds between checks for surplus connections that have become idle."""
MAX_CONNECTIONS_PER_PEER = 4
PING_TIMEOUT_S = 4.0
"""How many seconds a suspect connection has to answer a ping. Another one is used until
then. This is long enough for a network that loses every other packet."""


class Session:
    """All connections with one process of a peer."""

    def __init__(self, peer: str, instance: bytes, own_id: str) -> None:
        self.peer = peer
        self.ended = trio.Event()
        """Set when the last connection has ended, or the peer has restarted."""
        self.streams: set[FrameStream] = set()
        """Data channels in use."""
        self.instance = instance
        self._own_id = own_id
        self.connections: list[Connection] = []
        """Oldest first."""
        self._direct_added = trio.Event()

    @property
    def connection(self) -> Connection:
        """The connection to use. Both ends choose the same one: direct rather than through a relay,
        and then the one that the lesser peer id dialed.

        Among direct or among relayed connections, one that may be dead comes last. Raises
        `PeerUnreachable` if all have ended.
        """
        candidates = [conn for conn in self.connections if not conn.muxer.closed.is_set()]
        if not candidates:
            raise PeerUnreachable(f"lost the connection to {self.peer}")
        if len(candidates) == 1:
            return candidates[0]
        # Reversed, so that the newest connection wins a tie.
        return max(reversed(candidates), key=self._preference)

    def _preference(self, connection: Connection) -> tuple[bool, bool, bool]:
        """Return the criteria for choosing a connection, the most important first."""
        is_direct = not connection.relay
        is_known_to_work = not connection.muxer.is_suspect
        has_lesser_id = self._own_id < self.peer
        was_dialed_by_lesser_id = connection.dialled == has_lesser_id
        return is_direct, is_known_to_work, was_dialed_by_lesser_id

    @property
    def is_alive(self) -> bool:
        """False between the loss of the last connection and `ended`."""
        return any(not conn.muxer.closed.is_set() for conn in self.connections)

    @property
    def has_direct_connection(self) -> bool:
        """Whether there is a connection that needs no relay."""
        return any(not conn.relay and not conn.muxer.closed.is_set() for conn in self.connections)

    async def wait_for_direct_connection(self) -> None:
        """Return once there is a direct connection; never if the session ends without one."""
        while not self.has_direct_connection:
            await self._direct_added.wait()

    def add(self, connection: Connection) -> None:
        self.connections.append(connection)
        if not connection.relay:
            self._direct_added.set()
            self._direct_added = trio.Event()

    def close_streams(self) -> None:
        for stream in tuple(self.streams):
            stream.close()


class Sessions:
    """The sessions with all connected peers, and handlers for their changes."""

    def __init__(self, own_id: str) -> None:
        self.own_id = own_id
        self._sessions: dict[str, Session] = {}
        self.lost_routes: FIFOCache[str, Route] = FIFOCache(MAX_PEERS)
        """By peer, the route of the last connection of its previous session."""
        self._peer_handlers: list[PeerHandler] = []
        self._vanished_handlers: list[Callable[[str], None]] = []
        self._frames_lost_handlers: list[Callable[[str], None]] = []

    def peers(self) -> frozenset[str]:
        return frozenset(self._sessions)

    def get(self, peer: str) -> Session | None:
        return self._sessions.get(peer)

    def on_peer(self, handler: PeerHandler) -> None:
        self._peer_handlers.append(handler)

    def on_vanished(self, handler: Callable[[str], None]) -> None:
        self._vanished_handlers.append(handler)

    def notify_vanished(self, peer: str) -> None:
        """Report that the peer's process has ended: its last address refuses connections."""
        for handler in self._vanished_handlers:
            handler(peer)

    def on_frames_lost(self, handler: Callable[[str], None]) -> None:
        self._frames_lost_handlers.append(handler)

    def notify_frames_lost(self, peer: str) -> None:
        """Report that frames sent to the peer may be lost."""
        for handler in self._frames_lost_handlers:
            handler(peer)

    def add(self, connection: Connection) -> Session:
        """Add an admitted connection. If the peer has restarted, its old connections end."""
        session = self._sessions.get(connection.peer)
        if session and session.instance != connection.instance:
            for old in tuple(session.connections):
                old.muxer.abort("the peer restarted")
        # Callers already wait for the end of a session that has lost its last connection.
        if session and not session.is_alive:
            self._end(session)
            session = None
        if session is None:
            session = Session(connection.peer, connection.instance, self.own_id)
            session.add(connection)
            self._sessions[session.peer] = session
            self._notify(session.peer, up=True)
        else:
            session.add(connection)
            if len(session.connections) > MAX_CONNECTIONS_PER_PEER:
                session.connections[0].muxer.abort("too many connections")
        return session

    def remove(self, session: Session, connection: Connection) -> None:
        """Remove a closed connection, and end the session if that was its last one."""
        session.connections.remove(connection)
        if not connection.muxer.was_closed_cleanly:
            # It broke. Data channels on that path may have too, which TCP would notice much later.
            session.close_streams()
        if not session.connections:
            self.lost_routes[session.peer] = connection.route
            self._end(session)

    async def ping_other_connections(self, session: Session, new_connection: Connection) -> None:
        """Ping on the other connections: the peer may have reconnected because they broke."""
        async with trio.open_nursery() as nursery:
            for connection in tuple(session.connections):
                if connection is not new_connection:
                    nursery.start_soon(connection.muxer.abort_if_unresponsive, PING_TIMEOUT_S)

    async def drop_dead_connections(self, lost_hosts: Collection[str]) -> None:
        """After the network changed, drop connections from `lost_hosts`, and those that do not
        answer."""
        async with trio.open_nursery() as nursery:
            for session in tuple(self._sessions.values()):
                for connection in tuple(session.connections):
                    if connection.local_host in lost_hosts:
                        connection.muxer.abort(
                            f"{connection.local_host} is no longer this machine's"
                        )
                    else:
                        nursery.start_soon(connection.muxer.abort_if_unresponsive, PING_TIMEOUT_S)

    async def close_redundant_connections(self, session: Session) -> None:
        """Close all connections but one, after two peers dialed each other at once or replaced a
        relayed connection.

        Only the lesser peer id closes, after both ends have had time to agree on one. It closes
        only idle connections, since a running call cannot move to another one.
        """
        if self.own_id > session.peer:
            return
        await trio.sleep(REDUNDANT_GRACE_S)
        while session.is_alive and len(session.connections) > 1:
            chosen = session.connection
            for connection in tuple(session.connections):
                if connection is not chosen and not connection.has_open_streams:
                    await connection.muxer.close("there is another connection")
            await trio.sleep(REDUNDANT_POLL_S)

    def _end(self, session: Session) -> None:
        """End a session and notify the handlers, unless it has ended already."""
        if self._sessions.get(session.peer) is session:
            session.ended.set()
            session.close_streams()
            del self._sessions[session.peer]
            self._notify(session.peer, up=False)

    def _notify(self, peer: str, up: bool) -> None:
        for handler in self._peer_handlers:
            try:
                handler(peer, up)
            except Exception:
                log.exception("a handler of peer changes failed")
