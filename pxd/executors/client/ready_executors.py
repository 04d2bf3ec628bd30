"""Keeps an executor process ready for its next use: tensor libraries take seconds to import.

That process is the *spare*, `_ready`. `open` hands it to a stage, and prepares another once the
stage has ended. `describe` borrows it to find a model's sizes and split points, and then keeps it
for loading that model. A *kind* is a tensor library, and `device` is an index into the node's
devices.
"""

import logging
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from hashlib import sha256
from pathlib import Path

import trio
from msgspec.structs import replace

from pxd import hardware
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import LLAMA_CPP, Device
from pxd.executors.client.environments import releases
from pxd.executors.client.executor_per_model import combine
from pxd.executors.client.unusable_gpu import ADD_LLAMA_CPP
from pxd.executors.client.worker_process import WorkerExecutor
from pxd.executors.protocol import ExecutorDied, ExecutorError, ModelDescription, ModelRefused
from pxd.models.gguf.directory import is_gguf
from pxd.models.store.containment import model_paths
from pxd.models.store.files_digest import digest_files
from pxd.views.causes import NO_EXECUTOR
from pxd.wire import DEFAULT_VARIANT, ModelVariant

log = logging.getLogger("pxd.executors")

READY_S = 3600.0
"""How long to keep a process after the last use of its kind."""
REPLACED_S = 1.0
"""The wait after a stage ends before a new process is prepared. Another stage may follow first."""
DESCRIBE_TIMEOUT_S = 180.0
NO_LLAMA_CPP = f"GGUF needs llama.cpp; {ADD_LLAMA_CPP}, then run `pxd restart`"
ONLY_GGUF = "it runs only GGUF; for safetensors, start it without `--executor` and `--devices`"
Inodes = list[tuple[int, int]]
"""The (file system, inode) of each of a model's files."""


def _inodes(model: Path) -> Inodes:
    """Identify a model's files by inode, as the sandbox does. Replaced files count as new."""
    stats = (path.stat() for path in model_paths(model) if os.path.exists(path))
    return [(stat.st_dev, stat.st_ino) for stat in stats]


