"""The device file that CUDA needs, and that NVIDIA's driver does not create at boot."""

import os
from pathlib import Path

import pytest

from pxd.doctor.cuda import check_cuda
from pxd.machine import hardware


def test_a_missing_uvm_device_is_named_until_nvidia_modprobe_has_made_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = tmp_path / "dev/nvidia-uvm"
    device.parent.mkdir()
    program = tmp_path / "nvidia-modprobe"
    # The real one makes the file only for a minor number, and without -u it makes /dev/nvidia0.
    program.write_text(f'#!/bin/sh\n[ "$*" = "-u -c 0" ] && touch {device}\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    hardware.create_uvm_device(tmp_path)
    assert not device.exists(), "there is no NVIDIA driver"
    assert not check_cuda(tmp_path)

    (tmp_path / "proc/driver/nvidia/gpus/0000:01:00.0").mkdir(parents=True)
    [finding] = check_cuda(tmp_path)
    assert "/dev/nvidia-uvm" in finding.text
    assert "sudo nvidia-modprobe -u -c 0" in finding.remedy
    hardware.create_uvm_device(tmp_path)
    assert not check_cuda(tmp_path)
