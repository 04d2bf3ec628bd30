"""Finds and measures the devices on which a node runs stages: its GPUs, and its CPU.

Each executor process sees only its own device, so no executor needs to know of others. llama.cpp is
measured separately from the executors for safetensors, since its build may support other GPUs.

`measure_devices` starts a short-lived process for each device and format, and merges the two lists
into one. The result is cached until the hardware, drivers or libraries change. Without a GPU, the
list cannot depend on the engine for safetensors, so `complete_measurement` may measure that later.

Throughout, `gpu` is an index among the GPUs that the daemon sees, and None means the CPU. If a
device requested with `--devices` is unusable, the start fails. Without that option,
all devices are tried, and an unusable one only adds a warning to the `problems`.
"""

import logging
import math
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count

import msgspec
import trio
from msgspec.structs import replace

from pxd.bounds import MAX_DEVICES
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import GPU_KINDS, LLAMA_CPP, Device, device_labels
from pxd.executors.executor_choice import (
    choose_executor,
    installed_kinds,
    installed_versions,
    list_candidates,
)
from pxd.executors.gpu_visibility import (
    are_all_gpus_hidden,
    device_environment,
    environment_for_device,
    read_allowed_gpus,
)
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.unusable_gpu import (
    CPU_ONLY_HINT,
    FULL_GPU_HINT,
    INSTALL_LLAMA_CPP_HINT,
    detect_gpu_vendor,
    explain_no_bundled_gpu,
    explain_unused_gpu,
    is_gpu_full,
    is_gpu_too_old,
)
from pxd.executors.worker_process import MEASURE_TIMEOUT_S, measure_device, open_executor
from pxd.machine import hardware, nvidia
from pxd.machine.install_advice import get_bundled_backend
from pxd.machine.process.sandbox import has_gpu_device
from pxd.settings import ExecutorChoice, Settings, StartupError, parse_devices

log = logging.getLogger(__name__)

MAX_ERROR_CHARACTERS = 300
FREE_MEMORY_TIMEOUT_S = 30.0
MIN_FREE_TO_MEASURE = 1 << 30
MIN_INTEGRATED_GAIN = 2.0
"""An integrated GPU takes the CPU's memory, so it must be this many times faster to be used."""
PROVISIONAL_OVERHEAD = 512 << 20
"""More than a process of PyTorch or MLX takes on a CPU."""
MAX_RETRIES = 3
"""How many later starts repeat a measurement that the best engine has failed. It may only have been
killed, or have timed out on a busy machine."""


class _Measured(msgspec.Struct, frozen=True):
    devices: tuple[Device, ...] = ()
    num_failures: int = 0


def _cache_key(settings: Settings) -> str:
    """Return the cache key of a measurement: the hardware, drivers, options and library builds."""
    vendor, gpus = hardware.find_gpus()
    driver = f"driver {hardware.nvidia_driver()}, card {hardware.has_nvidia_card()}"
    return (
        f"{hardware.machine_key()}, {vendor} GPUs {gpus}, {driver}, visible {read_allowed_gpus()}, "
        f"Vulkan {hardware.vulkan_drivers()}, denied {hardware.is_gpu_access_denied()}, "
        f"cards {hardware.identify_card_models()}, NVIDIA's {nvidia.describe_cards()}, "
        f"render nodes {hardware.list_render_nodes()}, "
        f"devices {settings.devices}, {settings.executor} of {installed_versions()}"
    )


def load_cached_devices(settings: Settings) -> tuple[Device, ...]:
    """Return the devices that an earlier start measured; empty if they must be measured."""
    stored = _read_cache(settings)
    devices = stored.devices
    # Plans may use all that `--memory` allows, which leaves no room for a later measurement.
    if settings.memory is not None and any(device.is_provisional for device in devices):
        return ()
    should_retry = stored.num_failures <= MAX_RETRIES and _lacks_best_engine(settings, devices)
    return () if should_retry else devices


