"""Stays connected with every known member.

Each peer has a task that dials it with exponential backoff, waits while it is connected, and starts
again when the connection is lost. Delays are in seconds.
"""

import logging
import random

import trio

from pxd.p2p.connect.dialer import REFUSED, Backoff, Dialer
from pxd.p2p.connect.sessions import Sessions
from pxd.p2p.network import StartSoon

log = logging.getLogger("pxd.p2p")

FIRST_DELAY = 0.5
MAX_DELAY = 30.0
REFUSED_DELAY = 60.0
"""In seconds. A peer that refused this node will do so again until a person changes something."""

SPREAD = 0.01
"""Seconds per known peer over which simultaneous attempts to all of them are spread."""

MAX_TARGETS = 1024


class _Target:
    """A peer that this node wants to be connected with."""

    def __init__(self, peer: str, *, wanted: bool) -> None:
        self.peer = peer
        self.wanted = wanted
        """Whether a person asked for this peer, so that a failure is logged as a warning."""
        self.retry_now = trio.Event()
        """Set if there is a reason to try at once."""
        self.resets_backoff = False
        """Whether earlier failures no longer matter, because this machine has moved."""
        self.refused = False
        """Whether the last dial was rejected, for a wrong key or version or a ban."""
        self.state: str | None = None
        """The last problem that was logged; empty once connected, None before any attempt."""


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
                target.retry_now.set()
        elif len(self._targets) < MAX_TARGETS:
            target = self._targets[peer] = _Target(peer, wanted=wanted)
            self._start_soon(self._keep_connected, target)

    def try_again(self) -> None:
        """Try all unreachable peers again, because this machine has moved."""
        for target in self._targets.values():
            target.resets_backoff = True
            target.refused = False
            target.retry_now.set()

    def _on_peer(self, peer: str, up: bool) -> None:
        if peer in self._targets:
            self._targets[peer].retry_now.set()
        elif up:
            self.seek(peer)

    async def _keep_connected(self, target: _Target) -> None:
        backoff = Backoff(FIRST_DELAY, MAX_DELAY, self._rng)
        while True:
            target.retry_now = trio.Event()
            if target.resets_backoff:
                target.resets_backoff = False
                backoff.reset()
                # Do not dial hundreds of peers at the same moment.
                await trio.sleep(self._rng.uniform(0, SPREAD * len(self._targets)))
            session = self._sessions.get(target.peer)
            if session:
                target.refused = False
                self._report(target, problem="")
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
            target.refused = failure.reason in REFUSED
            delay = backoff.next()
            if target.refused:
                # The dialer has already logged the reason and the remedy.
                target.state = str(failure)
                delay = REFUSED_DELAY * self._rng.uniform(1.0, 1.5)
            else:
                self._report(target, str(failure))
            with trio.move_on_after(delay):
                await target.retry_now.wait()

    def _report(self, target: _Target, problem: str) -> None:
        """Log `problem` unless it was the last one logged. An empty one means connected."""
        if problem == target.state:
            return
        had_problem = bool(target.state)
        target.state = problem
        if problem:
            level = logging.WARNING if target.wanted else logging.INFO
            log.log(level, "cannot reach %s yet, still trying: %s", target.peer, problem)
        else:
            level = logging.INFO if had_problem else logging.DEBUG
            log.log(level, "connected with %s", target.peer)
