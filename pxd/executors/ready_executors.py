"""Keeps an executor process ready for its next use: tensor libraries take seconds to import.

`open` hands the spare process to a stage, and starts another once the stage has ended. `describe`
uses it to find a model's sizes and split points, and then keeps it for loading that model.

A *kind* is an executor's backend, such as "mlx" or "torch".

Invariants (`tests/executors/test_ready_executors.py`):
- There is no lock. Whoever takes or closes the spare clears `_spare` before its next await.
- A process that has run a stage, or has failed to describe a model, never becomes the spare.
"""

import logging
import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path

import trio
from msgspec.structs import replace

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import LLAMA_CPP, Device
from pxd.executors.environments import describe_versions
from pxd.executors.merge_descriptions import merge_descriptions
from pxd.executors.protocol import ExecutorDied, ExecutorError, ModelDescription, ModelRefused
from pxd.executors.template_check import check_template_once, describe_and_check
from pxd.executors.unusable_gpu import INSTALL_LLAMA_CPP_HINT
from pxd.executors.worker_process import WorkerExecutor
from pxd.machine import hardware, nvidia
from pxd.model_options import DEFAULT_VARIANT, ModelVariant, ToolSupport
from pxd.models.containment import Inodes, read_inodes
from pxd.models.errors import ModelError
from pxd.models.file_patterns import metadata_files
from pxd.models.gguf.directory import DRAFT_FILE, is_gguf
from pxd.views.causes import NO_EXECUTOR

log = logging.getLogger(__name__)

SPARE_LIFETIME_S = 3600.0
"""How long to keep a process after the last use of its kind."""
RESPAWN_DELAY_S = 1.0
"""The wait after a stage ends before a new process is prepared. Another stage may follow first."""
HANDOVER_S = 10.0
"""How long a stage waits for another one to leave a card that takes only one process."""
NO_LLAMA_CPP = f"GGUF needs llama.cpp; {INSTALL_LLAMA_CPP_HINT}, then run `pxd restart`"
ONLY_GGUF = "it runs only GGUF; for safetensors, start it without `--executor` and `--devices`"


def _digest_files(model: Path) -> str:
    """Identify a model directory by its path, which has the revision, and by the JSON that pxd
    generates."""
    digest = sha256(os.fsencode(model))
    # A draft file, or its header, may come later.
    with suppress(OSError), (model / DRAFT_FILE).open("rb") as draft:
        digest.update(draft.read(1024))
    for path in metadata_files(model):
        if not path.is_symlink():
            digest.update(path.read_bytes())
    return digest.hexdigest()


BorrowMemory = Callable[[], AbstractAsyncContextManager[None]]
"""Makes room for a process that describes a model beside stages, if memory is limited."""
CheckTemplate = Callable[[Path], Awaitable[ToolSupport]]
"""Tries the tokenizer and chat template in a model's directory. Raises `ModelError`."""


