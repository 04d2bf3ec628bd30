"""Finds and measures the devices on which a node runs stages: its GPUs, and its CPU.

Each executor process sees only its own device, so no executor needs to know of others. llama.cpp is
asked apart from the executors for safetensors, since its build may use other GPUs than theirs.
"""

import logging
import math
import os
from collections import Counter
from collections.abc import Callable, Sequence

import msgspec
import trio
from msgspec.structs import replace

from pxd import hardware
from pxd.cluster.executor_kinds import KINDS
from pxd.cluster.records import GPU_KINDS, LLAMA_CPP, Device, device_labels
from pxd.executors.executor_choice import choose_executor, installed_kinds, installed_versions
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.unusable_gpu import (
    ACCEPT,
    ADD_LLAMA_CPP,
    REQUIRED,
    expected_maker,
    explain_unused,
)
from pxd.executors.worker_process import MEASURE_TIMEOUT_S, measure_device, open_executor
from pxd.settings import ExecutorChoice, Settings, StartupError, parse_devices
from pxd.wire import MAX_DEVICES

log = logging.getLogger("pxd.executors")

_VISIBLE = ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES")
"""ROCm reads the first of these that is set, CUDA only the last."""
_VULKAN_VISIBLE = "GGML_VK_VISIBLE_DEVICES"
FREE_MEMORY_TIMEOUT_S = 30.0
MIN_INTEGRATED_GAIN = 2.0
"""An integrated GPU takes the CPU's memory, so it is used only if it multiplies so much faster."""


class _Measured(msgspec.Struct, frozen=True):
    devices: tuple[Device, ...]


def device_environment(gpu: int | None, *, required: bool = True) -> dict[str, str]:
    """The variables with which a process sees only this one of the GPUs that the daemon sees, or
    none. If it is `required`, the process fails rather than use the CPU."""
    listed, gpus = _listed_gpus(), () if gpu is None else (gpu,)
    entries = map(str, gpus) if listed is None else (listed[n] for n in gpus if n < len(listed))
    visible = ",".join(entries)
    # ROCm takes an empty value for none at all.
    return dict.fromkeys(_VISIBLE, visible or "-1") | {
        _VULKAN_VISIBLE: visible,
        "GGML_METAL_DEVICES": str(len(gpus)),
        REQUIRED: "1" if gpus and required else "",
    }


def environment_of(device: Device) -> dict[str, str]:
    """The variables of the executors on a measured device."""
    if device.kind == "metal":
        return device_environment(0, required=False)
    return device_environment(device.gpu)


def _listed_gpus() -> list[str] | None:
    """The numbers or UUIDs to which the user has restricted this process; None if to none."""
    hip, cuda = map(os.environ.get, _VISIBLE)
    other = hip or os.environ.get(_VULKAN_VISIBLE)
    value = other if other and hardware.find_gpus()[0] != "NVIDIA" else cuda
    if value is None:
        return None
    entries = [entry.strip() for entry in value.split(",")]
    # Drivers ignore all entries from the first invalid one on.
    invalid = (n for n, entry in enumerate(entries) if not entry or entry.startswith("-"))
    return entries[: next(invalid, None)]


def _key(settings: Settings) -> str:
    """Identify what a measurement is valid for. The same release of PyTorch exists for CPUs and for
    GPUs."""
    maker, gpus = hardware.find_gpus()
    driver = f"driver {hardware.nvidia_driver()}, card {hardware.has_nvidia_card()}"
    return (
        f"{hardware.machine_key()}, {maker} GPUs {gpus}, {driver}, visible {_listed_gpus()}, "
        f"Vulkan {hardware.vulkan_drivers()}, denied {hardware.is_gpu_access_denied()}, "
        f"devices {settings.devices}, {settings.executor} of {installed_versions()}"
    )


