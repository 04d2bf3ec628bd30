"""Gives each tenant its own workers of a tokenizer's fork server, and limits what they use.

A tenant has one queue for each kind of job, so a short chat waits neither for other tenants nor for
long chats, grammars and images. A queue that uses more than its share of a processor runs at the
lowest priority.

A *tenant* is the API key that a request came with. The *fork server* is the process that has loaded
the tokenizer, and each *worker* is a fork of it. A queue runs one job at a time, in one worker.
While a job runs, the daemon polls the worker's CPU time and memory, and kills it if it exceeds a
limit. The next job then gets a new worker.
"""

import math
import socket
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import Literal

import psutil
import trio

from pxd.chat.tokenization.chat_worker import FRAME_LIMITS, Job, JobResult, reply_decoder
from pxd.framing import WireError, encode, read_frame
from pxd.machine.process.worker_socket import socket_pair
from pxd.token_bucket import TokenBucket

JobKind = Literal["short", "long", "grammar", "image"]
Fork = Callable[[socket.socket], Awaitable[psutil.Process]]
"""Starts a worker that reads from this socket."""

CPU_SHARE = 0.05
"""The share of one CPU that a queue may use at normal priority, beyond a burst of `CPU_BURST_S`."""
CPU_BURST_S = 1.0
LOWEST_PRIORITY = 19  # a nice value
BYTES_PER_S = 16 << 20
"""The throughput limit for a queue's jobs, which the event loop has to copy. One request may have
many choices."""
MAX_LARGE_JOBS = 4
"""How many long chats and grammars may run at once, over all tenants. Each may take much memory."""
MAX_IMAGE_JOBS = 2
"""How many image jobs may run at once. With their own slots, they never delay text."""
IMAGE_BURST = 8
"""A queue for images may use this many times more in a burst: one photo takes seconds."""
MAX_RETAINED_BYTES = 64 << 20
"""A worker that has grown by more bytes is ended after its job."""
IDLE_S = 60.0
TIMEOUT_S = 180.0
"""The wall-clock timeout. The real limit is processor time, as machines may be busy."""
POLL_S = 0.05


class LimitExceeded(Exception):
    """A worker was killed. The message is the limit, such as "10 s of processor time"."""


class WorkerEnded(Exception):
    """A worker ended by itself, for example with a stack overflow."""


class _Worker:
    def __init__(self, stream: trio.SocketStream, process: psutil.Process) -> None:
        self.stream = stream
        self.process = process
        self.is_demoted = False  # whether it runs at `LOWEST_PRIORITY`
        self.cpu_time_s = 0.0
        """The worker's total CPU time at the last measurement."""
        self.initial_rss = process.memory_info().rss

    def measure_rss_growth(self) -> int:
        return int(self.process.memory_info().rss - self.initial_rss)

    async def read_exactly(self, size: int) -> bytearray:
        data = bytearray()
        while len(data) < size:
            chunk = await self.stream.receive_some(min(size - len(data), 1 << 20))
            if not chunk:
                raise EOFError
            data += chunk
        return data