class ReadyExecutors:
    """Opens executors, whose processes run in `nursery`.

    One spare MLX or PyTorch process is kept for `READY_S` after a use; llama.cpp needs none, as it
    starts quickly. A process that has described a model can only run that model, since its sandbox
    is confined to those files. Starting llama.cpp ends the spare process.
    """

    def __init__(
        self,
        devices: Sequence[Device],
        open_new: Callable[[str, int], WorkerExecutor],
        known: Path,
        nursery: trio.Nursery,
        offload_directory: str = "",
        *,
        limited: bool = False,
    ) -> None:
        """Start without a spare process.

        Args:
            devices: The first one that runs a model's format describes it. An endpoint has none.
            open_new: Makes an executor from a kind and the index of a device.
            known: The directory in which descriptions are cached.
            offload_directory: Where stages offload their KV cache, if anywhere.
            limited: Whether memory is limited, so that no spare process fits beside a stage.
        """
        self._limited = limited
        self._num_stages = 0
        self._devices = devices
        self._open_new = open_new
        self._descriptions_directory = known
        # The device and the kind of the spare process. A device's last kind is its fallback, which
        # runs the most models. Without any kind, no spare is kept.
        self._device, kinds = self._describer(gguf=False)
        self._kind = kinds[-1] if kinds else ""
        self._nursery = nursery
        self._offload_directory = offload_directory
        self._ready: WorkerExecutor | None = None
        self._confined_to: Inodes | None = None
        """The files of the model that the ready process has described, if any."""
        self._ready_until = 0.0
        self._keeps_ready = True
        self._renewal = trio.CancelScope()
        self._refused: dict[tuple[str, str], str] = {}
        """Why the preferred kind refuses some files, which saves a process the next time."""
        self._proofs: dict[str, dict[str, bytes]] = {}
        """Where llama.cpp has found that a model can be split, by file digest, for all variants."""
        self.borrow_memory: Callable[[], AbstractAsyncContextManager[None]] = nullcontext
        """Makes room for a process that describes a model beside stages, if memory is limited."""

    def _describer(self, gguf: bool) -> tuple[int, tuple[str, ...]]:
        """Return the index of the device that describes a format, and its executors for that."""
        for index, device in enumerate(self._devices):
            if kinds := device.executors_for_format(gguf):
                return index, kinds
        return 0, ()

    @property
    def _lacks_room_for_spare(self) -> bool:
        return self._limited and self._num_stages > 0

    async def keep_ready(self, wanted: bool) -> None:
        """Set whether a spare process may be kept. If not, wait until the current one has ended."""
        self._keeps_ready = wanted
        if not wanted:
            await self._end_ready()

    async def _end_ready(self) -> None:
        if (ready := self._ready) is not None:
            self._ready = None
            await ready.aclose()

    async def prepare(self) -> None:
        """Have a process import its libraries before anybody needs it."""
        if not (self._keeps_ready and self._kind) or self._lacks_room_for_spare:
            return
        # Whoever uses an executor next gets the same error.
        with suppress(ExecutorDied, ExecutorError):
            executor = await self._take(self._kind, self._device)
            self._keep(executor)
            await executor.memory()  # This command makes the worker import its libraries.

    def expect_model(self) -> None:
        """Prepare a process in the background, if memory allows it."""
        if not self._limited:
            self._nursery.start_soon(self.prepare)

    @asynccontextmanager
    async def open(self, path: Path, device: int, kind: str) -> AsyncIterator[WorkerExecutor]:
        """Provide an executor for the model in `path`.

        Raises `ExecutorError`, `ModelError`, or `ExecutorDied` if no process can be started.
        """
        files = await trio.to_thread.run_sync(_inodes, path)
        executor = await self._take(kind, device, files)
        self._num_stages += 1
        self._renewal.cancel()
        try:
            if self._limited:
                await self._end_ready()
            yield executor
        finally:
            self._num_stages -= 1
            await executor.aclose()
            if (kind, device) == (self._kind, self._device):
                self._renewal.cancel()
                self._renewal = trio.CancelScope()
                self._nursery.start_soon(self._renew, self._renewal)

    async def _renew(self, scope: trio.CancelScope) -> None:
        """Prepare a spare process after a stage has ended, unless a new stage cancels `scope`."""
        with scope:
            await trio.sleep(REPLACED_S)
        self._ready_until = trio.current_time() + READY_S
        if not scope.cancel_called and self._ready is None:
            await self.prepare()

    async def describe(
        self, path: Path, variant: ModelVariant = DEFAULT_VARIANT
    ) -> ModelDescription:
        """Describe the model in the directory `path`, and try its tokenizer and chat template. Its
        weights need not be complete. The result is cached for the same files.

        Raises `ExecutorError` if it cannot be served here or takes too long, `ExecutorDied`, and
        `ModelError`.
        """
        if not self._devices:
            raise ExecutorError(NO_EXECUTOR)
        gguf = await trio.to_thread.run_sync(is_gguf, path)
        device, kinds = self._describer(gguf)
        if not kinds:
            raise ExecutorError(NO_LLAMA_CPP if gguf else ONLY_GGUF)
        files_digest = await trio.to_thread.run_sync(digest_files, path, abandon_on_cancel=True)
        by_executor: dict[str, ModelDescription | ExecutorError] = {}
        for kind in kinds:
            if why := self._refused.get((kind, variant.identify(files_digest))):
                by_executor[kind] = ModelRefused(why)
                continue
            try:
                description = await self._describe(kind, device, path, files_digest, variant)
                by_executor[kind] = description
                self._proofs[files_digest] = description.outcomes
            except ExecutorError as error:
                by_executor[kind] = error
                if isinstance(error, ModelRefused) and kind != kinds[-1]:
                    self._refused[kind, variant.identify(files_digest)] = str(error)
            except ExecutorDied as error:
                if kind == kinds[-1]:
                    raise
                # Count the crash as a refusal, since plans would lack this executor's sizes.
                by_executor[kind] = ExecutorError(f"it crashed while inspecting the model: {error}")
        return replace(combine(by_executor), gguf=gguf)

    async def _describe(
        self, kind: str, device: int, path: Path, files_digest: str, variant: ModelVariant
    ) -> ModelDescription:
        """Describe a model with one kind of executor, or return the description cached on disk."""
        digest = sha256(f"{kind} {variant.identify(files_digest)}".encode()).hexdigest()
        cache_file = self._descriptions_directory / f"{digest[:32]}.json"
        key = f"{path}, {releases(kind)}"
        if description := hardware.load_cached(cache_file, key, ModelDescription):
            return description
        inodes = await trio.to_thread.run_sync(_inodes, path)
        proofs = self._proofs.get(files_digest, {}) if kind == LLAMA_CPP else None
        memory_guard = self.borrow_memory() if self._lacks_room_for_spare else nullcontext()
        async with memory_guard:
            executor = await self._take(kind, device)
            try:
                with trio.move_on_after(DESCRIBE_TIMEOUT_S):
                    description = await executor.describe(
                        path, self._offload_directory, variant, proofs
                    )
            except ExecutorDied as error:
                if executor.crashed:
                    raise ModelRefused(
                        f"its files crash {EXECUTOR_KINDS[kind].title}: {error}"
                    ) from error
                raise
            finally:
                is_reusable = (
                    kind == self._kind and not EXECUTOR_KINDS[kind].needs_process_per_model
                )
                if description is None or not is_reusable or self._lacks_room_for_spare:
                    await executor.aclose()
                else:
                    self._keep(executor, inodes)
        if description is None:
            raise ExecutorError(f"{path} could not be described in {DESCRIBE_TIMEOUT_S:g} s")
        try:
            cache_file.parent.mkdir(exist_ok=True)
            hardware.save_cached(cache_file, key, description)
        except OSError as error:
            log.warning("%s is described again at the next start: %s", path, error)
        return description

    async def _take(self, kind: str, device: int, files: Inodes | None = None) -> WorkerExecutor:
        """Take the spare process if it suits, or else start a new one."""
        if kind == LLAMA_CPP:
            await self._end_ready()
        executor = self._ready
        suits = (kind, device) == (self._kind, self._device) and self._confined_to in (None, files)
        if executor is None or not suits:
            executor = await self._nursery.start(self._run, kind, device)
        else:
            self._ready = None
        return executor

    def _keep(self, executor: WorkerExecutor, confined_to: Inodes | None = None) -> None:
        """Make `executor` the spare process, in place of any other."""
        if not self._keeps_ready:
            self._nursery.start_soon(executor.aclose)
            return
        if self._ready is not None:
            self._nursery.start_soon(self._ready.aclose)
        self._ready = executor
        self._ready_until = trio.current_time() + READY_S
        self._confined_to = confined_to
        self._nursery.start_soon(self._end_unused, executor)

    async def _end_unused(self, executor: WorkerExecutor) -> None:
        """End the spare process at `_ready_until`, which may move, unless it is taken first."""
        while self._ready is executor and trio.current_time() < self._ready_until:
            await trio.sleep_until(self._ready_until)
        if self._ready is executor:
            self._ready = None
            await executor.aclose()

    async def _run(
        self, kind: str, device: int, *, task_status: "trio.TaskStatus[WorkerExecutor]"
    ) -> None:
        """Own one process for all its life."""
        async with self._open_new(kind, device) as executor:
            task_status.started(executor)
            await executor.wait_died()
            if self._ready is executor:
                self._ready = None
