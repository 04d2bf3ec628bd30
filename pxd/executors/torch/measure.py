"""Measures the speed and memory of the device that PyTorch uses."""

from collections.abc import Callable

import psutil
import torch

from pxd.cluster.records import Device
from pxd.executors.device_speed import measure_speed
from pxd.executors.torch.cpu.linear import linear
from pxd.executors.torch.device import choose_device, wait_for
from pxd.executors.torch.packed import packs
from pxd.hardware import device_name


def measure(executor: str = "torch") -> Device:
    """Measure the device for one to two seconds."""
    device = choose_device()
    kind, name, memory = "cpu", device_name(), int(psutil.virtual_memory().total)
    if device.type == "cuda":
        kind = "cuda" if torch.version.hip is None else "rocm"
        name = torch.cuda.get_device_name(device)
        memory = int(torch.cuda.get_device_properties(device).total_memory)

    def product(rows: int, inputs: int, outputs: int, dtype: str) -> Callable[[], None]:
        torch_dtype = getattr(torch, dtype)
        x = torch.ones(rows, inputs, dtype=torch_dtype, device=device)
        weight = torch.ones(outputs, inputs, dtype=torch_dtype, device=device)
        wait_for(device)

        def run() -> None:
            linear(x, weight)
            wait_for(device)

        return run

    tflops, bandwidth = measure_speed(product, memory)
    return Device(
        kind=kind,
        name=name[:128],
        memory=memory,
        tflops=tflops,
        bandwidth=bandwidth,
        executors=(executor,),
        packs=packs(device),
    )
