"""Finds memory for short-lived processes, which describe a model or merge a LoRA adapter.

Under `--memory`, such a process borrows its memory from the KV caches of running models:

1. This node publishes the amount as `copy_bytes` in its record, which all nodes see.
2. The leader makes a plan with smaller caches, and this node's stages shrink theirs.
3. When the process has ended, `copy_bytes` returns to 0.
"""

import math
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from pxd.cluster.plan_memory import bytes_reserved_by_models, usable_bytes
from pxd.framing import WireError, encode, read_frame
from pxd.machine import hardware
from pxd.machine.process.child_process import REAP_TIMEOUT_S, ChildProcess, worker_environment
from pxd.models.errors import MergeError
from pxd.models.lora.merge_protocol import (
    WORKER_COMMAND,
    MergeDone,
    MergeFailed,
    MergeJob,
    MergeProgress,
    ResourceGrant,
    ResourceRequest,
    worker_message_decoder,
)
from pxd.serving.cluster_state.view import Cluster
from pxd.store.disk import space

STALL_TIMEOUT_S = 1800.0
"""The longest wait for progress; the process limits its processor time, as machines may be busy."""
SHRINK_TIMEOUT_S = 120.0
"""How long to wait for KV caches to give memory back."""
BORROW_TIMEOUT_S = 15.0
POLL_S = 0.02
START_BYTES = 1 << 30
"""The memory reserved, if available, for reading a model's settings and tokenizer. Most models need
a third of it."""
THREAD_BYTES = 32 << 20
"""What a thread takes for a slice of `pxd.models.lora.write_tasks`."""
MAX_THREADS = 32


