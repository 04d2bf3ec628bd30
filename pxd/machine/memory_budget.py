"""Decides how many bytes of each device a node offers to models (`Device.offer`).

A discrete GPU offers its free memory. CPUs and integrated GPUs share the host's RAM. An integrated
GPU may also have a carve-out: memory that the firmware reserves for it, which the operating system
does not count as RAM.
"""

import logging
import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from pxd.cluster.records import Device
from pxd.machine import hardware
from pxd.settings import Settings, StartupError

log = logging.getLogger(__name__)

DAEMON_BYTES = 112 << 20
"""Memory of the daemon and the page's Markdown renderer, from `scripts/check memory_limit`."""
MAX_CPU_BESIDE_GPU = 4 << 30  # the most bytes that CPUs keep beside an integrated GPU
GPU_MARGIN = 256 << 20
"""Bytes of free GPU memory held back for lazily loaded kernels and a desktop's windows."""
SHARED_GPU_FREE = 0.8
"""If less than this share of a GPU is free, more than a desktop uses it."""


class Ram(NamedTuple):
    """The host's memory in bytes: all of it, and what other programs leave."""

    total: int
    usable: int


def assign_memory_offers(
    settings: Settings, devices: Sequence[Device], ram: Ram | None = None
) -> tuple[Device, ...]:
    """Return the devices with `offer` set: the bytes that each makes available to models.

    `--memory` limits the sum of the offers. GPUs with their own memory, which must come first in
    `devices`, get their share first, in proportion to their sizes. The other devices share the rest
    of the limit, and the host's `ram`, which by default is read now.

    A CPU that gets nothing is left out. Raises `StartupError` if `--devices` asked for that CPU.
    """
    gpus = [device for device in devices if device.has_own_memory]
    host_devices = devices[len(gpus) :]
    limit = math.inf if settings.memory is None else settings.memory * (1 << 30)
    # The shares ignore what is free, so that no device has to give memory back to another.
    sizes = [max(0, gpu.memory - GPU_MARGIN * gpu.num_gpus) for gpu in gpus]
    gpu_bytes = sum(sizes)
    scale = min(1, limit / max(1, gpu_bytes))
    offers = [
        min(int(size * scale), _gpu_offer(gpu, gpu.memory))
        for gpu, size in zip(gpus, sizes, strict=True)
    ]
    if host_devices and limit > gpu_bytes:
        host_bytes = min(compute_memory_offer(settings, host_devices[0], ram), limit - gpu_bytes)
        offers += _split_host_memory(host_bytes, host_devices)
    elif host_devices and settings.devices != "auto":
        raise StartupError(
            f"--memory {settings.memory:g} leaves nothing for the CPU, as the GPUs have "
            f"{gpu_bytes / (1 << 30):.1f} GiB; raise it, or leave cpu out of --devices"
        )
    # `zip` drops the devices without an offer. `uuid` and `free` only served to compute it.
    return tuple(
        msgspec.structs.replace(
            device, offer=offer, is_shared=_is_shared(device), uuid="", free=None
        )
        for device, offer in zip(devices, offers, strict=False)
    )


def limiting_memory_setting(settings: Settings, devices: Sequence[Device]) -> int:
    """Return the bytes of `--memory` if idle devices would offer more without it, and else 0."""
    limit = int((settings.memory or 0) * (1 << 30))
    gpus = (device for device in devices if device.has_own_memory)
    gpu_bytes = sum(gpu.memory - GPU_MARGIN * gpu.num_gpus for gpu in gpus)
    ram = max((device.memory for device in devices if not device.has_own_memory), default=0)
    return limit if limit < gpu_bytes + hardware.memory_offer(ram, ram) else 0


def _is_shared(device: Device) -> bool:
    total = device.memory_limit or device.memory
    return device.free is not None and device.free < SHARED_GPU_FREE * total


def _split_host_memory(num_bytes: float, devices: Sequence[Device]) -> list[int]:
    """Return the offers of devices that share the host's memory, by default in equal parts.

    An integrated GPU that has a carve-out, or that only llama.cpp can use, gets most. The CPUs
    beside it keep enough for small models in safetensors.
    """
    first = devices[0]
    is_gguf_gpu = first.kind != "cpu" and not first.can_run_format(gguf=False)
    if len(devices) > 1 and (is_gguf_gpu or first.carve_out):
        # The CPUs keep a quarter, up to `MAX_CPU_BESIDE_GPU`.
        gpu_offer = int(max(num_bytes * 3 / 4, num_bytes - MAX_CPU_BESIDE_GPU))
        num_cpus = len(devices) - 1
        cpu_offer = int(num_bytes - gpu_offer) // num_cpus
        return [gpu_offer] + [cpu_offer] * num_cpus
    return [int(num_bytes) // len(devices)] * len(devices)


def compute_memory_offer(settings: Settings, device: Device, ram: Ram | None = None) -> int:
    """Return the bytes that a device may offer to models.

    A GPU with memory of its own offers what is free, and an integrated one adds its carve-out to
    the host's offer. `assign_memory_offers` applies `--memory` to both.
    """
    if device.has_own_memory:
        return _gpu_offer(device, device.memory)
    total, available = ram or Ram(hardware.memory_total(), hardware.memory_available())
    offer = hardware.memory_offer(total, available, settings.memory)
    limit = device.memory_limit  # what a GPU may use of shared memory; 0 for no limit
    if device.carve_out:
        return min(offer + device.carve_out, _gpu_offer(device, limit))
    if not limit or offer <= limit:
        return offer
    is_starting = ram is None
    if device.kind == "metal" and is_starting:
        log.info(
            "macOS lets the GPU use %.1f GiB, so no more is offered to models; `sudo sysctl "
            "iogpu.wired_limit_mb=…` raises that until the next reboot",
            limit / (1 << 30),
        )
    return limit


def _gpu_offer(gpu: Device, total: int) -> int:
    """Return a GPU's free bytes, or its `total` if they are unknown, less a margin."""
    free = total if gpu.free is None else min(gpu.free, total)
    return max(0, free - GPU_MARGIN * gpu.num_gpus)
