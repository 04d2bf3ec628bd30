"""Connects to a peer, by racing its addresses against each other and then against relays.

Addresses are tried in parallel with staggered starts (Happy Eyeballs), and the first success
cancels the rest. Concurrent callers that want the same peer share one attempt.

A dial succeeds once both ends have proved the cluster key. The new connection is not returned
here: it appears in the peer's `Session`.
"""

import trio

from pxd.p2p.address.address_book import AddressBook
from pxd.p2p.address.multiaddrs import Address, strip_zone
from pxd.p2p.address.own_addresses import OwnAddresses
from pxd.p2p.address.path_ranking import rank_addresses
from pxd.p2p.connect.host import Connection, DialFailed, Host, Route
from pxd.p2p.connect.sessions import Session, Sessions
from pxd.p2p.nat.relay import RelayClient
from pxd.p2p.network import PeerUnreachable, StartSoon

STAGGER_DELAY_S = 0.3
"""Seconds to wait for an address before also trying the next one (RFC 8305)."""

RELAY_DELAY_S = 1.0
"""Seconds to try the peer's own addresses before also asking a relay."""

MAX_DIALS = 3
"""How often one caller dials a peer whose new connections end before they can be used."""

FAILURE_TTL_S = 1.0
"""Seconds for which `ensure_session` repeats a failure instead of dialing again."""
MAX_CACHED_ATTEMPTS = 1024