def stored_devices(settings: Settings) -> tuple[Device, ...]:
    """The devices as an earlier start has measured them; none if they must be measured."""
    stored = hardware.load_cached(settings.files.hardware, _key(settings), _Measured)
    return stored.devices if stored else ()


def store_speeds(settings: Settings, devices: tuple[Device, ...]) -> None:
    """Give the first stored devices the speeds of these, for later starts."""
    stored = stored_devices(settings)
    pairs = list(zip(stored, devices, strict=False))
    faster = [replace(old, tflops=new.tflops, bandwidth=new.bandwidth) for old, new in pairs]
    # This start may have done without a GPU that is back by now.
    if faster and all(old.gpu == new.gpu for old, new in pairs):
        _store(settings, (*faster, *stored[len(faster) :]))


def _store(settings: Settings, devices: tuple[Device, ...]) -> None:
    try:
        hardware.store(settings.files.hardware, _key(settings), _Measured(devices))
    except OSError as error:
        log.warning("the speed of this machine cannot be saved for the next start: %s", error)


async def measure_devices(
    settings: Settings, warn: Callable[[str], None] = lambda _: None
) -> tuple[Device, ...]:
    """Measure the node's devices, GPUs first, with llama.cpp and one executor for safetensors, and
    store that for `stored_devices`. Raises `StartupError`.

    `warn` is told of each device that is gone or unusable. Then nothing is stored, so that the next
    start tries it again.
    """
    log.info("benchmarking this machine (first start only)")
    named = parse_devices(settings.devices)
    try:
        devices, problems = await _for_both_formats(settings, named)
    except (ExecutorError, ExecutorDied) as error:
        where = f"with --devices {settings.devices}" if named else "on this machine"
        raise StartupError(f"no engine works {where}: {error}") from error
    if not named:
        problems = problems or _gone(settings, devices)
    for problem in problems:
        log.warning("%s", problem)
        warn(problem)
    if not problems:
        _store(settings, devices)
    return devices


async def with_free_memory(devices: Sequence[Device]) -> tuple[Device, ...]:
    """Ask llama.cpp how much is free now on each of its GPUs, and set `Device.free`."""
    updated = list(devices)

    async def ask(index: int, gpu: Device) -> None:
        try:
            with trio.fail_after(FREE_MEMORY_TIMEOUT_S):
                async with open_executor(LLAMA_CPP, environment=environment_of(gpu)) as executor:
                    updated[index] = replace(gpu, free=await executor.free_gpu_memory())
        except (ExecutorError, ExecutorDied, trio.TooSlowError) as error:
            why = str(error) or "it does not answer"
            log.warning("cannot read the free memory of the GPU %s: %s", gpu.name, why)

    async with trio.open_nursery() as nursery:
        for index, device in enumerate(devices):
            if device.runs(gguf=True) and (device.has_own_memory or device.carve_out):
                nursery.start_soon(ask, index, device)
    return tuple(updated)