class ReadyExecutors:
    """Opens executors, whose processes run in `nursery`.

    One spare MLX or PyTorch process is kept for `SPARE_LIFETIME_S` after a use; llama.cpp needs
    none, as it starts quickly. A process that has described a model can only run that model, since
    its sandbox is confined to those files. Starting llama.cpp ends the spare process.
    """

    def __init__(
        self,
        devices: Sequence[Device],
        open_new: Callable[[str, int | None], WorkerExecutor],
        descriptions_directory: Path,
        nursery: trio.Nursery,
        offload_directory: str = "",
        *,
        limited: bool = False,
    ) -> None:
        """Start without a spare process.

        Args:
            devices: Each kind describes models on the first one that has it. May be empty.
            open_new: Makes an executor from a kind and the index of a device; None hides all GPUs.
            descriptions_directory: Where descriptions are cached.
            offload_directory: Where stages offload their KV cache, if anywhere.
            limited: Whether memory is limited, so that no spare process fits beside a stage.
        """
        self._is_memory_limited = limited
        self._num_stages = Counter[int]()  # by device
        self._stage_ended = trio.Event()
        self._open_new = open_new
        self._descriptions_directory = descriptions_directory
        self.set_devices(devices)
        self.before_safetensors: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """Is awaited before a model in that format is described, and may call `set_devices`."""
        self._nursery = nursery
        self._offload_directory = offload_directory
        self._spare: WorkerExecutor | None = None
        self._spare_sandbox_files: Inodes | None = None
        """The files of the model that the spare process has described, if any."""
        self._spare_expires_at = 0.0
        self._is_spare_allowed = True
        self._respawn_scope = trio.CancelScope()
        self._cached_refusals: dict[tuple[str, str], str] = {}
        """Why the preferred kind refuses some files, which saves a process the next time."""
        self._gguf_outcomes: dict[str, dict[str, bytes]] = {}
        """A GGUF model's cuts, by file digest, for all variants."""
        self._tool_support: dict[str, ToolSupport] = {}
        """The results of template checks, likewise."""

    def set_devices(self, devices: Sequence[Device]) -> None:
        self._devices = devices
        # The device and the kind of the spare process. A device's last kind is its fallback, which
        # runs the most models. Without any kind, no spare is kept.
        kinds = self._find_kinds_for_format(gguf=False)
        self._spare_kind, self._spare_device = next(reversed(kinds.items()), ("", 0))

    def _find_kinds_for_format(self, gguf: bool) -> dict[str, int]:
        """Return the kinds for a format, the preferred one first, each with its first device."""
        kinds: dict[str, int] = {}
        for index, device in enumerate(self._devices):
            for kind in device.executors_for_format(gguf):
                kinds.setdefault(kind, index)
        return kinds

    @property
    def _lacks_memory_for_spare(self) -> bool:
        return self._is_memory_limited and self._num_stages.total() > 0

    @property
    def _may_keep_spare(self) -> bool:
        has_kind = bool(self._spare_kind)
        return has_kind and self._is_spare_allowed and not self._lacks_memory_for_spare

    async def keep_ready(self, wanted: bool) -> None:
        """Set whether a spare process may be kept. If not, wait until the current one has ended."""
        self._is_spare_allowed = wanted
        if not wanted:
            await self._close_spare()

    async def _close_spare(self) -> None:
        if (ready := self._spare) is not None:
            self._spare = None
            await ready.aclose()

    async def prepare(self) -> None:
        """Have a process import its libraries before anybody needs it."""
        if not self._may_keep_spare:
            return
        # Whoever uses an executor next gets the same error.
        with suppress(ExecutorDied, ExecutorError):
            executor = await self._take_spare_or_start(self._spare_kind, self._spare_device)
            # A stage may take it during the imports: its commands then wait behind this one.
            self._keep_as_spare(executor)
            await executor.memory()  # This command makes the worker import its libraries.

    def expect_model(self) -> None:
        """Prepare a process in the background, if memory allows it."""
        if not self._is_memory_limited:
            self._nursery.start_soon(self.prepare)

    @asynccontextmanager
    async def open(self, path: Path, device: int, kind: str) -> AsyncIterator[WorkerExecutor]:
        """Provide an executor for the model in `path`.

        Raises `ExecutorError`, `ModelError`, or `ExecutorDied` if no process can be started.
        """
        files = await trio.to_thread.run_sync(read_inodes, path)
        async with self._occupy(device):
            executor = await self._take_spare_or_start(kind, device, files)
            self._respawn_scope.cancel()
            try:
                # A spare that has described another model may hold the card.
                is_beside_spare = self._spare is not None and device == self._spare_device
                if self._is_memory_limited or (
                    is_beside_spare and await self._is_exclusive(device)
                ):
                    await self._close_spare()
                yield executor
            finally:
                await executor.aclose()
                if (kind, device) == (self._spare_kind, self._spare_device):
                    self._respawn_scope.cancel()
                    self._respawn_scope = trio.CancelScope()
                    self._nursery.start_soon(self._respawn_spare, self._respawn_scope)

    @asynccontextmanager
    async def _occupy(self, device: int) -> AsyncIterator[None]:
        """Count a stage on a device. Raises `ModelError` if its engine would crash beside another,
        so that the stage tries again later without counting a failure."""
        if self._num_stages[device] and await self._is_exclusive(device):
            with trio.move_on_after(HANDOVER_S):
                while self._num_stages[device]:
                    await self._stage_ended.wait()
            if self._num_stages[device]:
                raise ModelError(
                    f"the GPU {self._devices[device].name} is in exclusive compute mode, and "
                    "another model holds it; unload that one, or have an administrator run "
                    "`nvidia-smi -c DEFAULT`"
                )
        self._num_stages[device] += 1
        try:
            yield
        finally:
            self._num_stages[device] -= 1
            self._stage_ended.set()
            self._stage_ended = trio.Event()

    async def _is_exclusive(self, device: int) -> bool:
        # The list is empty if the plan counts on a device that this machine no longer has.
        uuids = [uuid for gpu in self._devices[device : device + 1] for uuid in gpu.uuid.split(",")]
        return await trio.to_thread.run_sync(any, map(nvidia.is_exclusive, uuids))

    async def _respawn_spare(self, scope: trio.CancelScope) -> None:
        """Prepare a spare process after a stage has ended, unless a new stage cancels `scope`."""
        with scope:
            await trio.sleep(RESPAWN_DELAY_S)
        self._spare_expires_at = trio.current_time() + SPARE_LIFETIME_S
        if not scope.cancel_called and self._spare is None:
            await self.prepare()

    async def describe(
        self,
        path: Path,
        variant: ModelVariant = DEFAULT_VARIANT,
        *,
        borrow_memory: BorrowMemory = nullcontext,
        check_template: CheckTemplate = check_template_once,
    ) -> ModelDescription:
        """Describe the model in the directory `path`, and meanwhile run `check_template`. Its
        weights need not be complete. The result is cached for the same files.

        Raises `ExecutorError` if it cannot be served here or takes too long, `ExecutorDied`, and
        `ModelError`.
        """
        if not self._devices:
            raise ExecutorError(NO_EXECUTOR)
        gguf = await trio.to_thread.run_sync(is_gguf, path)
        if not gguf:
            await self.before_safetensors()
        kinds = self._find_kinds_for_format(gguf)
        if not kinds and any(device.other_gpus for device in self._devices):
            raise ExecutorError("SGLang does not run GGUF")
        if not kinds:
            raise ExecutorError(NO_LLAMA_CPP if gguf else ONLY_GGUF)
        files_digest = await trio.to_thread.run_sync(_digest_files, path, abandon_on_cancel=True)
        by_executor: dict[str, ModelDescription | ExecutorError] = {}
        *_, fallback_kind = kinds
        for kind, device in kinds.items():
            if why := self._cached_refusals.get((kind, variant.make_id(files_digest))):
                by_executor[kind] = ModelRefused(why)
                continue
            try:
                description = await self._describe_cached(
                    kind, device, path, files_digest, variant, borrow_memory, check_template
                )
                by_executor[kind] = description
                if kind == LLAMA_CPP:
                    self._gguf_outcomes[files_digest] = description.outcomes
            except ExecutorError as error:
                by_executor[kind] = error
                if isinstance(error, ModelRefused) and kind != fallback_kind:
                    self._cached_refusals[kind, variant.make_id(files_digest)] = str(error)
            except ExecutorDied as error:
                if kind == fallback_kind:
                    raise
                # Count the crash as a refusal, since plans would lack this executor's sizes.
                by_executor[kind] = ExecutorError(f"it crashed while inspecting the model: {error}")
        return replace(merge_descriptions(by_executor), gguf=gguf)

    async def _describe_cached(
        self,
        kind: str,
        device: int,
        path: Path,
        files_digest: str,
        variant: ModelVariant,
        borrow_memory: BorrowMemory,
        check_template: CheckTemplate,
    ) -> ModelDescription:
        """Describe a model with one kind of executor, or return the description cached on disk."""
        digest = sha256(f"{kind} {variant.make_id(files_digest)}".encode()).hexdigest()
        cache_file = self._descriptions_directory / f"{digest[:32]}.json"
        key = f"{path}, {describe_versions(kind)}"
        if description := hardware.load_cached(cache_file, key, ModelDescription):
            return description
        async with borrow_memory() if self._lacks_memory_for_spare else nullcontext():
            description = await describe_and_check(
                path,
                partial(self._describe_in_worker, kind, device, path, files_digest, variant),
                partial(self._check_template, check_template, path, files_digest),
            )
        try:
            cache_file.parent.mkdir(exist_ok=True)
            hardware.save_cached(cache_file, key, description)
        except OSError as error:
            log.warning("%s is described again at the next start: %s", path, error)
        return description

    async def _check_template(self, check: CheckTemplate, path: Path, digest: str) -> ToolSupport:
        if digest not in self._tool_support:
            self._tool_support[digest] = await check(path)
        return self._tool_support[digest]

    async def _describe_in_worker(
        self, kind: str, device: int, path: Path, files_digest: str, variant: ModelVariant
    ) -> ModelDescription:
        """Have a worker describe a model, and keep that worker as the spare if possible."""
        description: ModelDescription | None = None
        inodes = await trio.to_thread.run_sync(read_inodes, path)
        cached = self._gguf_outcomes.get(files_digest, {}) if kind == LLAMA_CPP else None
        # A process takes hundreds of MB of each GPU that it starts, which may be full.
        executor = await self._take_spare_or_start(kind, None if kind == LLAMA_CPP else device)
        try:
            description = await executor.describe(path, self._offload_directory, variant, cached)
        except ExecutorDied as error:
            if executor.crashed:
                raise ModelRefused(
                    f"its files crash {EXECUTOR_KINDS[kind].title}: {error}"
                ) from error
            raise
        finally:
            is_reusable = (
                kind == self._spare_kind and not EXECUTOR_KINDS[kind].needs_process_per_model
            )
            if description is None or not is_reusable or self._lacks_memory_for_spare:
                await executor.aclose()
            else:
                self._keep_as_spare(executor, inodes)
        return description

    async def _take_spare_or_start(
        self, kind: str, device: int | None, files: Inodes | None = None
    ) -> WorkerExecutor:
        """Take the spare process if it suits, or else start a new one.

        A spare that is sandboxed to a model suits only if `files` are that model's.
        """
        if kind == LLAMA_CPP:
            await self._close_spare()
        executor = self._spare
        is_same_backend = kind == self._spare_kind and device == self._spare_device
        is_sandboxed = self._spare_sandbox_files is not None
        can_read_files = not is_sandboxed or self._spare_sandbox_files == files
        if executor is None or not is_same_backend or not can_read_files:
            executor = await self._nursery.start(self._run_process, kind, device)
        else:
            self._spare = None
        return executor

    def _keep_as_spare(self, executor: WorkerExecutor, sandbox_files: Inodes | None = None) -> None:
        """Make `executor` the spare process, in place of any other."""
        # A stage may have started since the caller checked.
        if not self._may_keep_spare:
            self._nursery.start_soon(executor.aclose)
            return
        if self._spare is not None:
            self._nursery.start_soon(self._spare.aclose)
        self._spare = executor
        self._spare_expires_at = trio.current_time() + SPARE_LIFETIME_S
        self._spare_sandbox_files = sandbox_files
        self._nursery.start_soon(self._expire_spare, executor)

    async def _expire_spare(self, executor: WorkerExecutor) -> None:
        """End the spare process at `_spare_expires_at`, which may move, unless it is taken
        first."""
        while self._spare is executor and trio.current_time() < self._spare_expires_at:
            await trio.sleep_until(self._spare_expires_at)
        if self._spare is executor:
            self._spare = None
            await executor.aclose()

    async def _run_process(
        self, kind: str, device: int | None, *, task_status: "trio.TaskStatus[WorkerExecutor]"
    ) -> None:
        """Own one process for all its life."""
        async with self._open_new(kind, device) as executor:
            task_status.started(executor)
            await executor.wait_died()
            if self._spare is executor:
                self._spare = None