class _Attempt:
    """One dial of a peer. Once it is `done`, `failure` is None if it succeeded."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.failure: DialFailed | None = None
        self.failed_at = float("-inf")


class _VanishedPeerDetector:
    """Reports that a disconnected peer's process has ended, when its host refuses connections.

    All addresses on the route of the lost connection must refuse. Other addresses prove nothing,
    because their refusal may come from a NAT or from another machine.
    """

    def __init__(self, sessions: Sessions, peer: str, addresses: tuple[Address, ...]) -> None:
        self._sessions = sessions
        self._peer = peer
        lost_route = sessions.lost_routes.get(peer)
        self._remaining = {
            address for address in addresses if lost_route and _leads_to(lost_route, address)
        }

    def on_connection_refused(self, address: Address) -> None:
        if address in self._remaining:
            self._remaining.remove(address)
            if not self._remaining:
                self._sessions.notify_vanished(self._peer)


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
        self._own_addresses = own_addresses
        self._relay_client = relay_client
        self._attempts: dict[str, _Attempt] = {}

    async def ensure_session(self, peer: str) -> Session:
        """Return the session with `peer`; dial if there is none. Raises `PeerUnreachable`.

        A failure is remembered for `FAILURE_TTL_S` seconds.
        """
        session = await self._get_live_session(peer)
        if session:
            return session
        for _ in range(MAX_DIALS):
            failure = await self.dial(peer, failure_ttl_s=FAILURE_TTL_S)
            session = await self._get_live_session(peer)
            if session:
                return session
            if failure:
                raise PeerUnreachable(f"cannot reach {peer}: {failure}")
        raise PeerUnreachable(f"cannot reach {peer}: each new connection to it ends at once")

    async def _get_live_session(self, peer: str) -> Session | None:
        """Return the peer's session. If one has just lost its last connection, let it end first."""
        while (session := self._sessions.get(peer)) and not session.is_alive:
            await session.ended.wait()
        return session

    async def dial(self, peer: str, *, failure_ttl_s: float = 0.0) -> DialFailed | None:
        """Try to connect to `peer`. Returns None once it is admitted, else the failure.

        A failure less than `failure_ttl_s` seconds old is returned without dialing. The new
        connection may already have ended when this returns.
        """
        attempt = self._attempts.get(peer)
        if attempt and attempt.done.is_set():
            if trio.current_time() < attempt.failed_at + failure_ttl_s:
                return attempt.failure
            attempt = None
        if attempt is None:
            self._prune_attempts()
            attempt = _Attempt()
            # Start first: if this raises, no unfinished attempt may stay registered.
            self._start_soon(self._run_attempt, attempt, peer)
            self._attempts[peer] = attempt
        await attempt.done.wait()
        return attempt.failure

    def _prune_attempts(self) -> None:
        if len(self._attempts) >= MAX_CACHED_ATTEMPTS:
            done = [peer for peer, attempt in self._attempts.items() if attempt.done.is_set()]
            for peer in done:
                del self._attempts[peer]

    async def _run_attempt(self, attempt: _Attempt, peer: str) -> None:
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
        """Race the peer's addresses against the relays. Returns None on success."""
        if peer in self._host.banned:
            return DialFailed("banned", "it was kicked out of the cluster")
        failures: list[DialFailed] = []
        relay_failures: list[DialFailed] = []
        direct_done = trio.Event()

        async def try_direct() -> None:
            await self._try_addresses(peer, failures, nursery.cancel_scope)
            direct_done.set()

        async def try_relays(relays: list[Connection]) -> None:
            # A peer that has rejected this node would do the same through a relay.
            if not any(failure.is_rejection for failure in failures):
                await self._try_relays(peer, relays, relay_failures, nursery.cancel_scope)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(try_direct)
            with trio.move_on_after(RELAY_DELAY_S):
                await direct_done.wait()
            await try_relays(self._relay_client.rank_relays(peer))
            await direct_done.wait()
            # With only one firewall, the peer has dialed this node meanwhile.
            if peer not in self._sessions.peers():
                await try_relays(self._relay_client.rank_fallback_relays(peer))
        # Only a success cancels the nursery. It counts even if the connection has ended since.
        was_admitted = nursery.cancel_scope.cancel_called
        if was_admitted or peer in self._sessions.peers():
            return None
        return _pick_failure_to_report(failures + relay_failures)

    async def _try_addresses(
        self, peer: str, failures: list[DialFailed], cancel_on_success: trio.CancelScope
    ) -> None:
        """Cancel `cancel_on_success` once the peer is admitted; return if all addresses have
        failed."""
        addresses = rank_addresses(
            self._book.addresses(peer), self._own_addresses.interface_addresses
        )
        vanished_detector = _VanishedPeerDetector(self._sessions, peer, addresses)

        async def try_address(address: Address, failed: trio.Event) -> None:
            try:
                await self._host.dial(address)
            except DialFailed as error:
                endpoint = f"{address.host}:{address.port}"
                self._record_failure(endpoint, peer, error)
                failures.append(DialFailed(error.reason, f"{endpoint}: {error}"))
                failed.set()
                if error.reason == "connection-refused":
                    vanished_detector.on_connection_refused(address)
            else:
                self._book.mark_working(address)
                cancel_on_success.cancel()

        async with trio.open_nursery() as nursery:
            for address in addresses:
                failed = trio.Event()
                nursery.start_soon(try_address, address, failed)
                with trio.move_on_after(STAGGER_DELAY_S):
                    await failed.wait()

    async def _try_relays(
        self,
        peer: str,
        relays: list[Connection],
        failures: list[DialFailed],
        cancel_on_success: trio.CancelScope,
    ) -> None:
        for relay in relays:
            try:
                await self._relay_client.dial(relay, peer)
            except DialFailed as error:
                if error.is_rejection:
                    self._record_failure(f"a machine behind the relay {relay.peer}", peer, error)
                failures.append(DialFailed(error.reason, f"the relay {relay.peer}: {error}"))
            else:
                cancel_on_success.cancel()
                return

    def _record_failure(self, endpoint: str, peer: str, failure: DialFailed) -> None:
        if failure.is_rejection:
            message = f"refused by {endpoint} (peer {peer}): {failure}"
            self._host.refusals.record_and_warn(
                endpoint, peer, failure.reason, message, by_peer=True
            )
        else:
            self._host.refusals.record(endpoint, peer, str(failure))


def _leads_to(route: Route, address: Address) -> bool:
    """Return whether `route` is a direct path to `address`.

    If the peer has dialed, only its host is known, and it may listen on any port there.
    """
    is_same_host = address.without_zone().host == strip_zone(route.host)
    return route.path == "direct" and (
        is_same_host or route.address == f"{address.host}:{address.port}"
    )


def _pick_failure_to_report(failures: list[DialFailed]) -> DialFailed:
    """Return the first rejection by the peer if there is one, and otherwise the first failure."""
    if not failures:
        return DialFailed("unreachable", "no address of it is known")
    for failure in failures:
        if failure.is_rejection:
            return failure
    return failures[0]