def _lacks_best_engine(settings: Settings, devices: Sequence[Device]) -> bool:
    """Whether the first choice for safetensors has failed, or has failed on a requested GPU."""
    if settings.executor != "auto" or not devices or not (kinds := list_candidates()):
        return False
    has_best = [kinds[0] in device.executors for device in devices]
    # Without `--devices`, an unused GPU gives a warning, and then nothing is stored.
    misses_gpu = not has_best[0] and parse_devices(settings.devices) and detect_gpu_vendor()
    return not any(has_best) or bool(misses_gpu)


def _read_cache(settings: Settings) -> _Measured:
    stored = hardware.load_cached(settings.files.hardware, _cache_key(settings), _Measured)
    return stored or _Measured()


def store_speeds(settings: Settings, devices: tuple[Device, ...]) -> None:
    """Update the stored speeds from `devices`, matched in order, for later starts."""
    stored = load_cached_devices(settings)
    pairs = list(zip(stored, devices, strict=False))
    updated = [replace(old, tflops=new.tflops, bandwidth=new.bandwidth) for old, new in pairs]
    # This start may have done without a GPU that is back by now, or have joined several.
    if updated and all(
        (old.gpu, old.other_gpus) == (new.gpu, new.other_gpus) for old, new in pairs
    ):
        _write_cache(settings, (*updated, *stored[len(updated) :]))


def _write_cache(settings: Settings, devices: tuple[Device, ...]) -> None:
    num_failures = _read_cache(settings).num_failures + _lacks_best_engine(settings, devices)
    measured = _Measured(devices, num_failures)
    try:
        hardware.save_cached(settings.files.hardware, _cache_key(settings), measured)
    except OSError as error:
        log.warning("the speed of this machine cannot be saved for the next start: %s", error)


async def measure_devices(
    settings: Settings, warn: Callable[[str], None] = lambda _: None
) -> tuple[Device, ...]:
    """Measure the node's devices, GPUs first, and store the result for `load_cached_devices`.

    This uses llama.cpp and, unless the result is provisional, one executor for safetensors. Raises
    `StartupError` if no engine works.

    `warn` is told of each device that is gone or unusable. Then nothing is stored, so that the next
    start tries it again.
    """
    log.info("benchmarking this machine (first start only)")
    requested = parse_devices(settings.devices)
    try:
        devices, problems = await _measure_both_formats(settings, requested)
    except (ExecutorError, ExecutorDied) as error:
        where = f"with --devices {settings.devices}" if requested else "on this machine"
        raise StartupError(f"no engine works {where}: {error}") from error
    if not requested:
        problems = problems or _describe_lost_gpus(settings, devices)
    for problem in problems:
        log.warning("%s", problem)
        warn(problem)
    if not problems:
        _write_cache(settings, devices)
    return devices


async def complete_measurement(settings: Settings, provisional: Device) -> Device:
    """Measure a provisional CPU with its engine for safetensors, and store the result.

    If no such engine works, the CPU runs only GGUF, and the next start tries again.
    """
    for_gguf = replace(
        provisional,
        executors=(LLAMA_CPP,),
        overhead=provisional.gguf_overhead,
        offer=0,
        is_provisional=False,
    )
    try:
        cpu = _add_llama_cpp(await _measure(settings, None, []), [for_gguf])
    except ExecutorError as error:
        log.warning("this machine runs only GGUF, as no engine for safetensors works: %s", error)
        return for_gguf
    if stored := load_cached_devices(settings):
        _write_cache(settings, (cpu,) * len(stored))
    return cpu


async def query_free_memory(devices: Sequence[Device]) -> tuple[Device, ...]:
    """Set `Device.free` to what is free now on each GPU, or to None if nothing tells."""
    updated = [replace(device, free=None) for device in devices]

    async def ask(index: int, gpu: Device) -> None:
        # Unlike llama.cpp, NVIDIA's tool needs none of the GPU's memory to answer.
        amounts = [
            await trio.to_thread.run_sync(hardware.gpu_memory_free, uuid, -1)
            for uuid in gpu.uuid.split(",")
        ]
        free = gpu.num_gpus * min(amounts)
        if free >= 0:
            updated[index] = replace(gpu, free=free)
            return
        if not gpu.can_run_format(gguf=True):
            return
        try:
            with trio.fail_after(FREE_MEMORY_TIMEOUT_S):
                environment = await trio.to_thread.run_sync(environment_for_device, gpu)
                async with open_executor(LLAMA_CPP, environment=environment) as executor:
                    updated[index] = replace(gpu, free=await executor.free_gpu_memory())
        except (ExecutorError, ExecutorDied, trio.TooSlowError) as error:
            why = str(error) or "it does not answer"
            log.debug("cannot read the free memory of the GPU %s: %s", gpu.name, why)

    async with trio.open_nursery() as nursery:
        for index, device in enumerate(devices):
            # A carve-out is memory that is set aside for an integrated GPU.
            if device.has_own_memory or device.carve_out:
                nursery.start_soon(ask, index, device)
    return tuple(updated)


