"""Measures the speed and memory of the GPU that SGLang uses."""

from pxd.cluster.records import Device
from pxd.executors.sglang.required_release import check_version
from pxd.executors.sglang.runtime import choose_device
from pxd.executors.torch import measure as torch_device


def measure() -> Device:
    """Measure the GPU for one to two seconds. Raises `ExecutorError` without a GPU or SGLang."""
    check_version()
    choose_device()  # Raises without a GPU.
    return torch_device.measure("sglang")
