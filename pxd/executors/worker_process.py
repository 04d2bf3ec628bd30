"""Starts a worker process, sends it commands and steps, and notices when it dies.

    async with open_executor("mlx") as executor:
        info = await executor.load(spec, progress)
        executor.submit(step, body, take_result)

The context owns the process and all tasks around it. However it is left, the process is killed and
reaped.

The worker replies in the order of the commands, so each reply belongs to the oldest call in
`_pending`. Only images and unsolicited reports come out of order. `_supervise` owns the tasks:
`_read_replies` hands out replies, `_write_unsent` sends what the socket did not take at once, and
`_watch_for_hang` kills a hung worker. When `_read_replies` ends, `_reap` fails all calls that still
wait.

Invariants (`tests/executors/test_worker_process.py`):
- `_enqueue` never awaits, so `_pending` has the order of the frames on the socket.
- While `_write_unsent` has a frame left, all later frames go through its queue too.
- A call stays in `_pending` if its caller is cancelled, or later replies would go to wrong calls.
"""

import logging
import math
import os
import signal
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec
import psutil
import trio

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import Device
from pxd.executors.environments import check_kind, resolve_worker_python
from pxd.executors.gpu_visibility import find_selected_uuid
from pxd.executors.messages import (
    Check,
    Checked,
    Command,
    Describe,
    Described,
    EncodeImageInputs,
    Failed,
    GpuMemory,
    ImageEncoded,
    Load,
    Loaded,
    LoadProgress,
    Measure,
    Measured,
    Memory,
    ReadGpuMemory,
    ReadMemory,
    Rebuild,
    Resize,
    Resized,
    SkipTo,
    Suspects,
    WorkerReply,
    reply_decoder,
)
from pxd.executors.pending_calls import CommandCall, HealthCheckCall, ImageCall, StepCall
from pxd.executors.protocol import (
    CacheSize,
    CacheTarget,
    ExecutorDied,
    ExecutorError,
    GpuUnusable,
    LoadSpec,
    MemoryReport,
    ModelDescription,
    ModelRefused,
    NoMemory,
    Progress,
    StageInfo,
    StepResult,
)
from pxd.executors.step_errors import DiskFull
from pxd.executors.watchdog import LoadWatch
from pxd.framing import Limits, WireError, drop_sent_bytes, encode, read_frame
from pxd.machine.process import scratch
from pxd.machine.process.child_process import EXIT_GRACE_S, ChildProcess
from pxd.machine.process.compilers import CompilerWatch
from pxd.machine.process.zygote_client import start_worker
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.models.image_inputs import ImageInputs
from pxd.pipeline.step_watchdog import StepWatchdog
from pxd.wire import Buffer, Report, Sampled, Step

log = logging.getLogger(__name__)

REPLY_TIMEOUT_S = 600.0
DESCRIBE_TIMEOUT_S = 300.0
"""On a busy machine, a second counts only by the share of a core that the worker got in it."""
MIN_CPU_SHARE = 0.1
MAX_DESCRIBE_S = DESCRIBE_TIMEOUT_S / MIN_CPU_SHARE
POLL_INTERVAL_S = 1.0
COMPILER_AFTER_S = 3.0
"""After this much silence, check whether the worker is waiting for a compiler or a disk."""
MAX_COMPILE_S = 4 * 3600.0
"""The total time for which compiling counts as progress."""


def _to_error(failed: Failed) -> ExecutorError:
    if failed.no_disk:
        return DiskFull(failed.reason)
    if failed.no_gpu:
        return GpuUnusable(failed.reason)
    if failed.no_memory:
        return NoMemory(failed.reason)
    if failed.refused:
        return ModelRefused(failed.reason)
    return ExecutorError(failed.reason)


