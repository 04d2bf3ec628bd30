"""Whoever keeps others waiting waits in turn, and nobody else does."""

import pytest
import trio
from trio.testing import MockClock

from pxd.serving.requests.throttle import BURST_S, NEGLIGIBLE_S, TIME_FRACTION, Throttle


async def test_throttle_delays_only_the_tenant_that_exceeded_its_burst(
    autojump_clock: MockClock,
) -> None:
    throttle = Throttle()
    throttle.charge("guest", BURST_S + 1)
    await throttle.charge_and_wait("other", BURST_S)
    await throttle.charge_and_wait("guest", NEGLIGIBLE_S)
    assert trio.current_time() == 0
    await throttle.charge_and_wait("guest", 1)
    assert trio.current_time() == pytest.approx(2 / TIME_FRACTION)