async def _for_both_formats(
    settings: Settings, named: tuple[tuple[int, ...], int] | None
) -> tuple[tuple[Device, ...], list[str]]:
    """The devices that work, and why others do not. Raises `ExecutorError` and `ExecutorDied`."""
    gpus, cpus = named or (None, 1)
    seen, problems = await measure_for_gguf(gpus, with_cpu=cpus > 0)
    missing = {*(gpus or ())} - {device.gpu for device in seen}
    if settings.executor == LLAMA_CPP:
        if missing or not seen:
            why = f"llama.cpp cannot use GPU {min(missing)}" if missing else "llama.cpp is missing"
            raise ExecutorError("; ".join(problems) or f"{why}; {ADD_LLAMA_CPP}")
        # A Mac's CPU has no memory beside the GPU's.
        seen = seen[:1] if seen[0].kind == "metal" else seen + seen[-1:] * (cpus - 1)
        if not named and seen[0].kind == "cpu" and _listed_gpus() != [] and expected_maker():
            problems.append(f"llama.cpp cannot use the GPU; {ADD_LLAMA_CPP}. {ACCEPT}")
        return tuple(seen), problems
    if gpus is None:
        devices, unused = await _all(settings)
        has_gpu = any(device.gpu is not None for device in seen)
        problems += [f"for safetensors, {each}" if has_gpu else each for each in unused]
    else:
        try:
            devices = await _named(settings, gpus, cpus)
        except ExecutorError:
            if missing or not gpus or settings.executor != "auto":
                raise
            devices = await _named(settings, (), cpus)
    more = []
    # Vulkan may count GPUs otherwise than PyTorch, so that one could be offered twice.
    if all(device.kind == "cpu" for device in devices):
        cpu = max(
            (device.tflops for device in (*devices, *seen) if device.kind == "cpu"), default=0
        )
        least = MIN_INTEGRATED_GAIN * cpu if settings.executor == "auto" else math.inf
        more = [
            device
            for device in seen
            if device.gpu is not None and (named or device.has_own_memory or device.tflops > least)
        ]
    return (*more, *(_with_llama_cpp(device, seen) for device in devices)), problems


async def measure_for_gguf(
    gpus: Sequence[int] | None = None, *, with_cpu: bool = True
) -> tuple[list[Device], list[str]]:
    """Measure those of `gpus` that llama.cpp can use, or all, and then the CPU. Also returns what
    has failed."""
    seen: dict[object, Device] = {}
    problems: list[str] = []

    async def measure(gpu: int | None) -> Device | None:
        try:
            environment = device_environment(gpu, required=False)
            device = await measure_device(kind=LLAMA_CPP, environment=environment)
        except (ExecutorError, ExecutorDied) as error:
            what = "the CPU" if gpu is None else f"GPU {gpu}"
            problems.append(f"llama.cpp fails on {what}: {str(error)[:300]}; {ADD_LLAMA_CPP}")
            return None
        gpu = gpu if device.kind in GPU_KINDS else None
        device = replace(device, gpu=gpu, gguf_overhead=device.overhead)
        # Vulkan lists a GPU once for each of its drivers.
        seen.setdefault(device.kind if gpu is None else device.uuid or gpu, device)
        return device

    if LLAMA_CPP not in installed_kinds():
        return [], []
    for gpu in range(MAX_DEVICES - 1) if gpus is None else gpus:
        device = await measure(gpu)
        if gpus is None and (device is None or device.gpu is None):
            break
    if with_cpu and "cpu" not in seen:
        await measure(None)
    cpu = seen.pop("cpu", None)
    devices = [each for each in seen.values() if each.has_own_memory] or [*seen.values()][:1]
    return devices + ([cpu] if cpu and with_cpu else []), problems


def _with_llama_cpp(device: Device, seen: Sequence[Device]) -> Device:
    """Add llama.cpp to the executors of a device, if that is among those that it has `seen`."""
    for other in seen:
        is_as_large = math.isclose(other.memory, device.memory, rel_tol=0.1)
        is_same_gpu = is_as_large or (other.integrated and device.integrated)
        is_alike = other.kind == device.kind or (device.gpu is not None and is_same_gpu)
        if other.gpu == device.gpu and is_alike:
            if device.kind == "cpu" and device.executors == ("mlx",):
                # MLX uses a fraction of a CPU's speed, so such a node is there to run GGUF.
                device = replace(device, tflops=other.tflops, bandwidth=other.bandwidth)
            if other.carve_out and device.integrated:
                device = replace(device, memory=other.memory, memory_limit=other.memory_limit)
            kinds = (LLAMA_CPP, *device.executors)
            return replace(device, executors=kinds, gguf_overhead=other.overhead)
    return device