async def is_unused_gpu_free(settings: Settings, devices: Sequence[Device], num_gpus: int) -> bool:
    """Whether a GPU that is not among `devices` can be measured now. The driver lists `num_gpus`,
    or none if it is Vulkan's."""
    used = {gpu: device for device in devices for gpu in device.gpus}
    executors = (LLAMA_CPP,) if LLAMA_CPP in installed_kinds() else ()
    requested = parse_devices(settings.devices)
    wanted = requested[0] if requested else range(max(num_gpus, len(used) + 1))
    for gpu in sorted(set(wanted) - used.keys()):
        [card] = await query_free_memory([Device(kind="cuda", gpu=gpu, executors=executors)])
        if card.free is not None and card.free < MIN_FREE_TO_MEASURE:
            continue  # A measurement would take the last memory of the program that runs there.
        environment = await trio.to_thread.run_sync(device_environment, gpu)
        try:
            # Measure as a start does, or the node would restart in vain.
            if kinds := devices[0].executors if used else executors:
                measured = await measure_device(kind=kinds[-1], environment=environment)
            else:
                measured = await choose_executor(settings.executor, environment=environment)
        except (ExecutorError, ExecutorDied) as error:
            log.debug("GPU %d is still unusable: %s", gpu, error)
            continue
        # Vulkan lists a GPU once for each of its drivers.
        is_used = any(measured.uuid == device.uuid != "" for device in used.values())
        if measured.has_own_memory and not is_used:
            return True
    return False


async def _measure_both_formats(
    settings: Settings, requested: tuple[tuple[int, ...], int] | None
) -> tuple[tuple[Device, ...], list[str]]:
    """Return the devices that work for GGUF or safetensors, and why others do not.

    `requested` is `--devices`: GPU numbers and a count of CPU devices. Raises `ExecutorError` and
    `ExecutorDied`.
    """
    gpus, num_cpus = requested or (None, 1)  # By default, use all GPUs and one CPU device.
    gguf_devices, problems = await measure_for_gguf(gpus, with_cpu=num_cpus > 0)
    gguf_has_gpu = any(device.gpu is not None for device in gguf_devices)
    bundled_backend = get_bundled_backend()
    expects_gpu = bool(bundled_backend) and not requested and not are_all_gpus_hidden()
    if expects_gpu and not gguf_has_gpu and not problems:
        problems.append(_describe_cpu_fallback(explain_no_bundled_gpu(bundled_backend)))
    unusable_for_gguf = set(gpus or ()) - {device.gpu for device in gguf_devices}
    if settings.executor == LLAMA_CPP:
        if unusable_for_gguf or not gguf_devices:
            raise ExecutorError(_explain_llama_cpp_failure(problems, unusable_for_gguf))
        devices_for_gguf, warnings = _choose_for_llama_cpp_only(
            gguf_devices, num_cpus, are_requested=bool(requested)
        )
        return devices_for_gguf, problems or warnings

    has_only_cpu = bool(gguf_devices) and not gguf_has_gpu and not gpus
    if has_only_cpu and not problems and _can_measure_later(settings, may_use_gpus=gpus is None):
        kinds = (LLAMA_CPP, list_candidates()[0])
        cpu = replace(
            gguf_devices[0], executors=kinds, overhead=PROVISIONAL_OVERHEAD, is_provisional=True
        )
        return (cpu,) * num_cpus, []

    if gpus is None:
        devices, reasons = await _measure_all_for_safetensors(settings)
        if gguf_has_gpu and devices[0].kind == "cpu" and nvidia.explain_no_cuda_13():
            reasons = []  # Another measurement would not help, so this one may be stored.
        prefix = "for safetensors, " if gguf_has_gpu else ""
        problems += [prefix + reason for reason in reasons]
    else:
        try:
            devices = await _measure_requested(settings, gpus, num_cpus, unusable_for_gguf)
        except ExecutorError:
            if unusable_for_gguf or not gpus or settings.executor != "auto":
                raise
            # llama.cpp can use all the named GPUs, so they serve GGUF only.
            devices = await _measure_requested(settings, (), num_cpus, set())
    gguf_only = _find_gguf_only_gpus(settings, devices, gguf_devices, are_requested=bool(requested))
    if expects_gpu and not gguf_only and not problems:
        why = "only an integrated GPU was found, which is too slow; any other GPU needs its driver"
        problems.append(_describe_cpu_fallback(why))
    merged = [_add_llama_cpp(device, gguf_devices) for device in devices]
    return tuple(sorted((*merged, *gguf_only), key=lambda device: device.gpu is None)), problems


