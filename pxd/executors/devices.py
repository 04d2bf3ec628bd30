"""Finds and measures the devices on which a node runs stages: its GPUs, and its CPU.

Each executor process sees only its own device, so no executor needs to know of others.
"""

import logging
import os
from collections import Counter
from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from pxd import hardware
from pxd.cluster.executor_kinds import KINDS
from pxd.cluster.records import GPU_KINDS, Device, device_labels
from pxd.executors.executor_choice import choose_executor, installed_versions
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.unusable_gpu import ACCEPT, REQUIRED, expected_maker, explain_unused
from pxd.executors.worker_process import MEASURE_TIMEOUT_S, measure_device
from pxd.settings import ExecutorChoice, Settings, StartupError, parse_devices
from pxd.wire import MAX_DEVICES

log = logging.getLogger("pxd.executors")

_VISIBLE = ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES")
"""ROCm reads the first of these that is set, CUDA only the last."""


class _Measured(msgspec.Struct, frozen=True):
    devices: tuple[Device, ...]


def device_environment(gpu: int | None, *, required: bool = True) -> dict[str, str]:
    """The variables with which a process sees only this one of the GPUs that the daemon sees, or
    none. If it is `required`, the process fails rather than use the CPU."""
    listed, gpus = _listed_gpus(), () if gpu is None else (gpu,)
    entries = map(str, gpus) if listed is None else (listed[n] for n in gpus if n < len(listed))
    # ROCm takes an empty value for none at all.
    visible = dict.fromkeys(_VISIBLE, ",".join(entries) or "-1")
    return visible | {REQUIRED: "1" if gpus and required else ""}


def _listed_gpus() -> list[str] | None:
    """The numbers or UUIDs to which the user has restricted this process; None if to none."""
    hip, cuda = map(os.environ.get, _VISIBLE)
    value = hip if hip and hardware.find_gpus()[0] != "NVIDIA" else cuda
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
        log.warning("the speed of this machine is not stored for the next start: %s", error)


async def measure_devices(
    settings: Settings, warn: Callable[[str], None] = lambda _: None
) -> tuple[Device, ...]:
    """Measure the node's devices, GPUs first, with the one kind of executor that all will run, and
    store that for `stored_devices`. Raises `StartupError`.

    `warn` is told of each device that is gone or unusable. Then nothing is stored, so that the next
    start tries it again.
    """
    log.info("measuring this machine, once")
    named = parse_devices(settings.devices)
    try:
        if named:
            found, problems = await _named(settings, *named), list[str]()
        else:
            found, problems = await _all(settings)
            problems = problems or _gone(settings, found)
    except (ExecutorError, ExecutorDied) as error:
        where = f"with --devices {settings.devices}" if named else "on this machine"
        raise StartupError(f"no executor works {where}: {error}") from error
    devices = tuple(found)
    for problem in problems:
        log.warning("%s", problem)
        warn(problem)
    if not problems:
        _store(settings, devices)
    return devices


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