def _gone(settings: Settings, found: Sequence[Device]) -> list[str]:
    """Say so if the last measurement had more GPUs, and the user has hidden none."""
    stored = hardware.load_cached(settings.files.hardware, None, _Measured)
    before, now = (
        [each.name for each in devices if each.kind in GPU_KINDS]
        for devices in (stored.devices if stored else (), found)
    )
    if len(now) >= len(before) or _listed_gpus() is not None:
        return []
    gone = ", ".join((Counter(before) - Counter(now)).elements())
    left = ",".join(device_labels(found))
    return [
        f"the GPU {gone} is gone, so models run on {left}; if that is intended, start once with "
        f"`--devices {left}`"
    ]


async def measure_first(
    wanted: ExecutorChoice, timeout: float = MEASURE_TIMEOUT_S
) -> tuple[Device, str]:
    """Measure the first GPU, or else the CPU, with the best kind of executor. Also returns why that
    is not a GPU which this machine has. Raises `ExecutorError`."""
    maker = "" if _listed_gpus() == [] else expected_maker()
    environment, failure = device_environment(0, required=bool(maker)), ""
    try:
        device = await choose_executor(wanted, timeout=timeout, environment=environment)
    except ExecutorError as error:
        if not maker:
            raise
        environment, failure = device_environment(None), str(error)
        device = await choose_executor(wanted, timeout=timeout, environment=environment)
    if device.kind in GPU_KINDS:
        return replace(device, gpu=0), ""
    if not maker:
        return device, ""
    why, remedy = explain_unused(maker, failure)
    if wanted == "mlx":
        remedy = "leave out `--executor mlx`"
    return (
        device,
        f"the {maker} GPU is not used, so models run on the CPU: {why}; {remedy}. {ACCEPT}",
    )


async def _measure(
    settings: Settings, gpu: int | None, before: list[Device], *, required: bool = True
) -> Device:
    """Measure a GPU, or else the CPU, with the executor of the devices `before`, or the best one.
    The result is the CPU if there is no such GPU and it is not `required`."""
    environment = device_environment(gpu, required=required)
    if before:
        device = await measure_device(kind=before[0].executors[0], environment=environment)
    else:
        device = await choose_executor(settings.executor, environment=environment)
    return replace(device, gpu=gpu) if device.kind in GPU_KINDS else device


async def _named(settings: Settings, gpus: tuple[int, ...], cpus: int) -> list[Device]:
    found: list[Device] = []
    for gpu in gpus:
        try:
            found.append(await _measure(settings, gpu, found))
            if found[-1].gpu is None:
                raise ExecutorError(f"it finds only {found[-1].kind}")
        except ExecutorError as error:
            raise ExecutorError(
                f"there is no GPU {gpu} that can be used ({error}); GPUs count from 0, among those "
                "that CUDA_VISIBLE_DEVICES lists"
            ) from error
    if cpus:
        cpu = await _measure(settings, None, found)
        if cpu.kind != "cpu":
            raise ExecutorError(f"{cpu.executors[0]} uses the GPU here; add --executor torch")
        found += [cpu] * cpus
    return found


async def _all(settings: Settings) -> tuple[list[Device], list[str]]:
    """All devices that work, and why others do not."""
    first, unused = await measure_first(settings.executor)
    found, problems = [first], [unused] if unused else []
    if first.gpu is None or not first.has_own_memory:
        return found, problems
    listed = _listed_gpus()
    count = min(len(hardware.find_gpus()[1] if listed is None else listed), MAX_DEVICES - 1)
    cpu = [None] if KINDS[first.executors[0]].uses_cpu_beside_gpus else []
    for gpu in (*range(1, count), *cpu):
        try:
            # A container may hide GPUs that the driver lists.
            device = await _measure(settings, gpu, found, required=False)
        except (ExecutorError, ExecutorDied) as error:
            what = "the CPU" if gpu is None else f"GPU {gpu}"
            why = str(error)[:300]
            problems.append(f"{what} is not used: {why}; with --devices it is not tried again")
            continue
        if gpu is None or device.has_own_memory:
            found.append(device)
    return found, problems
