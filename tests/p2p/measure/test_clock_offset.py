"""Comparing clocks with a peer."""

import pytest
import trio

from pxd.p2p.measure.clock_offset import CLOCK, SAMPLES, ClockProber, ClockReading
from pxd.p2p.network import NetworkError
from tests.p2p.nodes import Nodes


async def test_compare_measures_peer_clock_offset_within_uncertainty(nodes: Nodes) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    ahead = ClockProber(wall=lambda: trio.current_time() + 100.0, steady=trio.current_time)
    a.serve(CLOCK, ahead.serve)
    here = ClockProber(wall=trio.current_time, steady=trio.current_time)
    offset = await here.compare(b, a.peer_id, timeout=5)
    assert abs(offset.seconds - 100.0) <= offset.uncertainty
    b.serve(CLOCK, here.serve)
    back = await ahead.compare(a, b.peer_id, timeout=5)
    assert abs(back.seconds + 100.0) <= back.uncertainty


class Scripted:
    """A network on which calls take the given times on the way there, and none back."""

    def __init__(self, *delays: float) -> None:
        self._delays = list(delays)
        self.time = 0.0

    async def call(
        self, peer: str, method: object, request: object, *, timeout: float
    ) -> ClockReading:
        delay = self._delays.pop(0)
        self.time += delay
        return ClockReading(self.time + 5.0)


async def test_compare_uses_sample_with_lowest_round_trip_time() -> None:
    network = Scripted(0.4, 0.02, 0.2)
    clock = ClockProber(wall=lambda: network.time, steady=lambda: network.time)
    offset = await clock.compare(network, "ben", timeout=1)  # type: ignore[arg-type]
    # All of the delay lies on one side: the formula is off by half of it, as it says.
    assert offset.uncertainty == pytest.approx(0.01)
    assert offset.seconds == pytest.approx(5.01)
    assert SAMPLES == 3


async def test_compare_raises_network_error_if_peer_lacks_clock_rpc(nodes: Nodes) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    with pytest.raises(NetworkError):
        await ClockProber().compare(b, a.peer_id, timeout=5)


async def test_clock_prober_serve_returns_wall_clock_time() -> None:
    assert await ClockProber(wall=lambda: 12.5).serve("anybody", None) == ClockReading(12.5)
