"""Measures the speed and memory of the device that MLX uses."""

from collections.abc import Callable

import mlx.core as mx
import psutil

from pxd.cluster.records import Device
from pxd.executors.unusable_gpu import fail_if_gpu_required
from pxd.worker.loading.device_speed import measure_speed
from pxd.worker.loading.stage_memory import available_host_memory


def check_device() -> None:
    """Select Apple's GPU, or else the CPU. Raises `GpuUnusable` if an expected GPU is absent."""
    if not mx.metal.is_available():
        mx.set_default_device(mx.cpu)
    if mx.default_device() != mx.gpu:
        fail_if_gpu_required("MLX found no GPU")


def measure() -> Device:
    """Measure the device for one to two seconds."""
    check_device()
    info = mx.device_info()
    kind = "metal" if mx.default_device() == mx.gpu else "cpu"
    memory = _get_total_memory()
    tflops, bandwidth = measure_speed(_make_matmul, memory, on_cpu=kind == "cpu")
    mx.clear_cache()
    return Device(
        kind=kind,
        name=str(info.get("device_name", ""))[:128],
        memory=memory,
        memory_limit=wired_limit(),
        tflops=tflops,
        bandwidth=bandwidth,
        executors=("mlx",),
    )


def _get_total_memory() -> int:
    """Return the device's total memory in bytes; for a CPU, the machine's."""
    info = mx.device_info() if mx.default_device() == mx.gpu else {}
    return int(info.get("memory_size") or psutil.virtual_memory().total)


def _make_matmul(rows: int, inputs: int, outputs: int, dtype: str) -> Callable[[], None]:
    """Return a function that multiplies ``(rows, inputs)`` by a weight ``(outputs, inputs)``."""
    x = mx.ones((rows, inputs), getattr(mx, dtype))
    weight = mx.ones((outputs, inputs), getattr(mx, dtype))
    mx.eval(x, weight)
    return lambda: mx.eval(x @ weight.T)


def wired_limit() -> int:
    """Return the bytes of shared memory that macOS lets the GPU use; 0 if there is no limit."""
    if mx.default_device() != mx.gpu:
        return 0
    return int(mx.device_info().get("max_recommended_working_set_size") or 0)


def free_memory() -> int:
    """Return the bytes that this process could still allocate on the device."""
    free = available_host_memory()
    limit = wired_limit()
    return min(free, limit - mx.get_active_memory()) if limit else free
