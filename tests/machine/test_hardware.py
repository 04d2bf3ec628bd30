from pathlib import Path

import msgspec
import psutil
import pytest

from pxd.cluster.records import Device
from pxd.machine import hardware

GIB = 1 << 30
DEVICE = Device(kind="cpu", name="Abacus", memory=7, tflops=0.5, bandwidth=9.5, executors=("mlx",))


def test_memory_total_and_available_do_not_exceed_physical_ram() -> None:
    assert 0 <= hardware.memory_available() <= psutil.virtual_memory().total
    assert 0 < hardware.memory_total() <= psutil.virtual_memory().total


def test_this_machine_has_a_name_and_a_stable_key() -> None:
    assert hardware.device_name()
    assert hardware.machine_key() == hardware.machine_key()
    assert hardware.device_name() in hardware.machine_key()


@pytest.mark.parametrize(
    ("total", "available", "cap", "offer"),
    [
        (16 * GIB, 15 * GIB, None, 12 * GIB),
        (16 * GIB, 9 * GIB, None, 9 * GIB),
        (16 * GIB, 1 * GIB, None, 4 * GIB),
        (16 * GIB, 15 * GIB, 2.5, 5 * GIB // 2),
        (16 * GIB, 1 * GIB, 14.0, 14 * GIB),
        (16 * GIB, 15 * GIB, 64.0, 16 * GIB),
        (16 * GIB, 15 * GIB, 0.0, 0),
        (16 * GIB, 15 * GIB, -1.0, 0),
    ],
)
def test_memory_offer_is_the_cap_or_available_clamped_to_25_to_75_percent(
    total: int, available: int, cap: float | None, offer: int
) -> None:
    assert hardware.memory_offer(total, available, cap) == offer


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def groups(root: Path) -> list[hardware.CgroupMemory]:
    return hardware.cgroup_memory(root / "cgroup", root / "membership")


def test_cgroup_2_counts_every_level_that_has_a_limit(tmp_path: Path) -> None:
    write(
        tmp_path,
        {
            "membership": "0::/system/pxd.service\n",
            "cgroup/system/pxd.service/memory.max": "3000\n",
            "cgroup/system/pxd.service/memory.current": "1500\n",
            "cgroup/system/pxd.service/memory.stat": "inactive_file 300\nactive_file 100\n",
            "cgroup/system/memory.max": "max\n",
            "cgroup/system/memory.current": "9000\n",
            "cgroup/memory.max": "5000\n",
            "cgroup/memory.current": "100\n",
        },
    )
    assert groups(tmp_path) == [(3000, 1100), (5000, 100)]


def test_cgroup_v1_limit_is_read_from_the_mount_root_in_a_container(tmp_path: Path) -> None:
    write(
        tmp_path,
        {
            "membership": "5:cpu,cpuacct:/docker/abc\n4:hugetlb,memory:/docker/abc\n0::/x\n",
            "cgroup/memory/memory.limit_in_bytes": "2000\n",
            "cgroup/memory/memory.usage_in_bytes": "700\n",
            "cgroup/memory/memory.stat": "inactive_file 1\ntotal_inactive_file 200\n",
        },
    )
    assert groups(tmp_path) == [(2000, 500)]


def test_cgroup_path_outside_the_mount_falls_back_to_the_root_limit(tmp_path: Path) -> None:
    write(
        tmp_path,
        {
            "membership": "0::/../secret\n",
            "secret/memory.max": "1000\n",
            "secret/memory.current": "300\n",
            "cgroup/memory.max": "2000\n",
            "cgroup/memory.current": "700\n",
        },
    )
    assert groups(tmp_path) == [(2000, 700)]


def test_without_cgroups_there_are_no_limits(tmp_path: Path) -> None:
    assert groups(tmp_path) == []


def test_memory_available_works_without_cgroups(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in a network namespace, which gets a /sys of its own."""
    monkeypatch.setattr(hardware, "cgroup_memory", list)
    assert 0 < hardware.memory_available() <= hardware.memory_total()


def test_measured_speeds_are_remembered_for_the_same_machine_only(tmp_path: Path) -> None:
    path = tmp_path / "hardware.json"
    assert hardware.load_cached(path, "here", Device) is None
    hardware.save_cached(path, "here", DEVICE)
    assert hardware.load_cached(path, "here", Device) == DEVICE
    assert hardware.load_cached(path, "elsewhere", Device) is None
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("content", [b"", b"{}", b"\xff", b'{"key":"here","value":{"tflops":-1}}'])
def test_a_damaged_cache_means_measuring_again(
    tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "hardware.json"
    path.write_bytes(content)
    assert hardware.load_cached(path, "here", Device) is None
    assert "measuring again" in caplog.text


def test_an_old_cache_of_another_shape_is_measured_again(tmp_path: Path) -> None:
    class Older(msgspec.Struct):
        tflops: str

    path = tmp_path / "hardware.json"
    hardware.save_cached(path, "here", Older(tflops="fast"))
    assert hardware.load_cached(path, "here", Device) is None


def test_a_machine_without_cgroups_has_all_of_its_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hardware, "cgroup_memory", list)
    assert hardware.memory_total() == psutil.virtual_memory().total
    assert 0 < hardware.memory_available() <= hardware.memory_total()


def test_gpu_maker_detects_amd_and_nvidia_from_their_drivers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    processor = tmp_path / "sys/class/kfd/kfd/topology/nodes/0/properties"
    processor.parent.mkdir(parents=True)
    processor.write_text("cpu_cores_count 8\ngfx_target_version 0\n")
    assert hardware.gpu_maker(tmp_path) == ""
    (processor.parents[1] / "1").mkdir()
    (processor.parents[1] / "1/properties").write_text("gfx_target_version 110000\n")
    assert hardware.gpu_maker(tmp_path) == "AMD"
    command = tmp_path / "nvidia-smi"
    for code, maker in ((9, "AMD"), (0, "NVIDIA")):
        command.write_text(
            f"#!/bin/sh\necho 'GPU 0: A\n  MIG 1g Device 0:\nGPU 1: B'\nexit {code}\n"
        )
        command.chmod(0o755)
        assert hardware.gpu_maker(tmp_path) == maker
    assert hardware.find_gpus(tmp_path) == ("NVIDIA", ["A", "B"])
    command.unlink()
    (tmp_path / "proc/driver/nvidia/gpus/0000:01:00.0").mkdir(parents=True)
    assert hardware.gpu_maker(tmp_path) == "NVIDIA"


def test_has_nvidia_card_matches_only_nvidia_pci_display_devices(tmp_path: Path) -> None:
    # NVIDIA also makes bridges and sound devices.
    for vendor, kind in (("0x8086", "0x030000"), ("0x10de", "0x060400"), ("0x10de", "0x030200")):
        assert not hardware.has_nvidia_card(tmp_path)
        (card := tmp_path / "sys/bus/pci/devices" / kind).mkdir(parents=True)
        (card / "vendor").write_text(f"{vendor}\n")
        (card / "class").write_text(f"{kind}\n")
    assert hardware.has_nvidia_card(tmp_path)


def test_count_fast_cores_excludes_efficiency_cores_and_hyperthreads(tmp_path: Path) -> None:
    devices = tmp_path / "sys/devices"
    for cpu, siblings in enumerate(("03", "03", "0c", "0c", "10", "20", "40")):
        topology = devices / f"system/cpu/cpu{cpu}/topology"
        topology.mkdir(parents=True)
        (topology / "thread_siblings").write_text(siblings)
    (devices / "cpu_core").mkdir()
    (devices / "cpu_core/cpus").write_text("0-3,6\n")
    assert hardware.count_fast_cores(tmp_path) == 3
