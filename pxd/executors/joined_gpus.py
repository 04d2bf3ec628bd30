"""Joins GPUs into one device for `--tp`. Only SGLang's executor knows them apart.

The planner sees one device, which runs no GGUF files. With `--tp 2`, GPUs with 9, 7 and 20 GiB free
become one device of 14 GiB and one of 20 GiB.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from pxd.cluster.records import Device
from pxd.executors.environments import is_installed
from pxd.executors.executor_choice import is_sglang_allowed_on_cpu
from pxd.executors.gpu_visibility import read_allowed_gpus
from pxd.machine import hardware, nvidia
from pxd.machine.install_advice import how_to_add
from pxd.settings import Settings, parse_devices

UNDIVIDED_TIME = 0.25
"""The share of a step that more GPUs do not shorten: `lm_head`, routers, kernel launches and
all-reduces. It is fitted to https://github.com/exo-explore/exo/issues/2070, not measured here."""


def find_tp_problem(settings: Settings) -> str:
    """Say why this machine cannot honor `--tp`, without measuring it; empty if it may."""
    if settings.is_endpoint:
        return "it cannot be used with --memory 0"
    if (count := _count_usable_gpus(settings)) < settings.tensor_parallel:
        return (
            f"it needs {settings.tensor_parallel} NVIDIA GPUs in this machine, and pxd may use "
            f"{count or 'none'}; several machines share a model without it"
        )
    if settings.executor not in ("auto", "sglang"):
        return f"it needs SGLang, not --executor {settings.executor}"
    return "" if is_installed("sglang") else f"it needs SGLang; {how_to_add('sglang')}"


def _count_usable_gpus(settings: Settings) -> int:
    maker, present = hardware.find_gpus()
    count = len(present) if maker == "NVIDIA" else 0
    if (allowed := read_allowed_gpus()) is not None:
        # MIG instances cannot exchange tensors directly.
        count = min(count, sum(not gpu.startswith(nvidia.MIG_PREFIX) for gpu in allowed))
    if requested := parse_devices(settings.devices):
        gpus, num_cpus = requested
        return num_cpus if is_sglang_allowed_on_cpu() else min(count, len(gpus))
    return count


def join_gpus(devices: tuple[Device, ...], size: int) -> tuple[Device, ...]:
    """Make one device of every `size` leading ones that run SGLang. The rest stay as they are."""
    parts = devices[:size]
    can_join = all("sglang" in part.executors and part.kind == parts[0].kind for part in parts)
    if size == 1 or len(parts) < size or not can_join:
        return devices
    return _join(parts), *join_gpus(devices[size:], size)


def _join(parts: Sequence[Device]) -> Device:
    """All hold equal shares and wait for each other, so the smallest and the slowest count."""
    first, *others = parts
    count = len(parts)
    speedup = 1 / (UNDIVIDED_TIME + (1 - UNDIVIDED_TIME) / count)
    names = " + ".join(dict.fromkeys(part.name for part in parts))
    return replace(
        first,
        name=f"{names[:100]} (tp {count})",
        other_gpus=tuple(other.gpu for other in others),
        executors=("sglang",),
        memory=count * min(part.memory for part in parts) if first.has_own_memory else first.memory,
        memory_limit=count * min(part.memory_limit for part in parts),
        overhead=count * max(part.overhead for part in parts),
        tflops=speedup * min(part.tflops for part in parts),
        bandwidth=speedup * min(part.bandwidth for part in parts),
        uuid=",".join(part.uuid for part in parts),
    )
