"""Runs the processes that make copies of models, within this node's memory and disk."""

import math
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

import trio

from pxd import hardware
from pxd.cluster.plan_memory import all_reservations, usable_bytes
from pxd.models.convert.copy_jobs import (
    COMMAND,
    CopyJob,
    Failed,
    Needs,
    Progress,
    Threads,
    report_decoder,
)
from pxd.models.disk_space import reserve_disk
from pxd.models.errors import ConversionError
from pxd.process.child_process import REAP_TIMEOUT_S, ChildProcess, worker_environment
from pxd.serving.cluster import Cluster
from pxd.wire import WireError, encode, read_frame

STALL_TIMEOUT_S = 1800.0
"""The longest wait for progress; the process limits its processor time, as machines may be busy."""
SHRINK_TIMEOUT_S = 120.0
"""How long to wait for KV caches to give memory back."""
LEND_TIMEOUT_S = 15.0
POLL_S = 0.02
START_BYTES = 1 << 30
"""The memory for reading a model's settings and tokenizer, if there is so much. Most take a
third."""
THREAD_BYTES = 32 << 20
"""What a thread takes for a slice of `pxd.models.convert.copy_tasks`."""
MAX_THREADS = 32


class Converter:
    """Runs one process at a time, since each uses all cores.

    If the host's memory is `limited` by `--memory`, a process gets at most what the stages do not
    reserve, and is killed if it takes more. The node's record asks the KV caches for that memory,
    and `shrunk` waits until they are as small as the plan in force says.
    """

    def __init__(
        self,
        cluster: Cluster,
        shrunk: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        on_start: Callable[[], None] = lambda: None,
        *,
        limited: bool = False,
    ) -> None:
        self._cluster, self._shrunk, self._limited = cluster, shrunk, limited
        self._on_start, self._lock = on_start, trio.Lock()

    async def run(self, job: CopyJob, doing: str, progress: Callable[[float], None]) -> None:
        """Raises `ConversionError`, `DiskFull` and `OSError`, and may leave files."""
        async with self._lock:
            try:
                await self._reserve(START_BYTES)
                self._on_start()
                await self._run(job, progress)
            except (ConversionError, ExceptionGroup) as caught:
                error = caught.exceptions[0] if isinstance(caught, ExceptionGroup) else caught
                if isinstance(error, ConversionError):
                    raise ConversionError(f"{doing} failed: {error}") from None
                raise error from None
            finally:
                self._cluster.update(copy_bytes=0)

    @asynccontextmanager
    async def lend(self, wanted: int) -> AsyncIterator[None]:
        """Meanwhile, have the KV caches leave so many bytes to a short-lived process, if they can.
        That process must run in any case, so this waits only briefly, and not for a copy."""
        if self._lock.locked():
            yield
            return
        async with self._lock:
            try:
                with trio.move_on_after(LEND_TIMEOUT_S):
                    await self._reserve(wanted)
                yield
            finally:
                self._cluster.update(copy_bytes=0)

    async def _run(self, job: CopyJob, progress: Callable[[float], None]) -> None:
        environment = worker_environment() | {"OPENBLAS_NUM_THREADS": "1"}  # It has its own.
        child = await ChildProcess.start(COMMAND, "copy", environment)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(child.read_output)
                if self._limited:
                    nursery.start_soon(self._watch, child)
                with suppress(EOFError, ConnectionError, trio.BrokenResourceError, WireError):
                    await self._follow(child, job, progress)
                with trio.move_on_after(REAP_TIMEOUT_S):
                    await child.wait()
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                await child.reap()
        if child.exit_code != 0:
            raise ConversionError(child.explain())

    async def _follow(
        self, child: ChildProcess, job: CopyJob, progress: Callable[[float], None]
    ) -> None:
        """Give a process its job and its threads, and pass its progress on. Raises `EOFError` when
        it ends."""
        await child.stream.send_all(encode(job, 0))
        written = None
        with ExitStack() as stack, trio.move_on_after(STALL_TIMEOUT_S) as scope:
            while True:
                match (await read_frame(child.read_exactly, report_decoder))[0]:
                    case Needs(disk, memory) if not written:
                        reserve = reserve_disk("the copy", Path(job.target).parent, disk)
                        written = stack.enter_context(reserve)
                        threads = await self._threads(child.resident, memory)
                        await child.stream.send_all(encode(Threads(threads), 0))
                    case Progress(done) if written:
                        scope.deadline = trio.current_time() + STALL_TIMEOUT_S
                        written(done)
                        progress(done)
                    case Failed(reason):
                        raise ConversionError(reason)
        raise ConversionError(f"no progress for {STALL_TIMEOUT_S:g} s")

    async def _threads(self, resident: int, more: int) -> int:
        """How many threads fit beside what a process has, and `more` bytes."""
        cores = min(_cores(), MAX_THREADS)
        if not self._limited:
            return max(1, min(cores, (hardware.memory_available() - more) // THREAD_BYTES))
        await self._reserve(resident + more + (cores + 1) * THREAD_BYTES)
        spare = self._cluster.record.copy_bytes - resident - more
        if spare < THREAD_BYTES:
            raise self._too_little(resident + more + THREAD_BYTES)
        return min(cores, spare // THREAD_BYTES)

    async def _reserve(self, wanted: int) -> None:
        """Take so many bytes from the KV caches, or as many as they can spare."""
        if not self._limited:
            return
        cluster = self._cluster
        cluster.update(copy_bytes=min(wanted, self._free(whole_cache=False)))
        with trio.move_on_after(SHRINK_TIMEOUT_S):
            while self._free(whole_cache=True) < min(wanted, self._free(whole_cache=False)):
                await cluster.changed.event.wait()
            await self._shrunk()
            return
        raise ConversionError("running requests are using the memory it needs: try again later")

    def _free(self, *, whole_cache: bool) -> int:
        """The bytes that the plan in force leaves; see `reservations_of`."""
        record, plan = self._cluster.record, self._cluster.plan
        reservations = all_reservations(plan.models if plan else (), whole_cache=whole_cache)
        return (usable_bytes([record]) - reservations)[record.id]

    async def _watch(self, child: ChildProcess) -> None:
        while not child.ended:
            if (resident := child.resident) > self._cluster.record.copy_bytes:
                raise self._too_little(resident)
            await trio.sleep(POLL_S)

    def _too_little(self, needed: int) -> ConversionError:
        return ConversionError(
            f"it needs at least {math.ceil(needed / 2**20)} MiB of memory, and got "
            f"{self._cluster.record.copy_bytes >> 20} MiB of this node's `--memory`: "
            "`pxd stop` a model first, or raise that limit"
        )


def _cores() -> int:
    if sys.platform == "linux":
        cores = len(os.sched_getaffinity(0))
    else:
        cores = os.cpu_count() or 1
    return cores
