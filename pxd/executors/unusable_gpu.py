"""Explains why a machine's GPU is not used, so that no fallback to the CPU is silent."""

import os
import shutil
from ctypes.util import find_library
from importlib import metadata

from pxd.executors.environments import is_in_this_environment
from pxd.executors.protocol import GpuUnusable
from pxd.executors.step_errors import mentions_out_of_memory
from pxd.machine import hardware, nvidia
from pxd.machine.install_advice import (
    get_bundled_backend,
    how_to_add,
    is_from_installer,
    is_from_wheel,
)

GPU_REQUIRED_VAR = "PXD_NEEDS_GPU"
"""The daemon sets this variable for workers that must not compute on the CPU."""
UNUSED_GPU = "unused GPU"
GGUF_ONLY_GPU = "GGUF-only GPU"
LOST_GPU = "lost GPU"
"""Sources of a node's problems: what it found when it started, and what a stage found later."""
FULL_GPU_HINT = "pxd takes it up once other programs have freed its memory"
CPU_ONLY_HINT = "`pxd start --devices cpu` runs without the GPU"
INSTALL_LLAMA_CPP_HINT = f"to get the right build for this machine, {how_to_add('llama.cpp')}"
NO_UVM_DEVICE = "CUDA cannot start without /dev/nvidia-uvm, which is missing"
NO_UVM_DEVICE_HINT = (
    f"run `sudo {hardware.CREATE_UVM_DEVICE}`, then `pxd restart`. If it is missing after each "
    "boot, run `pxd service install` again"
)
_MAX_REASON = 300  # characters


def is_gpu_required() -> bool:
    return bool(os.environ.get(GPU_REQUIRED_VAR))


def fail_if_gpu_required(why: str) -> None:
    """Raise `GpuUnusable` if the daemon requires a GPU. Workers call this when they find none."""
    if is_gpu_required():
        raise GpuUnusable(why.strip().partition("\n")[0][:_MAX_REASON])


def detect_gpu_vendor() -> str:
    """Return the maker of the GPU that should compute here, even without a driver; else empty."""
    vendor = hardware.gpu_maker()
    # Many AMD processors have integrated graphics that ROCm does not support.
    if vendor == "AMD" and shutil.which("rocm_agent_enumerator") is None:
        vendor = ""
    return vendor or ("NVIDIA" if hardware.has_nvidia_card() else "")


def is_gpu_full(failure: str) -> bool:
    """Whether measuring a GPU has failed for lack of its memory."""
    return mentions_out_of_memory(failure) or "no memory left" in failure


def is_gpu_too_old(failure: str) -> bool:
    """Whether measuring a GPU has failed because PyTorch has no kernels for it."""
    return nvidia.TOO_OLD in failure


def explain_unused_gpu(vendor: str, failure: str = "") -> tuple[str, str]:
    """Return why the GPU of `vendor` is idle, and the remedy. `failure` is the executors' error."""
    if is_gpu_full(failure):
        return "it has too little free memory", FULL_GPU_HINT
    install = "run `scripts/install`"
    if is_from_installer():
        install = "run `pxd update`"
    elif is_from_wheel():
        install = how_to_add("torch")
    if vendor == "NVIDIA" and not hardware.nvidia_driver():
        why = "`nvidia-smi` cannot reach it"
        return why, f"restart the machine or install its driver, then {install}"
    if vendor == "NVIDIA" and (why := nvidia.explain_no_cuda_13()):
        return why, f"to run GGUF models on it, {how_to_add('llama.cpp')}"
    release = metadata.version("torch") if is_in_this_environment("torch") else ""
    # PyTorch is a build for GPUs, and still cannot use this one.
    if release and not release.endswith("+cpu"):
        if vendor == "NVIDIA" and hardware.lacks_uvm_device():
            return NO_UVM_DEVICE, NO_UVM_DEVICE_HINT
        why = failure[: 2 * _MAX_REASON] or f"PyTorch {release} does not find it"
        return why, f"to get a PyTorch that matches the driver, {install}"
    why = f"PyTorch {release} is for CPUs only" if release else "PyTorch is not installed"
    if vendor == "AMD" and shutil.which("rocm_agent_enumerator") is None:
        return why, f"install ROCm, if it supports this GPU, then {install}"
    return why, f"to get PyTorch for it, {install}"


def describe_gguf_only_gpu() -> str:
    """Return a notice if the NVIDIA GPUs or their driver are too old for PyTorch; else empty."""
    why = nvidia.explain_no_cuda_13()
    if not why or get_bundled_backend():  # A single file has no PyTorch anyway.
        return ""
    return (
        f"only GGUF models run on the GPU, and safetensors on the CPU: {why}. "
        "`pxd config executor llama.cpp` limits this machine to GGUF, and hides this warning"
    )


def explain_no_bundled_gpu(backend: str) -> str:
    """Return why the llama.cpp of a single file or container, with `backend`, finds no GPU."""
    if backend == "cuda":
        if hardware.lacks_uvm_device():
            return f"{NO_UVM_DEVICE}; {NO_UVM_DEVICE_HINT}"
        if driver := hardware.nvidia_driver():
            return f"CUDA finds no usable GPU with NVIDIA driver {driver}; see `pxd help hardware`"
        return "this build needs an NVIDIA GPU and its driver, and `nvidia-smi` finds none"
    if hardware.is_gpu_access_denied():
        return "this user may not open the GPU in /dev/dri; add the user to the group `render`"
    if not hardware.display_controllers() and not hardware.gpu_maker():
        return "no GPU was found"
    if not find_library("vulkan"):
        return "Vulkan is not installed; install `libvulkan1` and the GPU's Vulkan driver"
    return "Vulkan finds no GPU; install the GPU's Vulkan driver, or pass the GPU to the container"
