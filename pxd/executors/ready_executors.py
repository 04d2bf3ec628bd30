"""Keeps an executor process ready for its next use: tensor libraries take seconds to import."""

import logging
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from hashlib import sha256
from pathlib import Path

import trio
from msgspec.structs import replace

from pxd import hardware
from pxd.cluster.executor_kinds import KINDS
from pxd.cluster.records import LLAMA_CPP, Device
from pxd.executors.environments import releases
from pxd.executors.executor_per_model import combine
from pxd.executors.protocol import ExecutorDied, ExecutorError, ModelDescription, ModelRefused
from pxd.executors.unusable_gpu import ADD_LLAMA_CPP
from pxd.executors.worker_process import WorkerExecutor
from pxd.models.containment import model_paths
from pxd.models.files_digest import digest_files
from pxd.models.gguf.directory import is_gguf
from pxd.views.causes import NO_EXECUTOR
from pxd.wire import DEFAULT_VARIANT, ModelVariant

log = logging.getLogger("pxd.executors")

READY_S = 3600.0
"""How long to keep a process after the last use of its kind."""
REPLACED_S = 1.0
"""A stage that another one follows so soon needs no process to be kept for it."""
DESCRIBE_TIMEOUT_S = 180.0
NO_LLAMA_CPP = f"GGUF needs llama.cpp; {ADD_LLAMA_CPP}, then run `pxd restart`"
ONLY_GGUF = "it runs only GGUF; for safetensors, start it without `--executor` and `--devices`"
Inodes = list[tuple[int, int]]


def _inodes(model: Path) -> Inodes:
    """The sandbox identifies files by inode, so a replaced directory counts as a new one."""
    stats = (path.stat() for path in model_paths(model) if os.path.exists(path))
    return [(stat.st_dev, stat.st_ino) for stat in stats]


