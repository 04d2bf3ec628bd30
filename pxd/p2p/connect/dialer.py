"""Connects to a peer: tries its addresses, the best first, and then relays.

All callers that want the same peer share one attempt.

A dial succeeds when the peer is *admitted*, which means that both ends have proved the cluster key.
`Host` then adds the connection to the peer's *session*, so nothing here returns a connection.
Addresses are tried in parallel with staggered starts, and the first success cancels the rest.
"""

import random

import trio

from pxd.p2p.address.address_book import AddressBook, routes
from pxd.p2p.address.multiaddrs import Address
from pxd.p2p.address.own_addresses import OwnAddresses
from pxd.p2p.connect.host import DialFailed, Host, Route
from pxd.p2p.connect.sessions import Session, Sessions
from pxd.p2p.nat.relay import RelayClient
from pxd.p2p.network import PeerUnreachable, StartSoon

STAGGER = 0.3
"""Seconds to wait for an address before also trying the next one (RFC 8305)."""

RELAY_AFTER = 1.0
"""Seconds to try the peer's own addresses before also asking a relay."""

MAX_DIALS = 3
"""How often one caller dials a peer whose new connections end before they can be used."""

FAILURE_CACHED = 1.0
"""Seconds for which `reach` repeats a failure instead of dialing again."""
ATTEMPTS_KEPT = 1024
REFUSED = ("wrong-key", "old-key", "version", "banned")
"""The reasons of `DialFailed` that retrying will not fix."""


