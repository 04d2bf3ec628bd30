"""Measures the CPU."""

from collections.abc import Callable

import numpy as np
import psutil

from pxd.cluster.records import Device
from pxd.worker.loading.device_speed import measure_speed


def measure() -> Device:
    def product(rows: int, inputs: int, outputs: int, _dtype: str) -> Callable[[], None]:
        x, weight = np.ones((rows, inputs), "f4"), np.ones((outputs, inputs), "f4")
        return lambda: x @ weight.T

    memory = psutil.virtual_memory().total
    speeds = dict(
        zip(("tflops", "bandwidth"), measure_speed(product, memory, on_cpu=True), strict=True)
    )
    return Device(kind="cpu", name="CPU", executors=("toy",), memory=memory, **speeds)
