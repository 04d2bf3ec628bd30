"""Measures the speed and memory of the device that PyTorch uses."""

from collections.abc import Callable
from functools import partial

import psutil
import torch

from pxd.backends.torch.device import choose_device, free_memory, is_integrated, synchronize
from pxd.backends.torch.linear import linear
from pxd.cluster.records import Device
from pxd.machine.hardware import device_name, gpu_memory_free, memory_available
from pxd.worker.loading.device_speed import estimate_gpu_context_bytes, measure_speed


def measure(executor: str = "torch") -> Device:
    """Measure the device for one to two seconds."""
    device = choose_device()
    kind = "cpu"
    name = device_name()
    memory = int(psutil.virtual_memory().total)
    integrated = False
    uuid = ""
    free_before = 0
    if device.type == "cuda":
        kind = "cuda" if torch.version.hip is None else "rocm"
        name = torch.cuda.get_device_name(device)
        properties = torch.cuda.get_device_properties(device)
        integrated = is_integrated(device)
        memory = int(properties.total_memory)
        uuid = f"GPU-{properties.uuid}" if kind == "cuda" and not integrated else ""
        # Ask the system, not CUDA, which would first allocate the context that is measured below.
        free_before = memory_available() if integrated else gpu_memory_free(uuid, memory)

    make_matmul = partial(_make_matmul, device)
    tflops, bandwidth = measure_speed(make_matmul, memory, on_cpu=kind == "cpu")
    num_threads = torch.get_num_threads()
    if kind == "cpu" and num_threads > 1:
        # On a busy machine, threads wait for each other so long that one alone is far faster.
        torch.set_num_threads(1)
        single_tflops, single_bandwidth = measure_speed(make_matmul, memory, on_cpu=True, once=True)
        torch.set_num_threads(num_threads)
        tflops = max(tflops, single_tflops)
        bandwidth = max(bandwidth, single_bandwidth)
    # The GPU memory that this process takes without any model.
    overhead_bytes = (
        0 if kind == "cpu" else estimate_gpu_context_bytes(free_before - free_memory(device))
    )
    return Device(
        kind=kind,
        name=name[:128],
        memory=memory,
        tflops=tflops,
        bandwidth=bandwidth,
        executors=(executor,),
        overhead=overhead_bytes,
        integrated=integrated,
        uuid=uuid,
    )


def _make_matmul(
    device: torch.device, rows: int, inputs: int, outputs: int, dtype: str
) -> Callable[[], None]:
    """Return a function that runs one matrix product of these sizes, and waits for it."""
    torch_dtype = getattr(torch, dtype)
    x = torch.ones(rows, inputs, dtype=torch_dtype, device=device)
    weight = torch.ones(outputs, inputs, dtype=torch_dtype, device=device)
    synchronize(device)

    def run() -> None:
        linear(x, weight)
        synchronize(device)

    return run
