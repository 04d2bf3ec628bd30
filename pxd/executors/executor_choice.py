"""Chooses the kinds of executor with which a node runs safetensors.

A Mac uses MLX. Elsewhere MLX uses no GPU, so it only stands in for a missing or broken PyTorch.
PyTorch also wins on a CPU: for a model of 100 million weights in bfloat16 it took a twentieth of
MLX's processor time for prefill, and half of it per decoded token.

NVIDIA GPUs also get SGLang, if it is installed; see also `pxd/stages/fallbacks.py`.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from hashlib import sha256
from importlib import metadata
from zlib import crc32

from msgspec.structs import replace

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import Device
from pxd.executors.environments import (
    describe_versions,
    get_pypi_name,
    is_in_this_environment,
    is_installed,
)
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.worker_process import MEASURE_TIMEOUT_S, measure_device
from pxd.machine.install_advice import how_to_add
from pxd.settings import ExecutorChoice, Settings


def installed_kinds() -> tuple[str, ...]:
    """The kinds of executor that this process could import, whether or not they work."""
    return tuple(filter(is_in_this_environment, EXECUTOR_KINDS))


def installed_versions() -> str:
    """List the installed executors' versions, with checksums that tell CPU and GPU builds apart."""
    versions = []
    for kind in installed_kinds():
        package = metadata.distribution(get_pypi_name(kind))
        file_list = package.read_text("RECORD") or ""
        versions.append(f"{package.name} {package.version} {crc32(file_list.encode()):x}")
    return ", ".join(versions)


def find_missing_vision_package(kind: str) -> str:
    """Return the package that a kind of executor still needs for images; empty if none."""
    needed = EXECUTOR_KINDS[kind].vision_dependency if kind in EXECUTOR_KINDS else ""
    return "" if not needed or is_in_this_environment(needed) else needed


def software_fingerprint(settings: Settings, devices: Sequence[Device]) -> str:
    """Identify what decides which models a node can run; see `NodeRecord.software`."""
    kinds = dict.fromkeys(kind for device in devices for kind in device.executors)
    parts = (settings.executor, devices[0].kind, *map(describe_versions, kinds))
    return f"{'+'.join(kinds)} {sha256(' '.join(parts).encode()).hexdigest()[:16]}"


def is_sglang_allowed_on_cpu() -> bool:
    """Read SGLang's own variable, without which it does not run on a CPU."""
    return os.environ.get("SGLANG_USE_CPU_ENGINE") == "1"


def add_preferred_executor(wanted: ExecutorChoice, device: Device) -> Device:
    """Add the executor that `auto` prefers on a measured device, if one is installed."""
    safetensors_kinds = device.executors_for_format(gguf=False)
    if wanted != "auto" or not safetensors_kinds:
        return device
    for name, kind in EXECUTOR_KINDS.items():
        if not kind.preferred_on:
            continue
        if (is_sglang_allowed_on_cpu() or device.kind in kind.preferred_on) and is_installed(name):
            return replace(
                device,
                executors=(*device.executors_for_format(gguf=True), name, *safetensors_kinds),
            )
    return device


def list_candidates() -> tuple[str, ...]:
    """Return the installed kinds that `auto` may choose for safetensors, the best one first."""
    installed = installed_kinds()
    if sys.platform == "darwin" and "mlx" in installed:
        return ("mlx",)
    # `add_preferred_executor` adds SGLang afterwards.
    return tuple(kind for kind in ("torch", "mlx") if kind in installed)


async def choose_executor(
    wanted: ExecutorChoice = "auto",
    *,
    timeout: float = MEASURE_TIMEOUT_S,
    environment: Mapping[str, str] = {},
) -> Device:
    """Measure a device with the best kind of executor that works, which is then its only one.

    Each kind that is measured has `timeout` seconds. Raises `ExecutorError` where none works.
    """
    if wanted != "auto" and wanted not in installed_kinds() and not is_installed(wanted):
        raise ExecutorError(f"the {wanted} engine is not installed; {how_to_add(wanted)}")
    failures = []
    for kind in list_candidates() if wanted == "auto" else (wanted,):
        try:
            return await measure_device(kind=kind, timeout=timeout, environment=environment)
        except (ExecutorError, ExecutorDied) as error:
            failures.append(f"{kind}: {error}")
    raise ExecutorError("; ".join(failures) or f"none of {', '.join(EXECUTOR_KINDS)} is installed")
