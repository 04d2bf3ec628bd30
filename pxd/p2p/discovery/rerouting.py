"""Switches to a faster path to a peer when one appears.

It only dials the faster address. The peer's session then prefers the newer connection, and closes
the old one.
"""

import logging

import trio

from pxd.p2p.address.address_book import PEERS, AddressBook, faster_routes
from pxd.p2p.address.own_addresses import OwnAddresses
from pxd.p2p.connect.host import DialFailed, Host
from pxd.p2p.connect.sessions import Sessions
from pxd.p2p.recent import Recent

log = logging.getLogger("pxd.p2p")


DELAYS = (0.0, 2.0, 10.0)
"""Seconds before each attempt: a new cable often works before the peer behind it answers."""


class Rerouting:
    """Switches to a faster path, for example after a cable was plugged in.

    Of two peers only the one with the lesser id dials, because both prefer its connections.
    """

    def __init__(
        self,
        host: Host,
        sessions: Sessions,
        book: AddressBook,
        own_addresses: OwnAddresses,
    ) -> None:
        self._host = host
        self._sessions = sessions
        self._book = book
        self._own = own_addresses
        self._checking: set[str] = set()
        """The peers for which `check` is running."""
        self._pending: set[str] = set()
        """The peers for which a check was requested. A running check then starts over."""
        self._preferred: Recent[str, tuple[str, ...]] = Recent(PEERS)

    def prefers(self, peer: str, hosts: tuple[str, ...]) -> bool:
        """Note the order of the addresses in a peer's record, which mDNS does not keep. Returns
        whether the order has changed."""
        previous = self._preferred.get(peer)
        self._preferred[peer] = hosts
        return hosts != previous

    async def check(self, peer: str) -> None:
        """Try paths that are better than the current one, at once and a few more times."""
        if self._sessions.own_id > peer:
            return
        self._pending.add(peer)
        if peer in self._checking:
            return
        self._checking.add(peer)
        try:
            while peer in self._pending:
                self._pending.discard(peer)
                for delay in DELAYS:
                    await trio.sleep(delay)
                    if peer in self._pending:
                        break
                    should_retry = await self._try_faster_routes(peer)
                    if not should_retry:
                        break
        finally:
            self._checking.discard(peer)

    async def _try_faster_routes(self, peer: str) -> bool:
        """Dial faster paths until one works. Return True if there were some and all failed."""
        session = self._sessions.get(peer)
        local_addresses = self._own.locals
        if session is None or not session.alive:
            return False
        connection = session.connection
        failed = False
        known = self._book.addresses(peer)
        preferred = self._preferred.get(peer, ())
        for address in faster_routes(
            connection.host, connection.local_host, known, preferred, local_addresses
        ):
            try:
                await self._host.dial(address)
            except DialFailed as error:
                log.debug("no better path to %s at %s: %s", peer, address.host, error)
                failed = True
            else:
                log.info("now connected with %s over a faster path, %s", peer, address.host)
                return False
        return failed
