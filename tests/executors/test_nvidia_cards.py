"""Which NVIDIA card is behind a number, as a mock of `nvidia-smi` tells."""

import os

import pytest
import trio

from pxd.cluster.records import Device
from pxd.executors import devices, ready_executors, worker_process
from pxd.executors.gpu_visibility import (
    device_environment,
    environment_for_device,
    read_allowed_gpus,
)
from pxd.executors.joined_gpus import find_tp_problem
from pxd.executors.ready_executors import ReadyExecutors
from pxd.executors.worker_process import WorkerExecutor
from pxd.machine import hardware
from pxd.models.errors import ModelError
from pxd.settings import Settings
from tests.executors.fake_executor import fake_executor
from tests.models.files import write_model

TWO_CARDS = "GPU 0: NVIDIA RTX (UUID: GPU-aa)\nGPU 1: NVIDIA RTX (UUID: GPU-bb)\n"
DIVIDED = """\
GPU 0: NVIDIA H100 80GB HBM3 (UUID: GPU-aa)
  MIG 1c.3g.40gb  Device  0: (UUID: MIG-a0)
  MIG 2c.3g.40gb  Device  1: (UUID: MIG-shares-a0)
  MIG 1g.10gb     Device  2: (UUID: MIG-a2)
  MIG 1g.10gb     Device  3: (UUID: MIG-a3)
GPU 1: NVIDIA H200 (UUID: GPU-bb)
"""


@pytest.fixture
def smi(tmp_path, monkeypatch):
    """Return a function that sets what `nvidia-smi` says."""
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("CUDA_MPS_PIPE_DIRECTORY", str(tmp_path))
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER"):
        monkeypatch.delenv(name, raising=False)

    def say(listing, mode="Default"):
        command = tmp_path / "nvidia-smi"
        cases = f"-L) echo '{listing}';; *compute_mode*) echo {mode};;"
        command.write_text(f'#!/bin/sh\ncase "$*" in {cases} esac\n')
        command.chmod(0o755)

    return say


def test_measurement_holds_only_for_the_same_cards_in_the_same_order(smi, tmp_path, monkeypatch):
    settings = Settings(data_dir=tmp_path, name="box", executor="mlx")
    smi(TWO_CARDS)
    devices._write_cache(settings, (Device(),))
    for listing in (TWO_CARDS.replace("GPU-bb", "GPU-cc"), DIVIDED, TWO_CARDS):
        smi(listing)
        assert bool(devices.load_cached_devices(settings)) == (listing == TWO_CARDS)
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    assert not devices.load_cached_devices(settings)


def test_card_of_any_maker_is_told_from_another_model_in_its_slot(tmp_path):
    (card := tmp_path / "sys/bus/pci/devices/0000:03:00.0").mkdir(parents=True)
    for name, value in (("vendor", "0x1002"), ("class", "0x030000"), ("device", "0x744c")):
        (card / name).write_text(f"{value}\n")
    before = hardware.identify_card_models(tmp_path)
    (card / "revision").write_text("0xcc\n")
    assert hardware.identify_card_models(tmp_path) != before


@pytest.mark.parametrize(
    ("listing", "visible", "allowed"),
    [
        ("", None, None),
        (TWO_CARDS, None, None),
        (TWO_CARDS, "GPU-bb", ["GPU-bb"]),
        (DIVIDED, None, ["MIG-a0", "MIG-a2", "MIG-a3", "GPU-bb"]),
        (DIVIDED, "GPU-b,GPU-a", ["GPU-bb", "MIG-a0", "MIG-a2", "MIG-a3"]),
        (DIVIDED.partition("GPU 1")[0], "0", ["MIG-a0", "MIG-a2", "MIG-a3"]),
        (TWO_CARDS, "0", ["0"]),
        (DIVIDED, "MIG-a3", ["MIG-a3"]),
        (DIVIDED, "", []),
    ],
)
def test_each_allowed_mig_instance_is_a_gpu(smi, monkeypatch, listing, visible, allowed):
    smi(listing)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert read_allowed_gpus() == allowed


async def test_mig_instances_are_told_apart_and_never_joined(smi, tmp_path, monkeypatch):
    async def measure(_):
        return Device(kind="cuda", uuid="0000:01:00.0")

    smi(DIVIDED)
    monkeypatch.setattr(worker_process, "open_executor", lambda *_, **__: fake_executor())
    monkeypatch.setattr(WorkerExecutor, "measure", measure)
    found = [await worker_process.measure_device(environment=device_environment(n)) for n in (0, 3)]
    assert [device.uuid for device in found] == ["MIG-a0", "GPU-bb"]
    settings = Settings(data_dir=tmp_path, name="box", tensor_parallel=2)
    assert "needs 2 NVIDIA GPUs" in find_tp_problem(settings)


def test_one_failed_call_changes_no_selection(smi, tmp_path):
    smi(DIVIDED)
    command = tmp_path / "nvidia-smi"
    fail_once = f"#!/bin/sh\nmkdir {tmp_path}/failed 2>/dev/null && exit 15\n"
    command.write_text(fail_once + command.read_text())
    assert device_environment(3)["CUDA_VISIBLE_DEVICES"] == "GPU-bb"
    assert (tmp_path / "failed").exists()


@pytest.mark.parametrize(
    ("device", "cuda", "vulkan"),
    [
        (Device(kind="cuda", gpu=3, uuid="GPU-bb"), "GPU-bb", "3"),
        (Device(kind="cuda", gpu=1, uuid="MIG-a2"), "MIG-a2", "1"),
        (Device(kind="cuda", gpu=0, other_gpus=(1,), uuid="GPU-aa,GPU-bb"), "GPU-aa,GPU-bb", "0"),
        (Device(kind="cuda", gpu=1, uuid="0000:01:00.0"), "1", "1"),
        (Device(), "-1", ""),
    ],
)
def test_measured_device_is_selected_without_nvidia_smi(smi, device, cuda, vulkan):
    smi("")
    environment = environment_for_device(device)
    assert environment["CUDA_VISIBLE_DEVICES"] == cuda
    assert environment["GGML_VK_VISIBLE_DEVICES"] == vulkan


@pytest.mark.parametrize("mode", ["Default", "Exclusive_Process", "Exclusive_Process with MPS"])
async def test_second_engine_is_not_started_on_an_exclusive_card(
    smi, tmp_path, nursery, monkeypatch, mode
):
    smi(TWO_CARDS, mode)
    if "MPS" in mode:
        (tmp_path / "control").touch()
    model, card = write_model(tmp_path / "model"), Device(name="RTX", uuid="GPU-aa")
    executors = ReadyExecutors([card, Device()], lambda *_: fake_executor(), tmp_path, nursery)

    async def run_stage(device):
        async with executors.open(model, device, "llama.cpp") as executor:
            assert executor.pid

    async with trio.open_nursery() as stages, executors.open(model, 0, "llama.cpp"):
        await run_stage(1)
        if mode == "Exclusive_Process":
            with monkeypatch.context() as patch:
                patch.setattr(ready_executors, "HANDOVER_S", 0)
                with pytest.raises(ModelError, match="RTX is in exclusive compute mode"):
                    await run_stage(0)
            stages.start_soon(run_stage, 0)  # It gets the card once the first stage has ended.
        else:
            await run_stage(0)
