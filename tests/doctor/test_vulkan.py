"""What the doctor says of a Radeon that llama.cpp does not see."""

import os
from pathlib import Path

import pytest

from pxd.cluster.records import Device
from pxd.doctor.vulkan import check_vulkan


def test_check_vulkan_warns_of_missing_driver_or_render_node_access(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(name: str, text: str = "") -> None:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    monkeypatch.setattr("pxd.doctor.vulkan.find_library", lambda _: "libvulkan.so.1")
    cpu = Device(executors=("llama.cpp",))
    assert not check_vulkan([cpu], tmp_path)

    write("sys/bus/pci/devices/0000:03:00.0/vendor", "0x1002\n")
    write("sys/bus/pci/devices/0000:03:00.0/class", "0x030000\n")
    write("usr/share/vulkan/icd.d/lvp_icd.x86_64.json")
    write("dev/dri/renderD128")
    [finding] = check_vulkan([cpu], tmp_path)
    assert finding.level == "warning"
    assert "AMD GPU has no Vulkan driver" in finding.text
    assert not check_vulkan([Device(kind="rocm", executors=("llama.cpp",)), cpu], tmp_path)

    write("usr/share/vulkan/icd.d/radeon_icd.x86_64.json")
    assert not check_vulkan([cpu], tmp_path)

    monkeypatch.setattr(os, "access", lambda *_: False)
    [finding] = check_vulkan([cpu], tmp_path)
    assert "usermod -aG render" in finding.remedy