class _Attempt:
    """One dial of a peer. Once it is `done`, `failure` is None if it succeeded."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.failure: DialFailed | None = None
        self.failed_at = float("-inf")


class Dialer:
    """Dials in tasks of its own, so that one caller's cancellation does not stop it for others."""

    def __init__(
        self,
        start_soon: StartSoon,
        host: Host,
        sessions: Sessions,
        book: AddressBook,
        own_addresses: OwnAddresses,
        relay_client: RelayClient,
    ) -> None:
        self._start_soon = start_soon
        self._host = host
        self._sessions = sessions
        self._book = book
        self._own = own_addresses
        self._relay_client = relay_client
        self._attempts: dict[str, _Attempt] = {}

    async def reach(self, peer: str) -> Session:
        """Return the session with `peer`; dial if there is none. Raises `PeerUnreachable`.

        A failure is remembered for `FAILURE_CACHED` seconds.
        """
        session = await self._live_session(peer)
        if session:
            return session
        for _ in range(MAX_DIALS):
            failure = await self.dial(peer, cached=FAILURE_CACHED)
            session = await self._live_session(peer)
            if session:
                return session
            if failure:
                raise PeerUnreachable(f"cannot reach {peer}: {failure}")
        raise PeerUnreachable(f"cannot reach {peer}: each new connection to it ends at once")

    async def _live_session(self, peer: str) -> Session | None:
        """Return the peer's session. If one has just lost its last connection, let it end first."""
        while (session := self._sessions.get(peer)) and not session.alive:
            await session.ended.wait()
        return session

    async def dial(self, peer: str, *, cached: float = 0.0) -> DialFailed | None:
        """Try to connect to `peer`. Returns None once it is admitted, else the failure.

        A failure less than `cached` seconds old is returned without dialing. The new connection may
        already have ended when this returns.
        """
        attempt = self._attempts.get(peer)
        if attempt and attempt.done.is_set():
            if trio.current_time() < attempt.failed_at + cached:
                return attempt.failure
            attempt = None
        if attempt is None:
            self._forget_old()
            attempt = _Attempt()
            # Raises before the network runs: an attempt kept then would never end.
            self._start_soon(self._run, attempt, peer)
            self._attempts[peer] = attempt
        await attempt.done.wait()
        return attempt.failure

    def _forget_old(self) -> None:
        if len(self._attempts) >= ATTEMPTS_KEPT:
            done = [peer for peer, attempt in self._attempts.items() if attempt.done.is_set()]
            for peer in done:
                del self._attempts[peer]

    async def _run(self, attempt: _Attempt, peer: str) -> None:
        try:
            attempt.failure = await self._race(peer)
            attempt.failed_at = trio.current_time()
        finally:
            attempt.done.set()
            if attempt.failure is None:
                self._attempts.pop(peer, None)

    async def dial_directly(self, peer: str) -> None:
        """Try all addresses of `peer`, whether or not there is a connection through a relay."""
        failures: list[DialFailed] = []
        async with trio.open_nursery() as nursery:
            await self._try_addresses(peer, failures, nursery.cancel_scope)

    async def _race(self, peer: str) -> DialFailed | None:
        """Race the peer's addresses against the relays; return None, or the most telling
        failure."""
        if peer in self._host.banned:
            return DialFailed("banned", "it was kicked out of the cluster")
        failures: list[DialFailed] = []
        relay_failures: list[DialFailed] = []
        direct_done = trio.Event()

        async def directly() -> None:
            await self._try_addresses(peer, failures, nursery.cancel_scope)
            direct_done.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(directly)
            with trio.move_on_after(RELAY_AFTER):
                await direct_done.wait()
            # A peer that has rejected this node would do the same through a relay.
            if not _refusals(failures):
                await self._try_relays(peer, relay_failures, nursery.cancel_scope)
        # A dial that succeeded is no failure to remember, even if its connection is gone again.
        was_admitted = nursery.cancel_scope.cancel_called
        if was_admitted or peer in self._sessions.peers():
            return None
        # Report a rejection if there is one, and otherwise the first failure.
        failures += relay_failures or [DialFailed("unreachable", "no address of it is known")]
        return (_refusals(failures) or failures)[0]

    async def _try_addresses(
        self, peer: str, failures: list[DialFailed], success: trio.CancelScope
    ) -> None:
        """Cancel `success` once the peer is admitted; return if all addresses have failed."""
        addresses = routes(self._book.addresses(peer), self._own.locals)
        # The peer has vanished if all addresses of its lost route refuse. A refusal at any other
        # address may come from a NAT, or from another machine.
        lost_route = self._sessions.lost_routes.get(peer)
        yet_to_refuse = {
            address for address in addresses if lost_route and _leads_to(lost_route, address)
        }

        async def try_address(address: Address, failed: trio.Event) -> None:
            try:
                await self._host.dial(address)
            except DialFailed as error:
                endpoint = f"{address.host}:{address.port}"
                self._record_failure(endpoint, peer, error)
                failures.append(DialFailed(error.reason, f"{endpoint}: {error}"))
                failed.set()
                # "nobody" is TCP's "connection refused". A vanished peer's process has ended.
                if error.reason == "nobody" and address in yet_to_refuse:
                    yet_to_refuse.remove(address)
                    if not yet_to_refuse:
                        self._sessions.vanished(peer)
            else:
                self._book.worked(address)
                success.cancel()

        async with trio.open_nursery() as nursery:
            for address in addresses:
                failed = trio.Event()
                nursery.start_soon(try_address, address, failed)
                with trio.move_on_after(STAGGER):
                    await failed.wait()

    async def _try_relays(
        self, peer: str, failures: list[DialFailed], success: trio.CancelScope
    ) -> None:
        for relay in self._relay_client.towards(peer):
            try:
                await self._relay_client.dial(relay, peer)
            except DialFailed as error:
                if error.reason in REFUSED:
                    self._record_failure(f"a node behind the relay {relay.peer}", peer, error)
                failures.append(DialFailed(error.reason, f"the relay {relay.peer}: {error}"))
            else:
                success.cancel()
                return

    def _record_failure(self, endpoint: str, peer: str, failure: DialFailed) -> None:
        if failure.reason in REFUSED:
            message = f"refused by {endpoint} (peer {peer}): {failure}"
            self._host.refusals.warn(endpoint, peer, failure.reason, message, by_peer=True)
        else:
            self._host.refusals.note(endpoint, peer, str(failure))


def _leads_to(route: Route, address: Address) -> bool:
    """Return whether `route` is a direct path to `address`.

    If the peer has dialed, only its host is known, and it may listen on any port there.
    """
    is_host = address.without_zone().host == route.host.partition("%")[0]
    return route.path == "direct" and (is_host or route.address == f"{address.host}:{address.port}")


def _refusals(failures: list[DialFailed]) -> list[DialFailed]:
    return [failure for failure in failures if failure.reason in REFUSED]


class Backoff:
    """Increases the delay between attempts, with jitter, so that nodes do not retry in lockstep."""

    def __init__(self, first: float, maximum: float, rng: random.Random) -> None:
        self._first = first
        self._maximum = maximum
        self._rng = rng
        self._failures = 0

    def next(self) -> float:
        """Return the seconds to wait: 50 to 100% of ``min(maximum, first * 2 ** failures)``."""
        # The exponent is capped so that the power cannot overflow.
        delay = min(self._maximum, self._first * 2.0 ** min(self._failures, 32))
        self._failures += 1
        return delay * self._rng.uniform(0.5, 1.0)

    def reset(self) -> None:
        self._failures = 0
