"""Switches to a faster path to a peer when one appears.

It only dials the faster address. The peer's session then prefers the newer connection, and closes
the old one.
"""

import logging

import trio
from cachetools import FIFOCache

from pxd.p2p.address.address_book import MAX_PEERS, AddressBook
from pxd.p2p.address.own_addresses import OwnAddresses
from pxd.p2p.address.path_ranking import find_faster_addresses
from pxd.p2p.connect.host import DialFailed, Host
from pxd.p2p.connect.sessions import Sessions

log = logging.getLogger(__name__)


ATTEMPT_DELAYS_S = (0.0, 2.0, 10.0)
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
        self._own_addresses = own_addresses
        self._running_peers: set[str] = set()
        """The peers for which `reroute` is running."""
        self._requested_peers: set[str] = set()
        """The peers for which a check was requested. A running check then starts over."""
        self._preferred_hosts: FIFOCache[str, tuple[str, ...]] = FIFOCache(MAX_PEERS)

    def update_preferred_hosts(self, peer: str, hosts: tuple[str, ...]) -> bool:
        """Note the order of the addresses in a peer's record, which mDNS does not keep. Returns
        whether the order has changed."""
        previous = self._preferred_hosts.get(peer)
        self._preferred_hosts[peer] = hosts
        return hosts != previous

    async def reroute(self, peer: str) -> None:
        """Try paths that are better than the current one, at once and a few more times."""
        if self._sessions.own_id > peer:
            return
        self._requested_peers.add(peer)
        if peer in self._running_peers:
            return
        self._running_peers.add(peer)
        try:
            while peer in self._requested_peers:
                self._requested_peers.discard(peer)
                await self._try_with_retries(peer)
        finally:
            self._running_peers.discard(peer)

    async def _try_with_retries(self, peer: str) -> None:
        for delay in ATTEMPT_DELAYS_S:
            await trio.sleep(delay)
            if peer in self._requested_peers:
                return  # There is a newer request, so the caller starts over.
            should_retry = await self._try_faster_routes(peer)
            if not should_retry:
                return

    async def _try_faster_routes(self, peer: str) -> bool:
        """Dial faster paths until one works. Return True if there were some and all failed."""
        session = self._sessions.get(peer)
        local_addresses = self._own_addresses.interface_addresses
        if session is None or not session.is_alive:
            return False
        connection = session.connection
        has_failed = False
        known = self._book.addresses(peer)
        preferred = self._preferred_hosts.get(peer, ())
        for address in find_faster_addresses(
            connection.host, connection.local_host, known, preferred, local_addresses
        ):
            try:
                await self._host.dial(address)
            except DialFailed as error:
                log.debug("no better path to %s at %s: %s", peer, address.host, error)
                has_failed = True
            else:
                log.info("now connected with %s over a faster path, %s", peer, address.host)
                return False
        return has_failed
