"""When a node measures the engine for safetensors that its start has left out."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.models_on_disk import ModelDetails, ModelOnDisk
from pxd.cluster.records import Device
from pxd.daemon import late_measurement
from pxd.daemon.late_measurement import MIN_QUIET_S, LateMeasurement
from pxd.settings import Settings
from tests.control.leader import Leader, Models, description
from tests.serving.conftest import inline_clock
from tests.serving.views import view

PROVISIONAL = Device(executors=("llama.cpp", "torch"), offer=9, tflops=1, is_provisional=True)
MEASURED = Device(executors=("llama.cpp", "mlx"), tflops=2)
MEASURE_S = 4


class Machine:
    def __init__(self, directory: Path) -> None:
        self.cluster = view("a")
        self.cluster.update(devices=(PROVISIONAL,))
        self.is_busy = False
        self.is_measuring = False
        self.num_starts = 0
        self.executors = Mock()
        settings = Settings(data_dir=directory, name="a")
        self.late = LateMeasurement(settings, self.cluster, self.executors, lambda: self.is_busy)

    async def measure(self, *_: object) -> Device:
        self.is_measuring = True
        self.num_starts += 1
        try:
            await trio.sleep(MEASURE_S)
        finally:
            self.is_measuring = False
        return MEASURED

    @property
    def is_measured(self) -> bool:
        return self.cluster.record.devices == (replace(MEASURED, offer=9),)

    def store(self, file_format: str) -> None:
        self.cluster.update(models=(ModelOnDisk("m", details=ModelDetails(format=file_format)),))
        self.cluster.changed.notify()


@pytest.fixture
async def machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> Machine:
    machine = Machine(tmp_path)
    monkeypatch.setattr(late_measurement, "complete_measurement", machine.measure)
    nursery.start_soon(machine.late.run)
    return machine


async def test_only_a_model_in_safetensors_causes_the_measurement(
    machine: Machine, autojump_clock: MockClock
) -> None:
    machine.store("gguf")
    await trio.sleep(3600)
    assert not machine.is_measured
    machine.store("safetensors")
    await trio.sleep(2 * MEASURE_S)
    assert machine.is_measured


async def test_description_on_an_idle_node_waits_for_the_measurement(
    machine: Machine, autojump_clock: MockClock
) -> None:
    await machine.late.request()
    assert machine.is_measured
    assert machine.cluster.record.software.startswith("llama.cpp+mlx ")
    machine.executors.set_devices.assert_called_once_with(machine.cluster.record.devices)


async def test_measurement_yields_to_requests_and_delays_no_description(
    machine: Machine, autojump_clock: MockClock
) -> None:
    machine.store("safetensors")
    await trio.sleep(1)
    assert machine.is_measuring
    machine.is_busy = True
    await machine.late.request()
    for _ in range(100):
        await trio.sleep(0.5)
        assert not machine.is_measuring
    machine.is_busy = False
    await trio.sleep(MIN_QUIET_S + 2 * MEASURE_S)
    assert machine.is_measured


@pytest.mark.parametrize(("pause_s", "max_starts"), [(3, 1), (MIN_QUIET_S + 3, 2)])
async def test_pauses_between_requests_do_not_start_it_again_and_again(
    machine: Machine, autojump_clock: MockClock, pause_s: float, max_starts: int
) -> None:
    machine.store("safetensors")
    await trio.sleep(1)
    for _ in range(8):
        machine.is_busy = True
        await trio.sleep(5)
        machine.is_busy = False
        await trio.sleep(pause_s)
    assert 1 <= machine.num_starts <= max_starts
    await trio.sleep(3 * MIN_QUIET_S)
    assert machine.is_measured


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> MockClock:
    return inline_clock(monkeypatch)


@pytest.mark.parametrize(("layer_mib", "is_measured"), [(100, True), (220, False)])
async def test_measurement_leaves_the_memory_to_a_model_that_barely_fits(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    nursery: trio.Nursery,
    clock: MockClock,
    layer_mib: int,
    is_measured: bool,
) -> None:
    leader = Leader(Models(lambda: description(6, layer_mib << 20)), a=2)
    await leader.run_for(60)
    assert leader.model().pipelines
    measure = AsyncMock(return_value=MEASURED)
    monkeypatch.setattr(late_measurement, "complete_measurement", measure)
    late = LateMeasurement(
        Settings(data_dir=tmp_path, name="a"), leader.view, Mock(), lambda: False
    )
    nursery.start_soon(late.run)
    await late.request()
    await trio.sleep(60)
    assert measure.called == is_measured
    leader.choose()
    await leader.run_for(60)
    assert measure.called
