"""Chooses the device that PyTorch computes on, and reports how much memory is free."""

import torch

from pxd.executors.protocol import GpuUnusable
from pxd.executors.unusable_gpu import fail_if_gpu_required, is_gpu_required
from pxd.machine import hardware, nvidia
from pxd.worker.loading.stage_memory import available_host_memory


def choose_device() -> torch.device:
    """Return an NVIDIA or AMD GPU if there is one (PyTorch calls both cuda), otherwise the CPU.
    Raises `GpuUnusable` if the daemon counts on a GPU, or if the GPU is too old."""
    if torch.cuda.is_available():
        # PyTorch would accept such a card, and fail at its first kernel.
        major, minor = torch.cuda.get_device_capability(0)
        if torch.version.hip is None and major + minor / 10 < nvidia.TURING:
            raise GpuUnusable(nvidia.TOO_OLD)
        return torch.device("cuda", 0)
    if is_gpu_required():
        try:
            torch.cuda.init()  # Unlike `is_available`, it says why.
        except (RuntimeError, AssertionError) as error:
            fail_if_gpu_required(f"PyTorch found no GPU: {error}")
        fail_if_gpu_required("PyTorch found no GPU")
    return torch.device("cpu")


def free_memory(device: torch.device) -> int:
    """Return how many bytes this process could still allocate on the device."""
    if device.type != "cuda":
        return available_host_memory()
    # PyTorch's allocator can reuse this memory, though the driver counts it as taken.
    cached = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    free, total = torch.cuda.mem_get_info(device)
    if is_integrated(device):
        # An AMD APU may have RAM set aside for it, which the host does not count. 0 if not.
        carve_out = hardware.estimate_carve_out(total) if torch.version.hip else 0
        if carve_out:
            free = min(free, hardware.memory_available() + carve_out)
        else:
            free = hardware.memory_available()  # CUDA counts the page cache as used.
    return int(free + cached)


def is_integrated(device: torch.device) -> bool:
    """Whether a GPU uses the host's memory."""
    return bool(torch.cuda.get_device_properties(device).is_integrated)


def limit_memory(device: torch.device, limit: int) -> None:
    """Have allocations on a GPU fail beyond `limit` bytes, unless that is 0."""
    if device.type == "cuda" and limit:
        total = torch.cuda.get_device_properties(device).total_memory
        torch.cuda.set_per_process_memory_fraction(min(1.0, limit / total), device)


def synchronize(device: torch.device) -> None:
    """Wait until the device has finished all its work."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def wait_for_stream(device: torch.device) -> None:
    """Wait for this thread's work on the device, but not for the vision encoder's beside it."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()