def _can_measure_later(settings: Settings, *, may_use_gpus: bool) -> bool:
    """Whether the engine for safetensors would find only the CPU, and would fit beside models."""
    if settings.executor != "auto" or settings.memory is not None or sys.platform == "darwin":
        return False
    may_find_gpu = may_use_gpus and not are_all_gpus_hidden()
    has_gpu = may_find_gpu and (detect_gpu_vendor() or has_gpu_device())
    return not has_gpu and bool(list_candidates())


def _describe_cpu_fallback(why: str) -> str:
    return f"models run on the CPU: {why}. To hide this warning, run `pxd config devices cpu`"


def _choose_for_llama_cpp_only(
    devices: Sequence[Device], num_cpus: int, *, are_requested: bool
) -> tuple[tuple[Device, ...], list[str]]:
    """Return the devices of a node that runs only llama.cpp, and a warning if its GPU is idle.

    `devices` has the GPUs first and the CPU last.
    """
    first = devices[0]
    if first.kind == "metal":
        return (first,), []  # A Mac's CPU has no memory beside the GPU's.
    warnings = []
    has_only_cpu = first.kind == "cpu"
    if not are_requested and has_only_cpu and not are_all_gpus_hidden() and detect_gpu_vendor():
        warnings.append(f"llama.cpp cannot use the GPU; {INSTALL_LLAMA_CPP_HINT}. {CPU_ONLY_HINT}")
    extra_cpus = [devices[-1]] * (num_cpus - 1)  # `--devices` may name the CPU more than once.
    return (*devices, *extra_cpus), warnings


def _explain_llama_cpp_failure(problems: list[str], unusable_gpus: set[int]) -> str:
    if problems:
        return "; ".join(problems)
    if unusable_gpus:
        return f"llama.cpp cannot use GPU {min(unusable_gpus)}; {INSTALL_LLAMA_CPP_HINT}"
    return f"llama.cpp is missing; {INSTALL_LLAMA_CPP_HINT}"


def _find_gguf_only_gpus(
    settings: Settings,
    devices: Sequence[Device],
    gguf_devices: Sequence[Device],
    *,
    are_requested: bool,
) -> list[Device]:
    """Return llama.cpp's GPUs that are worth using, and not among the safetensors `devices`."""
    if used := {device.gpu for device in devices if device.kind != "cpu"}:
        # Vulkan may number GPUs differently from PyTorch, so one could be offered twice.
        return [gpu for gpu in gguf_devices if gpu.kind == "cuda" and gpu.gpu not in used]
    cpus = [device for device in (*devices, *gguf_devices) if device.kind == "cpu"]
    cpu_tflops = max((cpu.tflops for cpu in cpus), default=0)
    # With an explicit `--executor`, no integrated GPU is added unless it is named.
    min_tflops = MIN_INTEGRATED_GAIN * cpu_tflops if settings.executor == "auto" else math.inf
    gpus = [device for device in gguf_devices if device.gpu is not None]
    return [gpu for gpu in gpus if are_requested or gpu.has_own_memory or gpu.tflops > min_tflops]


