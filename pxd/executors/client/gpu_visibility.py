"""Restricts a worker process to one device, with CUDA_VISIBLE_DEVICES and its equivalents."""

import os
from collections.abc import Mapping

from pxd.cluster.records import Device
from pxd.executors.client.unusable_gpu import GPU_REQUIRED_VAR
from pxd.machine import hardware, nvidia

_CUDA_VAR = "CUDA_VISIBLE_DEVICES"
_VISIBLE_DEVICES_VARS = ("HIP_VISIBLE_DEVICES", _CUDA_VAR)
"""ROCm reads the first of these that is set, CUDA only the last."""
_VULKAN_DEVICES_VAR = "GGML_VK_VISIBLE_DEVICES"


def device_environment(gpu: int | None, *, required: bool = True) -> dict[str, str]:
    """Return the environment variables that restrict a process to one GPU, or to none.

    `gpu` counts among those that the daemon sees. If it is `required`, the process fails rather
    than fall back to the CPU. This assumes that CUDA, ROCm and Vulkan number the GPUs alike.
    """
    if gpu is None:
        visible = ""
    elif (allowed := read_allowed_gpus()) is None:
        visible = str(gpu)
    else:
        visible = allowed[gpu] if gpu < len(allowed) else ""
    # ROCm treats an empty variable as unset.
    return dict.fromkeys(_VISIBLE_DEVICES_VARS, visible or "-1") | {
        # Vulkan does not take the UUIDs that all cards get beside a MIG instance.
        _VULKAN_DEVICES_VAR: str(gpu) if visible and _read_listed_gpus() is None else visible,
        "GGML_METAL_DEVICES": "0" if gpu is None else "1",  # a count, not an index
        GPU_REQUIRED_VAR: "1" if gpu is not None and required else "",
    }


def environment_for_device(device: Device) -> dict[str, str]:
    """Return the environment variables for the executors on a measured device."""
    if device.kind == "metal":
        return device_environment(0, required=False)
    environment = device_environment(device.gpu)
    for gpu in device.gpus[1:]:
        environment[_CUDA_VAR] += f",{device_environment(gpu)[_CUDA_VAR]}"
    return environment


def find_mig_uuid(environment: Mapping[str, str]) -> str:
    """Return the UUID of the MIG instance that `device_environment` has selected, if any."""
    visible = environment.get(_CUDA_VAR, "")
    return visible if visible.startswith(nvidia.MIG_PREFIX) else ""


def read_allowed_gpus() -> list[str] | None:
    """Return the numbers or UUIDs of the GPUs that pxd may use; None for all, by their numbers.
    Each MIG instance counts as a GPU."""
    return nvidia.expand_instances(_read_listed_gpus())


def _read_listed_gpus() -> list[str] | None:
    """Return the GPU numbers or UUIDs that the user has allowed; None if all are allowed."""
    value = _read_visible_devices()
    if value is None:
        return None
    entries = [entry.strip() for entry in value.split(",")]
    # Drivers ignore all entries from the first invalid one on.
    for index, entry in enumerate(entries):
        if not entry or entry.startswith("-"):
            return entries[:index]
    return entries


def _read_visible_devices() -> str | None:
    """Return the value of the variable that applies to this machine's GPUs; None if it is unset."""
    hip, cuda = map(os.environ.get, _VISIBLE_DEVICES_VARS)
    # ROCm treats an empty variable as unset. For Vulkan and CUDA, it hides all GPUs.
    non_nvidia = hip or os.environ.get(_VULKAN_DEVICES_VAR)
    if non_nvidia is None:
        return cuda
    maker, _ = hardware.find_gpus()
    return cuda if maker == "NVIDIA" else non_nvidia


def are_all_gpus_hidden() -> bool:
    return _read_listed_gpus() == []