class HelperProcesses:
    """Lends memory to one process at a time, and runs those that merge.

    Args:
        wait_until_shrunk: Returns once this node's KV caches are as small as the current plan says.
        on_start: Is called just before a worker starts.
        has_memory_limit: Whether `--memory` limits the host's memory. If so, the worker is killed
            when it uses more than it has borrowed.
    """

    def __init__(
        self,
        cluster: Cluster,
        wait_until_shrunk: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        on_start: Callable[[], None] = lambda: None,
        *,
        has_memory_limit: bool = False,
    ) -> None:
        self._cluster = cluster
        self._wait_until_shrunk = wait_until_shrunk
        self._has_memory_limit = has_memory_limit
        self._on_start = on_start
        # Held for a whole job or loan, because the record has only one `copy_bytes`.
        self._lock = trio.Lock()

    async def merge(self, job: MergeJob, activity: str, progress: Callable[[float], None]) -> None:
        """Run `job` in a worker. A failure may leave files in the output directory.

        Args:
            activity: Names the job in errors, such as "merging its adapter".
            progress: Gets the fraction done.

        Raises `MergeError`, `DiskFull` and `OSError`.
        """
        async with self._lock:
            try:
                await self._reserve(START_BYTES)
                self._on_start()
                await self._run(job, progress)
            except (MergeError, ExceptionGroup) as caught:
                error = caught.exceptions[0] if isinstance(caught, ExceptionGroup) else caught
                if isinstance(error, MergeError):
                    raise MergeError(f"{activity} failed: {error}") from None
                raise error from None
            finally:
                self._cluster.update(copy_bytes=0)

    @asynccontextmanager
    async def borrow_memory(self, num_bytes: int) -> AsyncIterator[None]:
        """Borrow up to `num_bytes` from the KV caches during the block, for a short-lived
        process. That process must run in any case, so this waits only briefly, and never for a
        running merge."""
        if self._lock.locked():
            yield
            return
        async with self._lock:
            try:
                with trio.move_on_after(BORROW_TIMEOUT_S):
                    await self._reserve(num_bytes)
                yield
            finally:
                self._cluster.update(copy_bytes=0)

    async def _run(self, job: MergeJob, progress: Callable[[float], None]) -> None:
        # The child has its own thread pool.
        environment = worker_environment() | {"OPENBLAS_NUM_THREADS": "1"}
        child = await ChildProcess.start(WORKER_COMMAND, "copy", environment)
        is_done = False
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(child.read_output)
                if self._has_memory_limit:
                    nursery.start_soon(self._enforce_memory_limit, child)
                with suppress(EOFError, ConnectionError, trio.BrokenResourceError, WireError):
                    await self._drive_job(child, job, progress)
                    is_done = True  # Its exit may take long on a busy machine, and tells nothing.
                if not is_done:
                    with trio.move_on_after(REAP_TIMEOUT_S):
                        await child.wait()
                nursery.cancel_scope.cancel()
            has_exited = child.has_exited
        finally:
            with trio.CancelScope(shield=True):
                await child.reap()
        if not is_done:
            # The signal with which `reap` kills it would be taken for a lack of memory.
            raise MergeError(child.describe_exit() if has_exited else "it stopped responding")

    async def _drive_job(
        self, child: ChildProcess, job: MergeJob, progress: Callable[[float], None]
    ) -> None:
        """Give a process its job and its threads, and pass its progress on. Raises `EOFError` if
        it ends before it is done."""
        await child.stream.send_all(encode(job, 0))
        is_granted = False
        with trio.move_on_after(STALL_TIMEOUT_S) as scope:
            while True:
                message, _ = await read_frame(child.read_exactly, worker_message_decoder)
                match message:
                    case ResourceRequest(disk, memory) if not is_granted:
                        if disk > (room := space.room(Path(job.output_dir))):
                            raise space.no_room_error("the copy", disk, room)
                        is_granted = True
                        num_threads = await self._choose_num_threads(child.resident_bytes, memory)
                        await child.stream.send_all(encode(ResourceGrant(num_threads), 0))
                    case MergeProgress(done) if is_granted:
                        scope.deadline = trio.current_time() + STALL_TIMEOUT_S
                        progress(done)
                    case MergeDone() if is_granted:
                        return
                    case MergeFailed(reason):
                        raise MergeError(reason)
        raise MergeError(f"no progress for {STALL_TIMEOUT_S:g} s")

    async def _choose_num_threads(self, resident_bytes: int, extra_bytes: int) -> int:
        """Return how many threads fit beside the memory that the child has and still needs."""
        num_cores = min(_count_cores(), MAX_THREADS)
        if not self._has_memory_limit:
            spare_bytes = hardware.memory_available() - extra_bytes
            return max(1, min(num_cores, spare_bytes // THREAD_BYTES))
        await self._reserve(resident_bytes + extra_bytes + (num_cores + 1) * THREAD_BYTES)
        spare_bytes = self._cluster.record.copy_bytes - resident_bytes - extra_bytes
        if spare_bytes < THREAD_BYTES:
            raise self._out_of_memory_error(resident_bytes + extra_bytes + THREAD_BYTES)
        return min(num_cores, spare_bytes // THREAD_BYTES)

    async def _reserve(self, num_bytes: int) -> None:
        """Take `num_bytes` from the KV caches, or as many as they can spare."""
        if not self._has_memory_limit:
            return
        cluster = self._cluster

        def obtainable_bytes() -> int:
            return min(num_bytes, self._unreserved_bytes(whole_cache=False))

        cluster.update(copy_bytes=obtainable_bytes())
        with trio.move_on_after(SHRINK_TIMEOUT_S):
            while self._unreserved_bytes(whole_cache=True) < obtainable_bytes():
                await cluster.changed.event.wait()
            await self._wait_until_shrunk()
            return
        raise MergeError("running requests are using the memory it needs: try again later")

    def _unreserved_bytes(self, *, whole_cache: bool) -> int:
        """Return the bytes of this node that the current plan leaves free. With `whole_cache`, KV
        caches count at their planned size; without it, only with the part that they cannot give
        up."""
        record = self._cluster.record
        plan = self._cluster.plan
        reservations = bytes_reserved_by_models(
            plan.models if plan else (), whole_cache=whole_cache
        )
        # These are keyed by device id. That of the first device is the id of the node.
        return (usable_bytes([record]) - reservations)[record.id]

    async def _enforce_memory_limit(self, child: ChildProcess) -> None:
        while not child.has_exited:
            if (resident := child.resident_bytes) > self._cluster.record.copy_bytes:
                raise self._out_of_memory_error(resident)
            await trio.sleep(POLL_S)

    def _out_of_memory_error(self, needed: int) -> MergeError:
        return MergeError(
            f"it needs at least {math.ceil(needed / 2**20)} MiB of memory, and got "
            f"{self._cluster.record.copy_bytes >> 20} MiB of this machine's `--memory`: "
            "`pxd stop` a model first, or raise that limit"
        )


def _count_cores() -> int:
    if sys.platform == "linux":
        cores = len(os.sched_getaffinity(0))
    else:
        cores = os.cpu_count() or 1
    return cores