class ReadyExecutors:
    """Opens executors, whose processes run in `nursery`.

    One process of MLX or PyTorch is kept for `READY_S` after a use; llama.cpp starts quickly.
    One that has described a model can only run a stage of that, as its sandbox holds only those
    files. A GGUF model ends it.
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
        """`open_new` takes a kind and the index of a device. The first of `devices` that runs a
        model's format describes it, with all its executors for that; a mere endpoint has none.

        Descriptions are kept in the directory `known`. Stages offload their KV cache to
        `offload_directory`, if any. If the node's memory is `limited`, no process is kept beside
        those of stages: plans leave no memory for it."""
        self._limited, self._stages = limited, 0
        self._devices, self._open_new, self._known = devices, open_new, known
        self._device, kinds = self._describer(gguf=False)
        self._kind = "".join(kinds[-1:])
        """The ready process is of this kind, on that device."""
        self._nursery, self._offload_directory = nursery, offload_directory
        self._ready: WorkerExecutor | None = None
        self._confined_to: Inodes | None = None
        """The files of the model that the ready process has described, if any."""
        self._until, self._keeps_ready, self._renewal = 0.0, True, trio.CancelScope()
        self._refused: dict[tuple[str, str], str] = {}
        """Why the preferred kind refuses some files, which saves a process the next time."""
        self._proofs: dict[str, dict[str, bytes]] = {}
        """llama.cpp's proofs of cuts, by the digest of the files. They hold for all variants."""
        self.borrow_memory: Callable[[], AbstractAsyncContextManager[None]] = nullcontext
        """Makes room for a process that describes a model beside stages, if memory is limited."""

    def _describer(self, gguf: bool) -> tuple[int, tuple[str, ...]]:
        """The device that describes models of a format, and its executors for that, if any."""
        kinds = enumerate(device.executors_of(gguf) for device in self._devices)
        return next((each for each in kinds if each[1]), (0, ()))

    @property
    def _is_crowded(self) -> bool:
        return self._limited and self._stages > 0

    async def keep_ready(self, wanted: bool) -> None:
        """Say whether a process may wait for its next use. If not, return once it has ended."""
        self._keeps_ready = wanted
        if not wanted:
            await self._end_ready()

    async def _end_ready(self) -> None:
        if (ready := self._ready) is not None:
            self._ready = None
            await ready.aclose()

    async def prepare(self) -> None:
        """Have a process import its libraries before anybody needs it."""
        if not (self._keeps_ready and self._kind) or self._is_crowded:
            return
        # Whoever uses an executor next gets the same error.
        with suppress(ExecutorDied, ExecutorError):
            executor = await self._take(self._kind, self._device)
            self._keep(executor)
            await executor.memory()

    def expect_model(self) -> None:
        """Prepare a process meanwhile, if memory allows it."""
        if not self._limited:
            self._nursery.start_soon(self.prepare)

    @asynccontextmanager
    async def open(self, path: Path, device: int, kind: str) -> AsyncIterator[WorkerExecutor]:
        """Provide an executor for the model in `path`. Raises `ExecutorDied` if the system allows
        no process, `ExecutorError` and `ModelError`."""
        executor = await self._take(kind, device, await trio.to_thread.run_sync(_inodes, path))
        self._stages += 1
        self._renewal.cancel()
        try:
            if self._limited:
                await self._end_ready()
            yield executor
        finally:
            self._stages -= 1
            await executor.aclose()
            if (kind, device) == (self._kind, self._device):
                self._renewal.cancel()
                self._renewal = trio.CancelScope()
                self._nursery.start_soon(self._renew, self._renewal)

    async def _renew(self, scope: trio.CancelScope) -> None:
        with scope:
            await trio.sleep(REPLACED_S)
        self._until = trio.current_time() + READY_S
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
        found: dict[str, ModelDescription | ExecutorError] = {}
        for kind in kinds:
            if why := self._refused.get((kind, variant.identify(files_digest))):
                found[kind] = ModelRefused(why)
                continue
            try:
                description = await self._describe(kind, device, path, files_digest, variant)
                found[kind] = description
                self._proofs[files_digest] = description.outcomes
            except ExecutorError as error:
                found[kind] = error
                if isinstance(error, ModelRefused) and kind != kinds[-1]:
                    self._refused[kind, variant.identify(files_digest)] = str(error)
            except ExecutorDied as error:
                if kind == kinds[-1]:
                    raise
                # Plans would lack its sizes.
                found[kind] = ExecutorError(f"it crashed while inspecting the model: {error}")
        return replace(combine(found), gguf=gguf)

    async def _describe(
        self, kind: str, device: int, path: Path, files_digest: str, variant: ModelVariant
    ) -> ModelDescription:
        digest = sha256(f"{kind} {variant.identify(files_digest)}".encode()).hexdigest()
        file = self._known / f"{digest[:32]}.json"
        key = f"{path}, {releases(kind)}"
        if description := hardware.load_cached(file, key, ModelDescription):
            return description
        files = await trio.to_thread.run_sync(_inodes, path)
        proofs = self._proofs.get(files_digest, {}) if kind == LLAMA_CPP else None
        async with self.borrow_memory() if self._is_crowded else nullcontext():
            executor = await self._take(kind, device)
            try:
                with trio.move_on_after(DESCRIBE_TIMEOUT_S):
                    description = await executor.describe(
                        path, self._offload_directory, variant, proofs
                    )
            except ExecutorDied as error:
                if executor.crashed:
                    raise ModelRefused(f"its files crash {KINDS[kind].title}: {error}") from error
                raise
            finally:
                is_reusable = kind == self._kind and not KINDS[kind].for_one_model
                if description is None or not is_reusable or self._is_crowded:
                    await executor.aclose()
                else:
                    self._keep(executor, files)
        if description is None:
            raise ExecutorError(f"{path} could not be described in {DESCRIBE_TIMEOUT_S:g} s")
        try:
            file.parent.mkdir(exist_ok=True)
            hardware.store(file, key, description)
        except OSError as error:
            log.warning("%s is described again at the next start: %s", path, error)
        return description

    async def _take(self, kind: str, device: int, files: Inodes | None = None) -> WorkerExecutor:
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
        if not self._keeps_ready:
            self._nursery.start_soon(executor.aclose)
            return
        if self._ready is not None:
            self._nursery.start_soon(self._ready.aclose)
        self._ready, self._until = executor, trio.current_time() + READY_S
        self._confined_to = confined_to
        self._nursery.start_soon(self._end_unused, executor)

    async def _end_unused(self, executor: WorkerExecutor) -> None:
        while self._ready is executor and trio.current_time() < self._until:
            await trio.sleep_until(self._until)
        if self._ready is executor:
            self._ready = None
            await executor.aclose()

    async def _run(
        self, kind: str, device: int, *, task_status: "trio.TaskStatus[WorkerExecutor]"
    ) -> None:
        async with self._open_new(kind, device) as executor:
            task_status.started(executor)
            await executor.wait_died()
            if self._ready is executor:
                self._ready = None
