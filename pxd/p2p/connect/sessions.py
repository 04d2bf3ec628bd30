"""Keeps one session per connected peer, across all connections with it.

Two nodes can have several connections for a while: if both dial at once, or if a better path
appears. A session hides that, so the rest of pxd sees a peer come up once and go down once. A peer
that restarts has a new `instance`, the id of its process, and gets a new session.
"""

import logging
from collections.abc import Callable, Collection

import trio

from pxd.p2p.address.address_book import PEERS
from pxd.p2p.connect.host import Connection, Route
from pxd.p2p.data_channel.tls import FrameStream
from pxd.p2p.network import PeerHandler, PeerUnreachable
from pxd.p2p.recent import Recent

log = logging.getLogger("pxd.p2p")

SURPLUS_GRACE = 10.0
"""Seconds for both ends to settle on one connection before the others are closed."""
SURPLUS_POLL = 1.0
"""Seconds between checks for surplus connections that have become idle."""
CONNECTIONS_PER_PEER = 4
CHECK_TIMEOUT = 4.0
"""How many seconds an unconfirmed connection has to prove that it works. Another one is used until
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

        A connection that may be dead is used only if there is no other. Raises `PeerUnreachable` if
        all have ended.
        """
        candidates = [conn for conn in self.connections if not conn.muxer.closed.is_set()]
        if not candidates:
            raise PeerUnreachable(f"lost the connection to {self.peer}")
        # Apply each preference in turn, unless it would leave no candidate.
        has_lesser_id = self._own_id < self.peer
        candidates = [conn for conn in candidates if not conn.relay] or candidates
        candidates = [conn for conn in candidates if not conn.muxer.unconfirmed] or candidates
        candidates = [conn for conn in candidates if conn.dialled == has_lesser_id] or candidates
        # Of equally good connections, take the newest.
        return candidates[-1]

    @property
    def alive(self) -> bool:
        """False between the loss of the last connection and `ended`."""
        return any(not conn.muxer.closed.is_set() for conn in self.connections)

    @property
    def direct(self) -> bool:
        """Whether there is a connection that needs no relay."""
        return any(not conn.relay and not conn.muxer.closed.is_set() for conn in self.connections)

    async def wait_direct(self) -> None:
        """Return once there is a direct connection; never if the session ends without one."""
        while not self.direct:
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
        self.lost_routes: Recent[str, Route] = Recent(PEERS)
        """By peer, the route of the last connection of its previous session."""
        self._handlers: list[PeerHandler] = []
        self._vanished_handlers: list[Callable[[str], None]] = []
        self._lost_handlers: list[Callable[[str], None]] = []

    def peers(self) -> frozenset[str]:
        return frozenset(self._sessions)

    def get(self, peer: str) -> Session | None:
        return self._sessions.get(peer)

    def on_peer(self, handler: PeerHandler) -> None:
        self._handlers.append(handler)

    def on_vanished(self, handler: Callable[[str], None]) -> None:
        self._vanished_handlers.append(handler)

    def vanished(self, peer: str) -> None:
        """Report that nobody listens any more at the end of the peer's lost route."""
        for handler in self._vanished_handlers:
            handler(peer)

    def on_frames_lost(self, handler: Callable[[str], None]) -> None:
        self._lost_handlers.append(handler)

    def frames_lost(self, peer: str) -> None:
        """Report that frames sent to the peer may be lost."""
        for handler in self._lost_handlers:
            handler(peer)

    def add(self, connection: Connection) -> Session:
        """Add an admitted connection. If the peer has restarted, its old connections end."""
        session = self._sessions.get(connection.peer)
        if session and session.instance != connection.instance:
            for old in tuple(session.connections):
                old.muxer.abort("the peer restarted")
        # Callers already wait for the end of a session that has lost its last connection.
        if session and not session.alive:
            self._end(session)
            session = None
        if session is None:
            session = Session(connection.peer, connection.instance, self.own_id)
            session.add(connection)
            self._sessions[session.peer] = session
            self._notify(session.peer, up=True)
        else:
            session.add(connection)
            if len(session.connections) > CONNECTIONS_PER_PEER:
                session.connections[0].muxer.abort("too many connections")
        return session

    def remove(self, session: Session, connection: Connection) -> None:
        """Remove a closed connection, and end the session if that was its last one."""
        session.connections.remove(connection)
        if not connection.muxer.orderly:
            # It broke. Data channels on that path may have too, which TCP would notice much later.
            session.close_streams()
        if not session.connections:
            self.lost_routes[session.peer] = connection.route
            self._end(session)

    async def check(self, session: Session, new: Connection) -> None:
        """Ping on the other connections: the peer may have reconnected because they broke."""
        async with trio.open_nursery() as nursery:
            for connection in tuple(session.connections):
                if connection is not new:
                    nursery.start_soon(connection.muxer.check, CHECK_TIMEOUT)

    async def check_all(self, lost: Collection[str]) -> None:
        """After the network changed, drop connections from `lost` addresses, and those that do not
        answer."""
        async with trio.open_nursery() as nursery:
            for session in tuple(self._sessions.values()):
                for connection in tuple(session.connections):
                    if connection.local_host in lost:
                        connection.muxer.abort(f"{connection.local_host} is no longer this node's")
                    else:
                        nursery.start_soon(connection.muxer.check, CHECK_TIMEOUT)

    async def close_surplus(self, session: Session) -> None:
        """Close all connections but one, after two peers dialed each other at once or replaced a
        relayed connection.

        Only the lesser peer id closes, after both ends have had time to agree on one. It closes
        only idle connections, since calls end where they began.
        """
        if self.own_id > session.peer:
            return
        await trio.sleep(SURPLUS_GRACE)
        while session.alive and len(session.connections) > 1:
            chosen = session.connection
            for connection in tuple(session.connections):
                if connection is not chosen and not connection.in_use:
                    await connection.muxer.close("there is another connection")
            await trio.sleep(SURPLUS_POLL)

    def _end(self, session: Session) -> None:
        """End a session and notify the handlers, unless it has ended already."""
        if self._sessions.get(session.peer) is session:
            session.ended.set()
            session.close_streams()
            del self._sessions[session.peer]
            self._notify(session.peer, up=False)

    def _notify(self, peer: str, up: bool) -> None:
        for handler in self._handlers:
            try:
                handler(peer, up)
            except Exception:
                log.exception("a handler of peer changes failed")
