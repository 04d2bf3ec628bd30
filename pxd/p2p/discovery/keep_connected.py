"""Stays connected with every known member.

Each peer has a task that dials it with exponential backoff, waits while it is connected, and starts
again when the connection is lost. Delays are in seconds.
"""

import logging
import random

import trio

from pxd.p2p.connect.backoff import Backoff
from pxd.p2p.connect.dialer import Dialer
from pxd.p2p.connect.host import DialFailed
from pxd.p2p.connect.sessions import Sessions
from pxd.p2p.network import StartSoon

log = logging.getLogger(__name__)

FIRST_DELAY = 0.5
MAX_DELAY = 30.0
REFUSED_DELAY = 60.0
"""In seconds. A peer that refused this node will do so again until a person changes something."""

JITTER_PER_PEER_S = 0.01
"""Seconds per known peer over which simultaneous attempts to all of them are spread."""

MAX_TARGETS = 1024


class _Target:
    """A peer that this node wants to be connected with."""

    def __init__(self, peer: str, *, is_user_requested: bool) -> None:
        self.peer = peer
        self.is_user_requested = is_user_requested
        """Whether a person asked for this peer, so that a failure is logged as a warning."""
        self.retry_now = trio.Event()
        """Set if there is a reason to try at once."""
        self.should_reset_backoff = False
        """Whether earlier failures no longer matter, because the network has changed."""
        self.was_rejected = False
        """Whether the last dial was rejected, for a wrong key or version or a ban."""
        self._logged_failure: str | None = None
        self._has_logged_connection = False

    def record_connected(self) -> None:
        self.was_rejected = False
        if not self._has_logged_connection:
            level = logging.INFO if self._logged_failure else logging.DEBUG
            log.log(level, "connected with %s", self.peer)
        self._has_logged_connection = True
        self._logged_failure = None

    def record_failure(self, failure: DialFailed) -> None:
        """Note a failed dial, and log it unless it repeats the previous failure."""
        self.was_rejected = failure.is_rejection
        # The dialer has already logged a rejection, with advice.
        if not failure.is_rejection and str(failure) != self._logged_failure:
            level = logging.WARNING if self.is_user_requested else logging.INFO
            log.log(level, "cannot reach %s yet, still trying: %s", self.peer, str(failure))
        self._has_logged_connection = False
        self._logged_failure = str(failure)


class Reconnector:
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

    def add_peer(self, peer: str, *, is_user_requested: bool = False) -> None:
        """Stay connected with `peer` from now on; try at once unless it has refused this node.

        Failures are logged as warnings if the peer `is_user_requested`.
        """
        target = self._targets.get(peer)
        if target:
            if not target.was_rejected:
                target.retry_now.set()
        elif len(self._targets) < MAX_TARGETS:
            target = self._targets[peer] = _Target(peer, is_user_requested=is_user_requested)
            self._start_soon(self._keep_connected, target)

    def retry_all(self) -> None:
        """Try all unreachable peers again, because the network has changed."""
        for target in self._targets.values():
            target.should_reset_backoff = True
            target.was_rejected = False
            target.retry_now.set()

    def _on_peer(self, peer: str, up: bool) -> None:
        if peer in self._targets:
            self._targets[peer].retry_now.set()
        elif up:
            self.add_peer(peer)

    async def _keep_connected(self, target: _Target) -> None:
        backoff = Backoff(FIRST_DELAY, MAX_DELAY, self._rng)
        while True:
            target.retry_now = trio.Event()
            if target.should_reset_backoff:
                target.should_reset_backoff = False
                backoff.reset()
                # Do not dial hundreds of peers at the same moment.
                await trio.sleep(self._rng.uniform(0, JITTER_PER_PEER_S * len(self._targets)))
            session = self._sessions.get(target.peer)
            if session:
                target.record_connected()
                backoff.reset()
                await session.ended.wait()
                # Both ends notice the loss at once. Random delays make them dial once, not twice.
                await trio.sleep(self._rng.uniform(0, FIRST_DELAY))
                continue
            failure = await self._dialer.dial(target.peer)
            if failure is None:
                if self._sessions.get(target.peer) is None:
                    # The peer hung up at once, and may do so every time.
                    await trio.sleep(self._rng.uniform(0, FIRST_DELAY))
                continue
            target.record_failure(failure)
            delay = backoff.next_delay()
            if target.was_rejected:
                delay = REFUSED_DELAY * self._rng.uniform(1.0, 1.5)
            with trio.move_on_after(delay):
                await target.retry_now.wait()