class WorkerExecutor(AbstractAsyncContextManager["WorkerExecutor"]):
    """Controls one worker process.

    Use it as an async context manager. Canceling a caller while it waits does no harm: the reply
    is read and dropped. Callbacks run in the executor's own task and must neither block nor raise.
    `offload` receives the stage's reports on KV offloading.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        label: str = "engine",
        environment: Mapping[str, str] | None = None,
        directory: Path | None = None,
        reply_timeout: float = REPLY_TIMEOUT_S,
        watchdog: StepWatchdog | None = None,
        can_fork: bool = False,
    ) -> None:
        """`command` is run with the number of its end of the socket as the last argument.

        A worker that owes a reply and stays silent for `reply_timeout` seconds is killed; for a
        step, `watchdog` sets the limit. `directory` is removed when the process has ended.
        With `can_fork`, the process may come from the zygote.
        """
        self._start = start_worker if can_fork else ChildProcess.start
        self._command = list(command)
        self._label = label
        self._environment = os.environ if environment is None else environment
        self._directory = directory
        self._reply_timeout = reply_timeout
        self._pending: deque[CommandCall | StepCall] = deque()
        self._image_call: ImageCall | None = None
        self._load_watch: LoadWatch | None = None
        self.encoding_until = -math.inf
        """When the vision encoder last ran; infinity while it does, or if the process died then."""
        self.image_id = 0
        """Tells the image that was encoded last from others."""
        self.died_in_health_check = False
        self.watchdog = watchdog or StepWatchdog()
        # When the worker started on the oldest pending call, and how long it has been silent since.
        self._call_started_at = 0.0
        self._silent_s = 0.0
        self._exit_reason: str | None = None  # why the process ended; None until it is reaped
        self._died = trio.Event()
        self._is_closing = False
        self._hang_reason = ""  # why the worker counts as hung; empty if it does not
        self._was_stopped = False  # whether it was suspended when it was killed as hung
        self.suspects = Suspects()
        """The fast paths to blame if the latest load fails."""
        self.compiling = False
        """Whether the worker is waiting for a compiler."""
        self._send_report, self.reports = trio.open_memory_channel[Report](math.inf)
        # The queue of `_write_unsent`: the unsent rest of each frame.
        self._send_unsent, self._receive_unsent = trio.open_memory_channel[list[Buffer]](math.inf)
        self._num_unsent_frames = 0  # frames that `_write_unsent` has yet to finish
        self._nursery_manager = trio.open_nursery()

    async def __aenter__(self) -> Self:
        """Start the process. Raises `ExecutorDied` if the system does not allow it."""
        try:
            self._child = await self._start(self._command, self._label, self._environment)
        except OSError as error:
            raise ExecutorDied(f"it could not be started: {error}") from error
        self.pid = self._child.pid
        self._compilers = CompilerWatch(self.pid)
        self._nursery = await self._nursery_manager.__aenter__()
        self._nursery.start_soon(self._supervise)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.aclose()
        # Do not pass on the body's exception: the nursery would wrap it in a group.
        await self._nursery_manager.__aexit__(None, None, None)

    async def aclose(self) -> None:
        """End the process and reap it; safe to call twice and under cancellation."""
        self._is_closing = True
        self._child.kill()
        with trio.CancelScope(shield=True):
            await self._died.wait()

    async def wait_died(self) -> str:
        """Wait until the process is gone, busy or idle, and return why."""
        await self._died.wait()
        return self._exit_reason or ""

    async def load(self, spec: LoadSpec, progress: Progress) -> StageInfo:
        """Load a stage. Raises `ExecutorDied`, or `ExecutorError`, which allows another try."""
        self._load_watch = LoadWatch(self.pid, spec.weight_bytes, progress)
        try:
            return (await self._request(Load(spec), Loaded, self._load_watch.report)).info
        finally:
            self._load_watch = None

    async def describe(
        self,
        path: Path,
        offload_directory: str = "",
        variant: ModelVariant = DEFAULT_VARIANT,
        outcomes: dict[str, bytes] | None = None,
    ) -> ModelDescription:
        """Inspect a model. Raises `ExecutorDied`, or `ExecutorError`, also if it takes too long."""
        call = CommandCall(None, None)
        self._enqueue(Describe(str(path), offload_directory, variant, outcomes), b"", call)
        spent_s = 0.0
        while not call.done.is_set():
            if spent_s >= DESCRIBE_TIMEOUT_S:
                raise ExecutorError(f"{path} could not be described in {DESCRIBE_TIMEOUT_S:g} s")
            cpu_s_before = self._read_cpu_seconds()
            with trio.move_on_after(POLL_INTERVAL_S):
                await call.done.wait()
            share = (self._read_cpu_seconds() - cpu_s_before) / POLL_INTERVAL_S
            is_starved = 0 < share < 1
            spent_s += POLL_INTERVAL_S * (max(share, MIN_CPU_SHARE) if is_starved else 1)
            self._silent_s = 0.0
        return self._get_reply(call, Described).description

    def _read_cpu_seconds(self) -> float:
        """Return the CPU time of the process and its descendants; 0 if one has just ended."""
        try:
            process = psutil.Process(self.pid)
            family = (process, *process.children(recursive=True))
            times = [member.cpu_times() for member in family]
        except psutil.Error:
            return 0.0
        return sum(cpu.user + cpu.system for cpu in times)

    async def measure(self) -> Device:
        return (await self._request(Measure(), Measured)).device

    async def free_gpu_memory(self) -> int:
        return (await self._request(ReadGpuMemory(), GpuMemory)).free

    async def resize(self, kv_bytes: int, attention_bytes: int = 0) -> CacheSize:
        return (await self._request(Resize(kv_bytes, attention_bytes), Resized)).cache

    async def rebuild(self, target: CacheTarget) -> StageInfo:
        return (await self._request(Rebuild(target), Loaded)).info

    async def memory(self) -> MemoryReport:
        return (await self._request(ReadMemory(), Memory, num_tokens=1)).report

    async def encode_image(
        self, key: bytes, inputs: ImageInputs, keep: tuple[bytes, ...]
    ) -> ImageEncoded:
        """Run `EncodeImageInputs` beside the steps. Raises `ExecutorError` and `ExecutorDied`."""
        while self._image_call is not None:
            await self._image_call.done.wait()  # Its caller has gone, but the encoder runs on.
        call = ImageCall(len(inputs.tokens))
        body = msgspec.msgpack.encode(inputs)
        if len(body) > Limits().body_bytes:
            raise ExecutorError(f"it has {len(body) >> 20} MiB of pixels; send a smaller image")
        # The reply comes out of order, so the call stays out of `_pending`.
        self._enqueue(EncodeImageInputs(key=key, keep=keep, size=len(body)), body, None)
        self._image_call = call
        self.encoding_until = math.inf
        self.image_id = hash(key)
        del inputs, body  # Do not keep the pixels alive while waiting.
        await call.done.wait()
        if not isinstance(call.reply, ImageEncoded):
            raise ExecutorDied(self._exit_reason)
        if call.reply.failure:
            raise ExecutorError(call.reply.failure)
        return call.reply

    def _end_image(self, reply: ImageEncoded | None) -> None:
        """Wake the caller of `encode_image`, if any. `reply` is None if the process has died."""
        if (call := self._image_call) is not None:
            self._image_call = None
            if reply is not None:
                self.encoding_until = trio.current_time()
            self._silent_s = 0.0
            call.reply = reply
            call.done.set()

    def submit(self, step: Step, body: Buffer, callback: Callable[[StepResult], None]) -> None:
        """Queue a step for the worker, after everything sent before.

        `callback` is called once with the result, before `wait_died` returns. Raises
        `ExecutorDied`.
        """
        self._enqueue(step, body, StepCall(sum(row.num_tokens for row in step.rows), callback))

    def check(self, callback: Callable[[Checked], None]) -> None:
        """Queue a health check; `callback` gets its result unless the process dies. Raises
        `ExecutorDied`."""
        self._enqueue(Check(), b"", HealthCheckCall(callback))

    def skip_to(self, layer: int) -> None:
        """Set the first layer that later steps run. Raises `ExecutorDied`."""
        self._enqueue(SkipTo(layer), b"", None)

    async def _request[ReplyT](
        self,
        command: Command,
        expected: type[ReplyT],
        progress: Progress | None = None,
        num_tokens: int | None = None,
    ) -> ReplyT:
        """Send a command, and wait for a reply of the `expected` type.

        With `num_tokens`, it gets the time limit of a step of that size, instead of the long one.
        """
        call = CommandCall(progress, num_tokens)
        self._enqueue(command, b"", call)
        await call.done.wait()
        return self._get_reply(call, expected)

    def _get_reply[ReplyT](self, call: CommandCall, expected: type[ReplyT]) -> ReplyT:
        if isinstance(call.reply, Failed):
            raise _to_error(call.reply)
        if not isinstance(call.reply, expected):
            raise ExecutorDied(self._exit_reason or "the worker sent an unexpected reply")
        return call.reply

    def _enqueue(self, command: Command, body: Buffer, call: CommandCall | StepCall | None) -> None:
        """Send a command. `call` gets the reply, if one is due in order."""
        if self._exit_reason is not None or self._is_closing:
            raise ExecutorDied(self._exit_reason or "it was stopped")
        self._send([encode(command, len(body)), body])
        if call is not None:
            if not self._pending:
                self._call_started_at = trio.current_time()
                self._silent_s = 0.0
            self._pending.append(call)

    def _send(self, parts: Sequence[Buffer]) -> None:
        """Send at once what the socket takes, usually a whole frame; `_write_unsent` sends the
        rest."""
        if not self._num_unsent_frames:
            # If the worker has ended, the reader notices it.
            with suppress(OSError):
                parts = drop_sent_bytes(parts, self._child.socket.sendmsg(parts))
        if parts:
            # Unbounded: each body in it is already held by a caller who waits for the reply.
            self._num_unsent_frames += 1
            self._send_unsent.send_nowait([*parts])

    async def _supervise(self) -> None:
        reason = ""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write_unsent)
                nursery.start_soon(self._child.read_output)
                nursery.start_soon(self._watch_for_hang)
                reason = await self._read_replies()
                with trio.move_on_after(EXIT_GRACE_S):
                    await self._child.wait()
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                await self._reap(reason)

    async def _read_replies(self) -> str:
        """Pass on replies until they end. Returns a protocol error; empty if the socket closed."""
        try:
            while True:
                reply, body = await read_frame(self._child.read_exactly, reply_decoder)
                if self._handle_out_of_band(reply):
                    continue
                if not self._pending:
                    return "it sent an unexpected reply"
                self._silent_s = 0.0
                if isinstance(reply, LoadProgress):
                    if self._pending[0].progress is not None:
                        self._pending[0].progress(reply.done)
                    continue
                self._resolve(self._pending.popleft(), reply, body)
        except (EOFError, OSError):
            return ""
        except WireError as error:
            return f"it sent an unreadable frame: {error}"

    def _handle_out_of_band(self, reply: WorkerReply) -> bool:
        """Handle a message that answers no call in `_pending`. Return False for any other."""
        if isinstance(reply, Report):
            # Unbounded: there is at most one for each requested copy, session and step.
            self._send_report.send_nowait(reply)
        elif isinstance(reply, ImageEncoded) and self._image_call is not None:
            self._end_image(reply)
        elif isinstance(reply, Suspects):
            self.suspects = reply
            self._silent_s = 0.0
        else:
            return False
        return True

    def _resolve(self, call: CommandCall | StepCall, reply: WorkerReply, body: Buffer) -> None:
        """Deliver a reply. The worker starts on the next call now, so restart the clock."""
        started = self._call_started_at
        self._call_started_at = trio.current_time()
        if isinstance(call, StepCall) and isinstance(reply, (Step, Sampled)):
            self.watchdog.record(call.num_tokens, self._call_started_at - started)
        call.resolve(reply, body)

    async def _write_unsent(self) -> None:
        with suppress(trio.BrokenResourceError):  # the reader notices it too
            async for parts in self._receive_unsent:
                # Leave no reference to a body, which may be as large as an image's pixels.
                while parts:
                    await self._child.stream.send_all(parts.pop(0))
                self._num_unsent_frames -= 1

    async def _watch_for_hang(self) -> None:
        """Kill a worker that owes a reply and has been silent for too long.

        Silence is counted in polls, not by the clock, so that time when this process did not run
        either, such as a laptop's sleep, does not count.
        """
        poll_s = min(POLL_INTERVAL_S, self._reply_timeout / 4)
        compiled_s = 0.0
        compiler_after_s = min(COMPILER_AFTER_S, self._reply_timeout / 2)
        while True:
            await trio.sleep(poll_s)
            if (image := self._image_call) is not None:
                image.waited_s += poll_s
                if image.waited_s >= image.timeout_s:
                    self._hang_reason = f"its vision encoder took more than {image.timeout_s:.0f} s"
            # A worker that waits for a busy kernel compiler is not hung.
            is_silent = bool(self._pending) and (
                self.compiling or self._silent_s >= compiler_after_s
            )
            self.compiling = is_silent and self._compilers.poll_progress()
            if self.compiling and compiled_s < MAX_COMPILE_S:
                compiled_s += poll_s
                self._silent_s = 0.0
            if is_silent and self._load_watch and self._load_watch.poll_progress():
                self._silent_s = 0.0
            if self._pending:
                self._silent_s += poll_s
                limit = self._get_timeout_s(self._pending[0])
                if self._silent_s >= limit:
                    self._hang_reason = f"no reply for {limit:.3g} s"
            if self._hang_reason:
                self._was_stopped = self._child.is_stopped
                self._child.kill()
                return

    @property
    def crashed(self) -> bool:
        """Whether the process has ended by a fault of its own, such as a failed assertion."""
        return self._child.exit_signal in (signal.SIGABRT, signal.SIGSEGV, signal.SIGFPE)

    @property
    def was_killed(self) -> bool:
        """Whether a person or the system has ended or suspended the process."""
        from_outside = (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
        # pxd itself kills a hung worker, so then its exit signal says nothing.
        return self._was_stopped if self.hung else self._child.exit_signal in from_outside

    @property
    def last_output(self) -> list[str]:
        """The lines of the process's output that may explain a failure."""
        return self._child.last_output

    @property
    def hung(self) -> bool:
        return bool(self._hang_reason)

    def _get_timeout_s(self, call: CommandCall | StepCall) -> float:
        """Return the seconds of silence after which `call` counts as hung."""
        if call.num_tokens is None:
            return self._reply_timeout
        # Earlier steps do not tell how long one takes beside the vision encoder.
        limit = (
            self.watchdog.max_s if self._image_call else self.watchdog.timeout_s(call.num_tokens)
        )
        return min(self._reply_timeout, limit)

    async def _reap(self, reason: str) -> None:
        """Make sure that the process is gone, then fail all pending calls."""
        self._compilers.kill()
        await self._child.reap()
        if self._directory is not None:
            await trio.to_thread.run_sync(scratch.remove, self._directory)
        self._exit_reason = self._explain_exit(reason)
        if self._is_closing:
            log.debug("%s %d: %s", self._label, self.pid, self._exit_reason)
        else:
            log.error("%s %d died: %s", self._label, self.pid, self._exit_reason)
        self.died_in_health_check = isinstance(next(iter(self._pending), None), HealthCheckCall)
        while self._pending:
            self._pending.popleft().fail(self._exit_reason)
        self._end_image(None)
        self._died.set()

    def _explain_exit(self, reason: str) -> str:
        if self._is_closing:
            return "it was stopped"
        if self.hung:
            return f"{self._hang_reason}, so it was killed"
        return self._child.describe_exit(reason)


