"""Measures how far another member's clock is off, by NTP's formula (RFC 5905, section 8)."""

import time
from collections.abc import Callable
from typing import Annotated

import msgspec

from pxd.p2p.network import Method, Network

SAMPLES = 3


class ClockReading(msgspec.Struct, frozen=True):
    """The answering node's wall clock when the call arrived, in seconds since the epoch."""

    now: Annotated[float, msgspec.Meta(ge=-1e15, le=1e15)]


CLOCK: Method[None, ClockReading] = Method("pxd.clock", type(None), ClockReading)


class ClockOffset(msgspec.Struct, frozen=True):
    """The peer's clock is ahead of this one's by `seconds`, give or take `uncertainty`."""

    seconds: float
    uncertainty: float


class ClockProber:
    """Serves `CLOCK` and asks others. `wall` counts from the epoch, `steady` from any time."""

    def __init__(
        self,
        wall: Callable[[], float] = time.time,
        steady: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._wall = wall
        self._steady = steady

    async def serve(self, _: str, __: None) -> ClockReading:
        return ClockReading(self._wall())

    async def compare(self, network: Network, peer: str, *, timeout: float) -> ClockOffset:
        """Measure the peer's clock `SAMPLES` times, and return the least uncertain offset.

        Each call may take `timeout` seconds. Raises `NetworkError`.
        """
        best: ClockOffset | None = None
        for _ in range(SAMPLES):
            wall_start = self._wall()
            steady_start = self._steady()
            response = await network.call(peer, CLOCK, None, timeout=timeout)
            rtt = self._steady() - steady_start
            # The peer answers at once, so its times of receipt and of sending are the same.
            offset = ClockOffset(response.now - (wall_start + rtt / 2), rtt / 2)
            if best is None or offset.uncertainty < best.uncertainty:
                best = offset
        assert best is not None
        return best
