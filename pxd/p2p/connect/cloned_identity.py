"""Notices when two machines run with the same identity, for example after a disk was copied.

Both have the same key, so each new connection of one would replace those of the other. A node
connected with both notifies the one that started later, which then takes a new identity. Two such
nodes that meet directly find out by themselves. A restart does not count as a copy, because the
earlier process no longer answers.
"""

import logging
import random
from collections.abc import Sequence

import trio

from pxd.p2p.address.multiaddrs import Address
from pxd.p2p.connect.backoff import Backoff
from pxd.p2p.connect.host import Connection, DialFailed, Host
from pxd.p2p.connect.sessions import Sessions
from pxd.p2p.transport.yamux import StreamClosed, YamuxStream

log = logging.getLogger(__name__)

PROTOCOL = "/pxd/copied/1"
"""Opening a stream of this protocol is the whole message."""

PING_TIMEOUT = 2.0
"""Seconds in which the already connected process must answer, to show that it still runs."""

FIRST_RETRY_S = 0.5
MAX_RETRY_S = 30.0


class CloneDetector:
    """Finds running nodes that have the same identity."""

    def __init__(self, sessions: Sessions) -> None:
        self.clone_detected = trio.Event()
        """Set if this node is the later of two clones, and so must take a new identity."""
        self._sessions = sessions

    async def serve(self, connection: Connection, stream: YamuxStream) -> None:  # noqa: ARG002
        """Handle a peer's notice, on `PROTOCOL`, that this node is a copy."""
        log.info("%s is connected with another machine of this identity", connection.peer)
        self.clone_detected.set()

    async def detect_clone(self, connection: Connection) -> bool:
        """Return whether a new connection comes from a later copy of a peer that is still running.

        Whichever of the two copies started later is notified.
        """
        session = self._sessions.get(connection.peer)
        if session is None or session.instance == connection.instance or not session.is_alive:
            return False
        existing = session.connection
        if not await existing.muxer.ping(PING_TIMEOUT):
            return False
        # An instance id begins with the start time of its process.
        later = connection if connection.instance > session.instance else existing
        log.warning(
            "two machines have the identity %s, at %s and %s, so one's data directory is a copy; "
            "the one that started later will take a new identity",
            connection.peer,
            existing.address,
            connection.address,
        )
        try:
            stream = await later.open_stream(PROTOCOL)
            stream.finish()
        except StreamClosed as error:
            log.debug("%s cannot be notified that it is a copy: %s", later.address, error)
        return later is connection

    async def probe_addresses(self, host: Host, addresses: Sequence[Address]) -> None:
        """Dial `addresses`, at which a node with this node's identity is said to run.

        Such a dial always fails. But during its key proof, `host` compares the start times, and
        sets `clone_detected` if this node is the later one.
        """
        backoff = Backoff(FIRST_RETRY_S, MAX_RETRY_S, random.Random())
        remaining = list(addresses)
        while remaining:
            for address in tuple(remaining):
                try:
                    await host.dial(address)
                except DialFailed as error:
                    log.debug("checked who has this identity at %s: %s", address.host, error)
                    # Something has answered, so this address needs no further try.
                    if error.reason not in ("unreachable", "connection-refused"):
                        remaining.remove(address)
            await trio.sleep(backoff.next_delay())
