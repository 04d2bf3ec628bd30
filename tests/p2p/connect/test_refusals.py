import logging

import pytest

from pxd.p2p.connect import refusals
from pxd.p2p.connect.refusals import Refusals


def test_refusals_are_bounded_and_not_logged_again_and_again(
    caplog: pytest.LogCaptureFixture,
) -> None:
    now = 0.0
    refused = Refusals(clock=lambda: now)
    with caplog.at_level(logging.WARNING, "pxd.p2p"):
        for number in range(1000):
            refused.record_and_warn("192.0.2.1", f"peer{number}", "wrong-key", "go away")
        assert len(caplog.records) == 1
        refused.record_and_warn("192.0.2.2", "peer", "wrong-key", "go away")
        refused.record_and_warn("192.0.2.1", "peer", "older", "too old")
        now += refusals.LOG_INTERVAL_S
        refused.record_and_warn("192.0.2.1", "peer", "wrong-key", "go away")
        assert len(caplog.records) == 4
    latest = refused.latest()
    assert len(latest) == refusals.CAPACITY
    assert latest[-1].reason == "wrong-key"
    refused.forget("peer")
    assert "peer" not in {refusal.peer for refusal in refused.latest()}
