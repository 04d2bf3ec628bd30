"""Runs the daemon until it is stopped.

It locks the data directory, finds the devices, prepares the executors (the processes that run
models), and then runs a `Node`. That module is slow to import, so it is imported late and in a
thread, when signals are already handled.
"""

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import trio

import pxd
from pxd import identity
from pxd.cluster.records import Device
from pxd.executors import offload_files
from pxd.executors.devices import (
    is_unused_gpu_free,
    load_cached_devices,
    measure_devices,
    query_free_memory,
)
from pxd.executors.executor_choice import add_preferred_executor
from pxd.executors.gpu_visibility import device_environment, environment_for_device
from pxd.executors.joined_gpus import join_gpus
from pxd.executors.protocol import ExecutorError
from pxd.executors.ready_executors import ReadyExecutors
from pxd.executors.unusable_gpu import (
    FULL_GPU_HINT,
    GGUF_ONLY_GPU,
    UNUSED_GPU,
    describe_gguf_only_gpu,
)
from pxd.executors.worker_process import WorkerExecutor, open_executor
from pxd.machine import hardware
from pxd.machine.process import log_output, memory, scratch
from pxd.machine.process.child_process import llama_cpp_environment
from pxd.machine.process.lean_imports import import_quickly
from pxd.machine.process.notify import delete_daemon_address
from pxd.machine.process.signals import stop_on_signal
from pxd.machine.process.zygote_client import run_zygote
from pxd.settings import DataFiles, Settings, StartupError

if TYPE_CHECKING:
    from pxd.api_types.status import StartupInfo
    from pxd.daemon.node import Node
    from pxd.daemon.startup import StoredIdentity

log = logging.getLogger(__name__)

TRIM_EVERY_S = 10.0
DRIVER_CHECK_S = 30.0
FULL_GPU_CHECK_S = 10.0
EXPIRE_KV_EVERY_S = 3600.0


class _NodeResources(NamedTuple):
    identity: "StoredIdentity"
    devices: tuple[Device, ...]
    executors: ReadyExecutors
    unused_gpu_reasons: list[str]
    num_gpus: int
    """How many had a working driver before the devices were measured."""
    gguf_only_notice: str


async def run(
    settings: Settings,
    *,
    started: Callable[["StartupInfo"], None],
    start_command: str = "pxd start",
) -> bool:
    """Run a daemon until SIGINT, SIGTERM or `Node.stop`. After a second signal it no longer waits
    for anything, and a third SIGINT ends it without a goodbye.

    `start_command` would start it again as it is, and is what `pxd stop` prints.
    Returns whether it has ended in order to restart.
    Raises `IdentityError` and `StartupError` with a message for people.
    """
    identity.prepare_data_dir(settings.data_dir)
    try:
        return await _run(settings, started, start_command)
    except BaseExceptionGroup as group:
        error = _find_user_error(group)
        if error is None:
            raise
        raise error from None


def _check_models_dir(settings: Settings) -> None:
    """Raise `StartupError` if `--models-dir` cannot be written, or another pxd uses it."""
    from pxd.models.errors import ModelError
    from pxd.store.disk.mount import DiskMissing, FolderRefused, Mount, UnsuitableFileSystem

    store = settings.files.store
    if any((unused := DataFiles(settings.data_dir).store).glob("blobs/*")):
        log.warning("the models in %s are not used; move them to %s", unused, store)
    mount = Mount(settings.files)
    try:
        with suppress(DiskMissing, FolderRefused, UnsuitableFileSystem):  # The store reports these.
            mount.claim()
    except ModelError as error:
        raise StartupError(str(error)) from error
    mount.release()


async def _run(
    settings: Settings, started: Callable[["StartupInfo"], None], start_command: str
) -> bool:
    with identity.lock_data_dir(settings.files.lock):
        delete_daemon_address(settings.files)
        if settings.models_dir:
            _check_models_dir(settings)
        log_output.add_log_file(settings.files.log)
        log.info("starting %s with pxd %s, process %d", settings.name, pxd.__version__, os.getpid())
        scratch.delete_leftovers(settings.files.scratch)
        if settings.kv_offload == 0:
            offload_files.delete_all(settings.files.kv_offload)
        return await _Daemon(settings, started, start_command).run()