class _Queue:
    """Runs one job at a time, in a worker that it keeps for the next."""

    def __init__(self, kind: JobKind) -> None:
        # Held for a whole job. The tasks that wait for this lock are the queue.
        self.lock = trio.Lock()
        self.used_at = trio.current_time()
        burst = IMAGE_BURST if kind == "image" else 1
        self._burst_s = burst * CPU_BURST_S
        self._cpu_budget = TokenBucket(CPU_SHARE, self._burst_s)
        self._byte_budget = TokenBucket(BYTES_PER_S, burst * BYTES_PER_S)
        self._worker: _Worker | None = None

    def close(self) -> None:
        """Kill the worker, if there is one. The queue can still be used."""
        worker = self._worker
        self._worker = None
        if worker is not None:
            with suppress(psutil.NoSuchProcess):
                worker.process.kill()
            trio.lowlevel.notify_closing(worker.stream.socket)
            worker.stream.socket.close()

    async def run(self, fork: Fork, job: Job, max_growth_bytes: int) -> JobResult:
        """Run a job within its CPU and memory limits. The caller must hold `lock`."""
        await trio.sleep_until(self._byte_budget.ready_at(0))  # until earlier jobs are paid for
        # Encode only now, so that waiting jobs hold no copies.
        frame = encode(job, 0, FRAME_LIMITS)
        reply = None
        self._byte_budget.charge(trio.current_time(), len(frame))
        try:
            worker = await self._ensure_worker(fork)
            reply = await self._run_with_limits(worker, frame, job.seconds, max_growth_bytes)
        except psutil.Error as error:
            raise WorkerEnded from error
        finally:
            self.used_at = trio.current_time()
            # Kill the worker on cancellation too: nobody waits for its result.
            if reply is None:
                self.close()
        return reply

    async def _ensure_worker(self, fork: Fork) -> _Worker:
        """Return the worker. Replace it if it has died, or has earned its normal priority back."""
        if worker := self._worker:
            # Only a new process gets the normal priority back.
            now = trio.current_time()
            recovered = worker.is_demoted and self._cpu_budget.has(now, self._burst_s / 2)
            # An idle worker sends nothing, unless it has ended.
            if not recovered and not worker.stream.socket.is_readable():
                return worker
            self.close()
        ours, theirs = socket_pair()
        with ours, theirs:
            process = await fork(theirs)
            stream = trio.SocketStream(trio.socket.from_stdlib_socket(ours.dup()))
        self._worker = _Worker(stream, process)
        return self._worker

    def _charge_cpu_time(self, worker: _Worker) -> None:
        """Charge the worker's CPU time, and demote it if over budget."""
        now = trio.current_time()
        cpu_times = worker.process.cpu_times()
        seconds = cpu_times.user + cpu_times.system
        if not worker.is_demoted:
            self._cpu_budget.charge(now, seconds - worker.cpu_time_s)
            if not self._cpu_budget.has(now, 0):
                worker.process.nice(LOWEST_PRIORITY)
                worker.is_demoted = True
        worker.cpu_time_s = seconds

    async def _run_with_limits(
        self, worker: _Worker, frame: bytes, max_cpu_s: float, max_growth_bytes: int
    ) -> JobResult:
        """Send a job, and await its reply. Raises `LimitExceeded` or `WorkerEnded`."""
        exceeded_limit: str | None = None
        reply = None

        async def watch() -> None:
            nonlocal exceeded_limit
            with suppress(psutil.Error):
                exceeded_limit = await self._wait_until_over_limit(
                    worker, max_cpu_s, max_growth_bytes
                )
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            with suppress(EOFError, trio.BrokenResourceError, trio.ClosedResourceError, WireError):
                await worker.stream.send_all(frame)
                reply, _ = await read_frame(worker.read_exactly, reply_decoder, FRAME_LIMITS)
            nursery.cancel_scope.cancel()
        if reply is None:
            raise LimitExceeded(exceeded_limit) if exceeded_limit else WorkerEnded()
        self._charge_cpu_time(worker)
        if worker.measure_rss_growth() > MAX_RETAINED_BYTES:
            self.close()
        return reply

    async def _wait_until_over_limit(
        self, worker: _Worker, max_cpu_s: float, max_growth_bytes: int
    ) -> str:
        """Poll the worker until it exceeds a limit, and return a description of that limit."""
        cpu_deadline = worker.cpu_time_s + max_cpu_s
        # Count polls instead of using the clock, so that a suspended laptop causes no timeout.
        for _ in range(math.ceil(TIMEOUT_S / POLL_S)):
            await trio.sleep(POLL_S)
            self._charge_cpu_time(worker)
            if worker.measure_rss_growth() > max_growth_bytes:
                return f"{max_growth_bytes >> 20} MiB of memory"
            if worker.cpu_time_s > cpu_deadline:
                return f"{max_cpu_s:.0f} s of CPU time"
        return f"{TIMEOUT_S:.0f} s"


class TokenizerPool:
    """The workers of one model. Its owner must run `close_idle`."""

    def __init__(self, fork: Fork) -> None:
        self._fork = fork
        self._queues: dict[tuple[str, JobKind], _Queue] = {}
        large = trio.Semaphore(MAX_LARGE_JOBS)
        self._slots = {"long": large, "grammar": large, "image": trio.Semaphore(MAX_IMAGE_JOBS)}

    async def run(self, tenant: str, kind: JobKind, job: Job, max_growth_bytes: int) -> JobResult:
        """Have a worker do a job, for which it may grow by `max_growth_bytes`.

        Raises `LimitExceeded`, `WorkerEnded`, and whatever encoding and forking raise.
        """
        queue = self._queues.setdefault((tenant, kind), _Queue(kind))
        # The lock comes first, so that a queue holds at most one of the shared slots. Short jobs
        # need no slot.
        async with queue.lock, self._slots.get(kind, nullcontext()):
            return await queue.run(self._fork, job, max_growth_bytes)

    async def close_idle(self) -> None:
        """End workers that are not used any more, and all when this is cancelled."""
        try:
            while True:
                await trio.sleep(IDLE_S / 2)
                for key, queue in list(self._queues.items()):
                    if not queue.lock.locked() and queue.used_at < trio.current_time() - IDLE_S:
                        self._queues.pop(key).close()
        finally:
            for queue in self._queues.values():
                queue.close()
