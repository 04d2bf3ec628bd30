"""Stays connected with every known member, and switches when a better path appears."""

import logging
import random

import trio

from pxd.p2p.address.address_book import AddressBook, nearness, routes
from pxd.p2p.address.own_addresses import OwnAddresses
from pxd.p2p.connect.dialer import REFUSED, Backoff, Dialer
from pxd.p2p.connect.host import DialFailed, Host
from pxd.p2p.connect.sessions import Sessions
from pxd.p2p.network import StartSoon

log = logging.getLogger("pxd.p2p")

FIRST_DELAY = 0.5
MAX_DELAY = 30.0
REFUSED_DELAY = 60.0
"""In seconds. A peer that refused this node will do so again until a person changes something."""

SPREAD = 0.01
"""Seconds per known peer over which simultaneous attempts to all of them are spread."""

TARGETS = 1024


class _Target:
    """A peer that this node wants to be connected with."""

    def __init__(self, peer: str, *, wanted: bool) -> None:
        self.peer = peer
        self.wanted = wanted
        self.poke = trio.Event()
        """Set if there is a reason to try at once."""
        self.afresh = False
        """Whether earlier failures no longer matter, because this machine has moved."""
        self.refused = False
        self.state: str | None = None


class KeepConnected:
    """Dials every known peer until it is connected; one task per peer."""

    def __init__(
        self,
        start_soon: StartSoon,
        dialer: Dialer,
        sessions: Sessions,
        rng: random.Random | None = None,
    ) -> None:
        self._start_soon = start_soon
        self._dialer = dialer
        self._sessions = sessions
        self._rng = rng or random.Random()
        self._targets: dict[str, _Target] = {}
        sessions.on_peer(self._on_peer)

    def seek(self, peer: str, *, wanted: bool = False) -> None:
        """Stay connected with `peer` from now on; try at once unless it has refused this node.

        `wanted` means that a person asked for it, so that a failure deserves a warning.
        """
        target = self._targets.get(peer)
        if target:
            if not target.refused:
                target.poke.set()
        elif len(self._targets) < TARGETS:
            target = self._targets[peer] = _Target(peer, wanted=wanted)
            self._start_soon(self._pursue, target)

    def try_again(self) -> None:
        """Try all unreachable peers again, because this machine has moved."""
        for target in self._targets.values():
            target.afresh = True
            target.refused = False
            target.poke.set()

    def _on_peer(self, peer: str, up: bool) -> None:
        if peer in self._targets:
            self._targets[peer].poke.set()
        elif up:
            self.seek(peer)

    async def _pursue(self, target: _Target) -> None:
        backoff = Backoff(FIRST_DELAY, MAX_DELAY, self._rng)
        while True:
            target.poke = trio.Event()
            if target.afresh:
                target.afresh = False
                backoff.reset()
                # Do not dial hundreds of peers at the same moment.
                await trio.sleep(self._rng.uniform(0, SPREAD * len(self._targets)))
            session = self._sessions.get(target.peer)
            if session:
                target.refused = False
                self._report(target, "")
                backoff.reset()
                await session.ended.wait()
                # Both ends notice the loss at once. Random delays make them dial once, not twice.
                await trio.sleep(self._rng.uniform(0, FIRST_DELAY))
                continue
            failure = await self._dialer.dial(target.peer)
            if failure is None:
                continue
            target.refused = failure.reason in REFUSED
            delay = backoff.next()
            if target.refused:
                # The dialer has already logged the reason and the remedy.
                target.state = str(failure)
                delay = REFUSED_DELAY * self._rng.uniform(1.0, 1.5)
            else:
                self._report(target, str(failure))
            with trio.move_on_after(delay):
                await target.poke.wait()

    def _report(self, target: _Target, problem: str) -> None:
        """Log the state if it has changed."""
        if problem == target.state:
            return
        target.state = problem
        if problem:
            level = logging.WARNING if target.wanted else logging.INFO
            log.log(level, "cannot reach %s yet: %s; still trying", target.peer, problem)
        else:
            log.info("connected with %s", target.peer)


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
        own: OwnAddresses,
    ) -> None:
        self._host = host
        self._sessions = sessions
        self._book = book
        self._own = own
        self._checking: set[str] = set()
        self._pending: set[str] = set()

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
                    if peer in self._pending or not await self._improve(peer):
                        break
        finally:
            self._checking.discard(peer)

    async def _improve(self, peer: str) -> bool:
        """Returns whether there is a better path that could not be used."""
        session, among = self._sessions.get(peer), self._own.locals
        if session is None or not session.alive:
            return False
        now = nearness(session.connection.host, among)
        failed = False
        for address in routes(self._book.addresses(peer), among):
            there = nearness(address.host, among)
            if now is None or there is None or there >= now:
                break
            try:
                await self._host.dial(address)
            except DialFailed as error:
                log.debug("no better path to %s at %s: %s", peer, address.host, error)
                failed = True
            else:
                log.info("now connected with %s over a faster path, %s", peer, address.host)
                return False
        return failed