class _Daemon:
    """Takes the process through startup and then runs a node. A signal can stop either phase."""

    def __init__(
        self, settings: Settings, on_started: Callable[["StartupInfo"], None], start_command: str
    ) -> None:
        self._settings = settings
        self._on_started = on_started
        self._start_command = start_command
        self._startup_scope = trio.CancelScope()
        self._node: Node | None = None

    async def run(self) -> bool:
        """Run until stopped, and return whether the process should restart."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_on_signal, self._stop)
            with self._startup_scope:
                resources = await _start_up(self._settings, nursery)
            # An import in a thread cannot be cancelled, so startup may finish despite a signal.
            if not self._startup_scope.cancel_called:
                await self._run_node(resources)
            nursery.cancel_scope.cancel()
        return self._node is not None and self._node.after_stop == "restart"

    def _stop(self, now: bool) -> None:
        if self._node is None:
            self._startup_scope.cancel()
        else:
            self._node.stop(now=now)

    async def _run_node(self, resources: _NodeResources) -> None:
        from pxd.daemon import startup
        from pxd.daemon.late_measurement import LateMeasurement
        from pxd.daemon.node import Node
        from pxd.daemon.node_platform import make_local_platform
        from pxd.serving.devices.keep_awake import keep_awake

        node_identity = resources.identity
        while True:
            async with trio.open_nursery() as tasks:
                platform = make_local_platform(
                    self._settings,
                    node_identity,
                    resources.devices,
                    resources.executors,
                    self._start_command,
                )
                node = Node(self._settings, node_identity, platform, tasks)
                self._node = node
                node.cluster.report_problem(UNUSED_GPU, "; ".join(resources.unused_gpu_reasons))
                node.cluster.report_problem(GGUF_ONLY_GPU, resources.gguf_only_notice)
                if resources.unused_gpu_reasons:
                    tasks.start_soon(_restart_for_late_gpu, node, self._settings, resources)
                if any(device.is_provisional for device in resources.devices):
                    is_busy = node.data_plane.stages.is_busy
                    late = LateMeasurement(
                        self._settings, node.cluster, resources.executors, is_busy
                    )
                    resources.executors.before_safetensors = late.request
                    tasks.start_soon(late.run)
                tasks.start_soon(keep_awake, node.is_busy)
                await node.run(self._on_started)
            if node.after_stop != "new-identity":
                return
            # Another machine runs with the same key, so start over with a new one.
            node_identity = startup.regenerate_identity(self._settings)


async def _start_up(settings: Settings, nursery: trio.Nursery) -> _NodeResources:
    """Load the node's identity, find its devices, and create the executor pool."""
    await trio.to_thread.run_sync(hardware.create_uvm_device)
    # An endpoint (`--memory 0`) has no devices. Others reuse earlier measurements.
    stored = () if settings.is_endpoint else load_cached_devices(settings)
    devices = _apply_executor_choice(stored, settings)
    are_devices_known = bool(devices) or settings.is_endpoint
    # On a single core, the zygote's imports would delay these. They can use the time in which the
    # cluster settles.
    has_spare_core = (os.process_cpu_count() or 1) > 1
    if has_spare_core:
        await _start_zygote(settings, nursery)
    await trio.to_thread.run_sync(import_quickly, "pxd.daemon.node")
    if not has_spare_core:
        await _start_zygote(settings, nursery)
    from pxd.daemon import startup

    node_identity = startup.load_identity(settings)
    unused_gpu_reasons: list[str] = []
    num_gpus = _count_working_gpus()
    if not are_devices_known:
        measured = await measure_devices(settings, unused_gpu_reasons.append)
        devices = _apply_executor_choice(measured, settings)
    devices = join_gpus(devices, settings.tensor_parallel)
    if devices and devices[0].num_gpus < settings.tensor_parallel:
        log.warning("`tp` is ignored: SGLang can use fewer than %d GPUs", settings.tensor_parallel)
    devices = await query_free_memory(devices)
    executors = _prepare_executors(devices, settings, nursery)
    memory.release()
    nursery.start_soon(_trim_memory_regularly)
    nursery.start_soon(_expire_offloaded_kv, settings.files)
    notice = await trio.to_thread.run_sync(_find_gguf_only_notice, devices, settings)
    return _NodeResources(node_identity, devices, executors, unused_gpu_reasons, num_gpus, notice)