async def measure_for_gguf(
    gpus: Sequence[int] | None = None, *, with_cpu: bool = True
) -> tuple[list[Device], list[str]]:
    """Measure `gpus`, or all GPUs, with llama.cpp, and then the CPU.

    Returns the devices that work, and a message for each that failed.
    """
    measured: dict[object, Device] = {}  # by a GPU's UUID or index, or else by kind
    problems: list[str] = []
    full_gpus: set[int] = set()

    async def measure(gpu: int | None) -> Device | None:
        try:
            environment = device_environment(gpu, required=False)
            device = await measure_device(kind=LLAMA_CPP, environment=environment)
        except (ExecutorError, ExecutorDied) as error:
            what = "the CPU" if gpu is None else f"GPU {gpu}"
            reason = str(error)[:MAX_ERROR_CHARACTERS]
            remedy = INSTALL_LLAMA_CPP_HINT
            if gpu is not None and is_gpu_full(str(error)):
                remedy = FULL_GPU_HINT
                full_gpus.add(gpu)
            problems.append(f"llama.cpp fails on {what}: {reason}; {remedy}")
            return None
        # If there is no such GPU, the worker has measured the CPU instead.
        gpu = gpu if device.kind in GPU_KINDS else None
        device = replace(device, gpu=gpu, gguf_overhead=device.overhead)
        # Vulkan lists a GPU once for each of its drivers.
        identity = device.kind if gpu is None else (device.uuid or gpu)
        measured.setdefault(identity, device)
        return device

    if LLAMA_CPP not in installed_kinds():
        return [], []
    # One of the `MAX_DEVICES` is kept for the CPU.
    candidates = range(MAX_DEVICES - 1) if gpus is None else gpus
    for gpu in candidates:
        device = await measure(gpu)
        is_past_last = device.gpu is None if device else gpu + 1 >= _count_visible_gpus()
        if gpus is None and gpu not in full_gpus and is_past_last:
            break
    if with_cpu and "cpu" not in measured:
        await measure(None)
    cpu = measured.pop("cpu", None)
    discrete = [device for device in measured.values() if device.has_own_memory]
    # Use all discrete GPUs or, without any, one integrated GPU.
    devices = discrete or list(measured.values())[:1]
    if cpu and with_cpu:
        devices.append(cpu)
    return devices, problems


def _count_visible_gpus() -> int:
    """Count the GPUs that the driver lists and the user allows. Vulkan's driver lists none."""
    allowed = read_allowed_gpus()
    return min(len(hardware.find_gpus()[1] if allowed is None else allowed), MAX_DEVICES - 1)


def _is_same_hardware(device: Device, other: Device) -> bool:
    """Whether two backends have measured the same CPU or GPU."""
    if device.gpu != other.gpu:
        return False
    if device.kind == other.kind:
        return True
    if device.gpu is None:
        return False
    # One GPU may appear as two kinds, such as CUDA and Vulkan.
    has_same_memory = math.isclose(other.memory, device.memory, rel_tol=0.1)
    return has_same_memory or (other.integrated and device.integrated)


def _add_llama_cpp(device: Device, gguf_devices: Sequence[Device]) -> Device:
    """Add llama.cpp to the executors of `device`, if one of `gguf_devices` is the same hardware."""
    for other in gguf_devices:
        if _is_same_hardware(device, other):
            if device.kind == "cpu" and device.executors == ("mlx",):
                # MLX uses a fraction of a CPU's speed, so such a node is there to run GGUF.
                device = replace(device, tflops=other.tflops, bandwidth=other.bandwidth)
            if other.carve_out and device.integrated:
                # llama.cpp's sizes include the memory that is set aside for this GPU.
                device = replace(device, memory=other.memory, memory_limit=other.memory_limit)
            kinds = (LLAMA_CPP, *device.executors)
            return replace(device, executors=kinds, gguf_overhead=other.overhead)
    return device


def _describe_lost_gpus(settings: Settings, devices: Sequence[Device]) -> list[str]:
    """Return a warning if the last measurement had more GPUs, and the user has hidden none."""
    # Pass no cache key, since a lost GPU changes the key.
    stored = hardware.load_cached(settings.files.hardware, None, _Measured) or _Measured()
    before = [device.name for device in stored.devices if device.kind in GPU_KINDS]
    now = [device.name for device in devices if device.kind in GPU_KINDS]
    if len(now) >= len(before) or read_allowed_gpus() is not None:
        return []
    gone = ", ".join((Counter(before) - Counter(now)).elements())
    left = ",".join(device_labels(devices))
    return [
        f"the GPU {gone} is gone, so models run on {left}; if that is intended, start once with "
        f"`--devices {left}`"
    ]


