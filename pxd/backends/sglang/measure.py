"""Measures the speed and memory of the GPU that SGLang uses."""

from pxd.backends.sglang.required_release import check_version
from pxd.backends.sglang.runtime import choose_device
from pxd.backends.torch import measure as torch_device
from pxd.cluster.records import Device


def measure() -> Device:
    """Measure the GPU for one to two seconds. Raises `ExecutorError` without a GPU or SGLang."""
    check_version()
    choose_device()  # Raises without a GPU.
    return torch_device.measure("sglang")