async def _start_zygote(settings: Settings, nursery: trio.Nursery) -> None:
    if settings.memory is None:  # Plans may use all that `--memory` allows.
        await nursery.start(run_zygote, "pxd.worker.zygote", llama_cpp_environment())


def _find_gguf_only_notice(devices: tuple[Device, ...], settings: Settings) -> str:
    gpus = [device for device in devices if device.gpu is not None]
    is_gguf_only = gpus and not any(gpu.can_run_format(gguf=False) for gpu in gpus)
    return describe_gguf_only_gpu() if is_gguf_only and settings.executor == "auto" else ""


async def _expire_offloaded_kv(files: DataFiles) -> None:
    """Delete the blocks of other versions once, and unused ones regularly."""
    in_thread = partial(trio.to_thread.run_sync, abandon_on_cancel=True)
    await in_thread(offload_files.delete_other_versions, files.kv_offload)
    await in_thread(offload_files.delete_first_layout, files.old_kv_tier)
    while True:
        try:
            await in_thread(offload_files.delete_unused, files.kv_offload)
        except OSError as error:
            log.warning("cannot delete the unused KV cache in %s: %s", files.kv_offload, error)
        await trio.sleep(EXPIRE_KV_EVERY_S)


def _count_working_gpus() -> int:
    maker, gpus = hardware.find_gpus()
    return 0 if maker == "NVIDIA" and not hardware.nvidia_driver() else len(gpus)


async def _restart_for_late_gpu(node: "Node", settings: Settings, started: _NodeResources) -> None:
    """Restart once a further GPU works, as a node's devices are fixed at its start. Its driver may
    have come late, or another program may have held its memory."""
    was_gpu_full = any(FULL_GPU_HINT in reason for reason in started.unused_gpu_reasons)
    while True:
        await trio.sleep(FULL_GPU_CHECK_S if was_gpu_full else DRIVER_CHECK_S)
        num_gpus = await trio.to_thread.run_sync(_count_working_gpus)
        if num_gpus > started.num_gpus:
            break
        if was_gpu_full and await is_unused_gpu_free(settings, started.devices, num_gpus):
            break
    log.info("a further GPU works now; restarting to use it")
    await node.restart_when_idle()


async def _trim_memory_regularly() -> None:
    """Give back what sending weights and large requests have freed, which glibc would keep."""
    while True:
        await trio.sleep(TRIM_EVERY_S)
        await trio.to_thread.run_sync(memory.trim)


def _apply_executor_choice(devices: tuple[Device, ...], settings: Settings) -> tuple[Device, ...]:
    """Apply `--executor` to each device's list of engines."""
    return tuple(add_preferred_executor(settings.executor, device) for device in devices)


def _prepare_executors(
    devices: tuple[Device, ...], settings: Settings, nursery: trio.Nursery
) -> ReadyExecutors:
    """Return the pool that starts executor processes on these devices."""
    safetensors_device = next(
        (device for device in devices if device.can_run_format(gguf=False)), Device()
    )
    kinds = safetensors_device.executors_for_format(gguf=False)
    files = settings.files
    # MLX runs more architectures. Beside a GPU it would use the CPU, so do not suggest it there.
    suggests_mlx = (
        settings.executor == "auto" and safetensors_device.kind == "cpu" and kinds == ("torch",)
    )
    environments = [environment_for_device(device) for device in devices]

    def open_new(kind: str, device: int | None) -> WorkerExecutor:
        if device is not None and device >= len(devices):
            raise ExecutorError("the plan counts on a device that this machine no longer has")
        environment = device_environment(None) if device is None else environments[device]
        suggested_kind = "mlx" if suggests_mlx and kind == "torch" else None
        return open_executor(
            kind, other=suggested_kind, scratch_root=files.scratch, environment=environment
        )

    offload_directory = str(files.kv_offload) if settings.kv_offload != 0 else ""
    limited = settings.memory is not None
    return ReadyExecutors(
        devices, open_new, files.descriptions, nursery, offload_directory, limited=limited
    )


def _find_user_error(group: BaseExceptionGroup[BaseException]) -> Exception | None:
    """Return the first exception in `group` whose message is meant for people."""
    for error in group.exceptions:
        if isinstance(error, (StartupError, identity.IdentityError)):
            return error
        if isinstance(error, BaseExceptionGroup):
            nested_error = _find_user_error(error)
            if nested_error:
                return nested_error
    return None
