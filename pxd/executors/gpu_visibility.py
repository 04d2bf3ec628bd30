"""Restricts a worker process to one device, with CUDA_VISIBLE_DEVICES and its equivalents."""

import os
from collections.abc import Mapping

from pxd.cluster.records import Device
from pxd.executors.unusable_gpu import GPU_REQUIRED_VAR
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
    visible = "" if gpu is None else _select(gpu, read_allowed_gpus())
    return _build_environment(gpu, visible, required=required)


def _select(gpu: int, allowed: list[str] | None) -> str:
    """Return the number or UUID of a GPU; empty if there is no such one."""
    if allowed is None:
        return str(gpu)
    return allowed[gpu] if gpu < len(allowed) else ""


def _build_environment(gpu: int | None, visible: str, *, required: bool) -> dict[str, str]:
    # ROCm treats an empty variable as unset.
    return dict.fromkeys(_VISIBLE_DEVICES_VARS, visible or "-1") | {
        # Vulkan takes no UUIDs.
        _VULKAN_DEVICES_VAR: ""
        if gpu is None or not visible
        else _select(gpu, _read_listed_gpus()),
        "GGML_METAL_DEVICES": "0" if gpu is None else "1",  # a count, not an index
        GPU_REQUIRED_VAR: "1" if gpu is not None and required else "",
    }


def environment_for_device(device: Device) -> dict[str, str]:
    """Return the environment variables for the executors on a measured device.

    This never asks `nvidia-smi`, whose failure would renumber the devices of a machine with MIG.
    """
    if device.kind == "metal":
        return _build_environment(0, "0", required=False)
    visible = [_select(gpu, _read_listed_gpus()) for gpu in device.gpus]
    uuids = device.uuid.split(",")
    if device.kind == "cuda" and all(uuid.startswith(nvidia.UUID_PREFIXES) for uuid in uuids):
        visible = uuids
    return _build_environment(device.gpu, ",".join(visible), required=True)


def find_selected_uuid(environment: Mapping[str, str]) -> str:
    """Return the UUID by which `device_environment` has selected an NVIDIA GPU, if it has."""
    visible = environment.get(_CUDA_VAR, "")
    return visible if visible.startswith(nvidia.UUID_PREFIXES) else ""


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