def open_executor(
    kind: str,
    *,
    other: str | None = None,
    scratch_root: Path | None = None,
    watchdog: StepWatchdog | None = None,
    environment: Mapping[str, str] = {},
) -> WorkerExecutor:
    """Make an executor of `kind` in a new process; enter it with ``async with``.

    Args:
        other: A kind to recommend if it can run a model that `kind` refuses.
        scratch_root: Where to keep temporary files, instead of the system's directory.
        environment: The variables that select the device.

    Raises:
        ExecutorError: The kind is unknown, or its environment is out of date. If it is merely not
            installed, the first command fails instead.
    """
    check_kind(kind)
    python, variables = resolve_worker_python(kind)
    # -P keeps the daemon's working directory out of the module search path.
    command = [python, "-P", "-X", "faulthandler", "-m", "pxd.worker", kind]
    if other:
        command.append(other)
    directory = scratch.choose_directory_path(scratch_root)
    return WorkerExecutor(
        command,
        label=f"{kind} engine",
        environment={**variables, **environment, scratch.ENV_VAR: str(directory)},
        directory=directory,
        watchdog=watchdog,
        can_fork=not EXECUTOR_KINDS[kind].needs_torch,
    )


MEASURE_TIMEOUT_S = 120.0


async def measure_device(
    *, kind: str = "mlx", timeout: float = MEASURE_TIMEOUT_S, environment: Mapping[str, str] = {}
) -> Device:
    """Measure this machine's device for one to two seconds, plus the start of a process.

    Raises `ExecutorError` and `ExecutorDied`.
    """
    with trio.move_on_after(timeout):
        async with open_executor(kind, environment=environment) as executor:
            device = await executor.measure()
        # An engine may report the card's UUID or address, which all of its MIG instances share.
        if device.kind == "cuda" and (uuid := find_selected_uuid(environment)):
            return msgspec.structs.replace(device, uuid=uuid[:64])
        return device
    raise ExecutorError(f"the device could not be measured within {timeout:g} s")