async def measure_primary_device(
    wanted: ExecutorChoice, timeout: float = MEASURE_TIMEOUT_S
) -> tuple[Device, str]:
    """Measure the first GPU that is new enough, or else the CPU, with the best kind of executor.

    Also returns a warning if the machine has a GPU that is not used. Raises `ExecutorError`.
    """
    # `vendor` is empty if no GPU is expected to work. A single file uses GPUs only for GGUF.
    vendor = "" if are_all_gpus_hidden() or get_bundled_backend() else detect_gpu_vendor()
    measure = partial(choose_executor, wanted, timeout=timeout)
    failure = ""
    for gpu in count():
        try:
            device = await measure(environment=device_environment(gpu, required=bool(vendor)))
        except ExecutorError as error:
            if not vendor:
                raise
            if is_gpu_too_old(str(error)) and gpu + 1 < _count_visible_gpus():
                continue
            failure = str(error)
            device = await measure(environment=device_environment(None))
        break
    if device.kind in GPU_KINDS:
        return replace(device, gpu=gpu), ""
    if not vendor:
        return device, ""
    why, remedy = explain_unused_gpu(vendor, failure)
    if wanted == "mlx":
        remedy = "leave out `--executor mlx`"
    return (
        device,
        f"the {vendor} GPU is not used, so models run on the CPU: {why}; {remedy}. {CPU_ONLY_HINT}",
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


async def _measure_requested(
    settings: Settings, gpus: tuple[int, ...], num_cpus: int, unusable_for_gguf: set[int]
) -> list[Device]:
    """Measure the devices that `--devices` names, but for old GPUs that llama.cpp can use. Raises
    `ExecutorError` if any other is unusable."""
    devices: list[Device] = []
    for gpu in gpus:
        try:
            devices.append(await _measure(settings, gpu, devices))
            if devices[-1].gpu is None:
                raise ExecutorError(f"it finds only {devices[-1].kind}")
        except ExecutorError as error:
            if is_gpu_too_old(str(error)) and gpu not in unusable_for_gguf:
                continue
            raise ExecutorError(
                f"there is no GPU {gpu} that can be used ({error}); GPUs count from 0, among those "
                "that CUDA_VISIBLE_DEVICES lists"
            ) from error
    if num_cpus:
        cpu = await _measure(settings, None, devices)
        if cpu.kind != "cpu":
            raise ExecutorError(f"{cpu.executors[0]} uses the GPU here; add --executor torch")
        devices += [cpu] * num_cpus
    return devices


async def _measure_all_for_safetensors(settings: Settings) -> tuple[list[Device], list[str]]:
    """Measure all devices for safetensors. Returns those that work, and why others do not."""
    first, unused = await measure_primary_device(settings.executor)
    devices = [first]
    problems = [unused] if unused else []
    if first.gpu is None or not first.has_own_memory:
        return devices, problems
    remaining: list[int | None] = list(range(first.gpu + 1, _count_visible_gpus()))
    if EXECUTOR_KINDS[first.executors[0]].uses_cpu_beside_gpus:
        remaining.append(None)
    for gpu in remaining:
        try:
            # A container may hide GPUs that the driver lists.
            device = await _measure(settings, gpu, devices, required=False)
        except (ExecutorError, ExecutorDied) as error:
            if is_gpu_too_old(str(error)):
                continue  # It runs GGUF files, and no later start would find it otherwise.
            what = "the CPU" if gpu is None else f"GPU {gpu}"
            why = str(error)[:MAX_ERROR_CHARACTERS]
            is_full = gpu is not None and is_gpu_full(str(error))
            remedy = FULL_GPU_HINT if is_full else "with --devices it is not tried again"
            problems.append(f"{what} is not used: {why}; {remedy}")
            continue
        if gpu is None or device.has_own_memory:
            devices.append(device)
    return devices, problems
