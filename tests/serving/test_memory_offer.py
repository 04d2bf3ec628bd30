"""A Mac's offer follows its other programs."""

import pytest
import trio
from trio.testing import MockClock

from pxd import hardware
from pxd.cluster.records import Device, StageReport
from pxd.executors.loading import stage_memory
from pxd.serving import memory_offer
from pxd.serving.memory_offer import CHECK_S, compute_next_offer, keep_memory_offer_updated
from tests.serving.harness import ServingCluster

GIB = 1 << 30


@pytest.mark.parametrize(
    ("usable", "reserved", "expected"),
    [(30, 0, 21), (16.5, 0, 16), (10, 0, 10), (1, 0, 8), (10, 13, 13), (10, 20, 16)],
)
def test_an_offer_is_steady_and_leaves_models_their_memory(
    usable: float, reserved: int, expected: int
) -> None:
    offer = compute_next_offer(
        16 * GIB, 32 * GIB, int(usable * GIB), reserved * GIB, limit=21 * GIB
    )
    assert offer == expected * GIB


async def test_the_record_follows_even_beside_a_failed_stage(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hardware, "memory_total", lambda: 32 * GIB)
    monkeypatch.setattr(memory_offer, "_measure_resident_bytes", lambda: GIB)
    async with ServingCluster("a").running() as cluster, trio.open_nursery() as nursery:
        failed = StageReport(model="m", pipeline="p", start=0, end=4, state="failed")
        cluster.update("a", devices=(Device(kind="metal", offer=8 * GIB),), stages=(failed,))
        view = cluster.nodes["a"].view
        nursery.start_soon(keep_memory_offer_updated, view)
        for free in (19, 11):
            monkeypatch.setattr(hardware, "memory_available", lambda free=free: free * GIB)
            with trio.fail_after(100 * CHECK_S):
                await cluster.until(
                    lambda free=free: view.record.devices[0].offer == (free + 1) * GIB
                )
        nursery.cancel_scope.cancel()


def test_promised_memory_need_not_be_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hardware, "memory_available", lambda: 0)
    assert stage_memory.available_host_memory() == 0
    monkeypatch.setattr(stage_memory, "_is_promised", True)
    assert stage_memory.available_host_memory() == hardware.memory_total()
