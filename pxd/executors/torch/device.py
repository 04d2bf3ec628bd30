"""Chooses the device that PyTorch computes on, and reports how much memory is free."""

import torch

from pxd import hardware


def choose_device() -> torch.device:
    """An NVIDIA or AMD GPU if there is one (PyTorch calls both cuda), otherwise the CPU."""
    return torch.device("cuda", 0) if torch.cuda.is_available() else torch.device("cpu")


def free_memory(device: torch.device) -> int:
    """Bytes that this process could still allocate on the device."""
    if device.type == "cuda":
        free, _ = torch.cuda.mem_get_info(device)
        return int(free)
    return hardware.memory_available()


def wait_for(device: torch.device) -> None:
    """Wait until the device has finished all its work."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)
