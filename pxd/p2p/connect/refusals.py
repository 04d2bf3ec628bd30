"""Remembers and logs refused and failed connections, for `pxd status` and `pxd doctor`.

The same refusal is logged once per ten minutes.
"""

import logging
import time
from collections.abc import Callable

import msgspec
from cachetools import FIFOCache

CAPACITY = 256
LOG_INTERVAL_S = 600.0

log = logging.getLogger(__name__)

_INVITE_AGAIN = (
    "if it is meant to join, run `pxd invite` on a member, and `pxd join CODE` on the other "
    "one; `pxd doctor` has details"
)
REMEDIES = {
    "wrong-key": _INVITE_AGAIN,
    "old-key": _INVITE_AGAIN,
    "protocol": _INVITE_AGAIN,
    "older": "run `pxd update` there",
    "newer": "run `pxd update` on this machine",
    "banned": "any member can let it back in with `pxd kick --undo` and a new invitation",
}
"""The remedy for each reason of a refusal."""


class Refusal(msgspec.Struct, frozen=True):
    """One refused or failed connection."""

    address: str
    """Empty if it is not known."""
    peer: str
    """Empty if it is not known."""
    reason: str
    at: float
    """Seconds since the epoch."""
    message: str = ""
    """The sentence that was logged, if any."""
    by_peer: bool = False
    """Whether the other node refused this one."""


class Refusals:
    """The latest reason per address and peer, at most `CAPACITY` of them."""

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._latest: FIFOCache[tuple[str, str], Refusal] = FIFOCache(CAPACITY)
        """By (address, peer id)."""
        self._warned_at: FIFOCache[tuple[str, str], float] = FIFOCache(CAPACITY)
        """When each (address, reason) was last logged."""

    def latest(self) -> tuple[Refusal, ...]:
        """Return the remembered refusals, oldest first."""
        return tuple(sorted(self._latest.values(), key=lambda refusal: refusal.at))

    def record(
        self, address: str, peer: str, reason: str, message: str = "", *, by_peer: bool = False
    ) -> None:
        """Remember a refusal without logging it."""
        refusal = Refusal(address, peer, reason, self._clock(), message, by_peer)
        self._latest[address, peer] = refusal

    def forget(self, peer: str) -> None:
        """Drop all entries about a peer that is connected now."""
        for address, refused_peer in list(self._latest):
            if refused_peer == peer:
                del self._latest[address, peer]

    def record_and_warn(
        self, address: str, peer: str, reason: str, message: str, *, by_peer: bool = False
    ) -> None:
        """Note the refusal, and log `message` with a remedy, at most once per `LOG_INTERVAL_S`."""
        if reason in REMEDIES:
            message = f"{message}; {REMEDIES[reason]}"
        self.record(address, peer, reason, message, by_peer=by_peer)
        key = (address, reason)
        now = self._clock()
        warned_at = self._warned_at.get(key)
        if warned_at is not None and now - warned_at < LOG_INTERVAL_S:
            return
        self._warned_at[key] = now
        log.warning("%s", message)
