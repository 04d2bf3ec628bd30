"""A node's offers follow its other programs."""

from collections.abc import Sequence
from pathlib import Path
from unittest.mock import AsyncMock, call

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.records import Device
from pxd.cluster.reports import StageReport
from pxd.machine import hardware
from pxd.machine.memory_budget import GPU_MARGIN
from pxd.serving.devices import memory_offer
from pxd.serving.devices.memory_offer import MemoryOffers, MemoryReader
from pxd.settings import Settings
from pxd.worker.loading import stage_memory
from tests.control.leader import Leader, Models, description

GIB = 1 << 30
SETTINGS = Settings(data_dir=Path(), name="a")


async def test_mac_offer_tracks_large_changes_in_usable_ram_within_limits(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hardware, "memory_total", lambda: 32 * GIB)
    mac = Device(kind="metal", memory_limit=21 * GIB, offer=16 * GIB)
    leader = Leader(Models(description), a=16)
    leader.record("a", devices=(mac,))
    offers = MemoryOffers(leader.view, SETTINGS, MemoryReader([mac]))
    for usable, expected in [(16.5, 16), (30, 21), (10, 10), (1, 8)]:
        monkeypatch.setattr(memory_offer, "_measure_usable_ram", lambda _, gib=usable: gib * GIB)
        await offers.before_load()
        assert leader.view.record.memory == expected * GIB


async def test_gpu_offer_is_free_memory_plus_memory_of_own_stages(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    card = Device(kind="cuda", memory=24 * GIB, free=24 * GIB, offer=24 * GIB - GPU_MARGIN)
    leader = Leader(Models(lambda: description(6, GIB)), a=24)
    leader.record("a", devices=(card,))
    offers = MemoryOffers(leader.view, SETTINGS, MemoryReader([card]))

    async def offer_gib(free_gib: int) -> float:
        async def query(_: Sequence[Device]) -> list[Device]:
            return [replace(card, free=free_gib * GIB)]

        monkeypatch.setattr(memory_offer, "query_free_memory", query)
        await offers.before_load()
        return (leader.view.record.memory + GPU_MARGIN) / GIB

    assert await offer_gib(1) == 1
    assert await offer_gib(16) == 16
    await leader.run_for(60)
    leader.obey()
    assert await offer_gib(10) == 16, "the model has taken 6 GiB"
    assert await offer_gib(18) == 24
    assert await offer_gib(4) == 24, "a loaded model is left alone"
    second = StageReport(model="m", pipeline="p", start=0, end=4, state="loading")
    leader.record("a", stages=(*leader.view.record.stages, second))
    assert await offer_gib(4) == 10
    assert await offer_gib(0) > 6, "the model keeps what it reserves"


@pytest.mark.parametrize("user", ["nobody", "a-model", "another-program"])
async def test_gpu_memory_is_polled_only_while_the_gpu_is_in_use(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch, user: str
) -> None:
    card = Device(kind="cuda", memory=24 * GIB, is_shared=user == "another-program")
    stage = StageReport(model="m", pipeline="p", start=0, end=4, state="loading")
    leader = Leader(Models(description), a=24)
    leader.record("a", devices=(card,), stages=(stage,) if user == "a-model" else ())
    offers = MemoryOffers(leader.view, SETTINGS, MemoryReader([card]))
    update = AsyncMock()
    monkeypatch.setattr(offers, "_update", update)
    with trio.move_on_after(600):
        await offers.run()
    assert (call(read_gpus=True) in update.mock_calls) == (user != "nobody")


def test_available_host_memory_is_total_ram_when_memory_is_promised(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hardware, "memory_available", lambda: 0)
    assert stage_memory.available_host_memory() == 0
    monkeypatch.setattr(stage_memory, "_is_promised", True)
    assert stage_memory.available_host_memory() == hardware.memory_total()
