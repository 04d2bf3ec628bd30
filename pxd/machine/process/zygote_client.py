"""Starts workers from this process's zygote, which saves each of them most of its imports.

While `run_zygote` runs, `start_worker` has the zygote fork. Whenever that is impossible, the worker
starts as a new Python process, so nothing depends on the zygote.
"""

import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress

import trio

from pxd.machine.process import zygote
from pxd.machine.process.child_process import ChildProcess
from pxd.machine.process.worker_socket import socket_pair

log = logging.getLogger(__name__)

IMPORT_TIMEOUT_S = 30.0
FORK_TIMEOUT_S = 5.0
_ROOM_FOR_COMMAND = " " * 100
"""An argument that a worker overwrites with its own command line."""
_READ_AT_START = ("LD_", "PYTHON", "OPENBLAS_", "OMP_", "MALLOC_", "GLIBC_")
"""The prefixes of variables that have had their effect before a fork."""


class _AdoptedProcess:
    """Controls a child that this process has not started itself, as `trio.Process` would."""

    def __init__(self, pid: int, output: int) -> None:
        self.pid = pid
        self.stdout = trio.lowlevel.FdStream(output)
        self._returncode: int | None = None

    @property
    def returncode(self) -> int | None:
        if self._returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self._returncode = os.waitstatus_to_exitcode(status)
        return self._returncode

    async def wait(self) -> int:
        while (code := self.returncode) is None:
            # A limiter of its own, so that busy threads cannot delay the news of a death.
            limiter = trio.CapacityLimiter(1)
            await trio.to_thread.run_sync(self._block, abandon_on_cancel=True, limiter=limiter)
        return code

    def _block(self) -> None:
        """Wait for the end without reaping. Python is often built without `os.pidfd_open`."""
        with suppress(ChildProcessError):  # `returncode` has reaped it.
            os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)

    def kill(self) -> None:
        if self.returncode is None:
            os.kill(self.pid, signal.SIGKILL)


def _select_read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_READ_AT_START)}


class _Zygote:
    """One zygote process. It is usable from the end of its imports until it fails."""

    def __init__(self, connection: socket.socket, environment: Mapping[str, str]) -> None:
        self._connection = connection
        self._read_at_start = _select_read_at_start(environment)
        self._lock = trio.Lock()
        self.imports_done = trio.Event()
        self.has_worked = False
        self.failed = trio.Event()

    def suits(self, command: Sequence[str], environment: Mapping[str, str]) -> bool:
        is_same_python = command[0] == sys.executable
        return is_same_python and _select_read_at_start(environment) == self._read_at_start

    async def receive_number(self, timeout_s: float) -> int:
        """Return the zygote's next message. Raises `OSError`."""
        with trio.move_on_after(timeout_s):
            with suppress(trio.ClosedResourceError):
                await trio.lowlevel.wait_readable(self._connection)
                if number := int(self._connection.recv(zygote.MAX_REPLY_BYTES) or 0):
                    return number
        raise OSError("it has ended, or does not answer")

    async def fork(
        self, command: Sequence[str], label: str, environment: Mapping[str, str]
    ) -> ChildProcess | None:
        """Do what `ChildProcess.start` does. Return None if the zygote cannot."""
        await self.imports_done.wait()
        async with self._lock:
            if self.failed.is_set():
                return None
            try:
                # Without the shield, a worker might be left that nobody reaps.
                with trio.CancelScope(shield=True):
                    return await self._fork(command, label, environment)
            except OSError as error:
                log.info("the %s starts without the zygote: %s", label, error)
                self.failed.set()
        return None

    async def _fork(
        self, command: Sequence[str], label: str, environment: Mapping[str, str]
    ) -> ChildProcess:
        with ExitStack() as always, ExitStack() as on_error:
            ours, theirs = socket_pair()
            on_error.enter_context(ours)
            number = always.enter_context(theirs).fileno()
            reader, writer = os.pipe()
            on_error.callback(os.close, reader)
            always.callback(os.close, writer)
            null = always.enter_context(open(os.devnull, "rb")).fileno()
            descriptors = {0: null, 1: writer, 2: writer, number: number}
            with zygote.adopting_orphans():
                full_command = [*command, str(number)]
                zygote.send_request(self._connection, full_command, environment, descriptors)
                pid = await self.receive_number(FORK_TIMEOUT_S)
            on_error.pop_all()
        self.has_worked = True
        if sys.platform == "linux":
            # Engines count their threads by the cores, which may have changed since the start.
            with suppress(OSError):
                os.sched_setaffinity(pid, os.sched_getaffinity(0))
        return ChildProcess(_AdoptedProcess(pid, reader), ours, label)


_current: trio.lowlevel.RunVar[_Zygote | None] = trio.lowlevel.RunVar("zygote", default=None)


async def start_worker(
    command: Sequence[str], label: str, environment: Mapping[str, str]
) -> ChildProcess:
    """Do what `ChildProcess.start` does, for a command that runs a module with `-m`."""
    current = _current.get()
    is_suitable = current is not None and current.suits(command, environment)
    forked = await current.fork(command, label, environment) if current and is_suitable else None
    return forked or await ChildProcess.start(command, label, environment)


async def run_zygote(
    module: str,
    environment: Mapping[str, str],
    *,
    task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED,
) -> None:
    """Keep a zygote until cancelled. One that fails is replaced, unless it has never forked.

    `module` is run with its socket as standard input, and calls `zygote.announce` and
    `zygote.serve`. The start is reported at once, and workers wait for the imports.
    """
    try:
        if sys.platform != "linux":
            raise OSError("only Linux lets a process adopt another")
        while await _run_once(module, environment, task_status):
            task_status = trio.TASK_STATUS_IGNORED
    except OSError as error:
        log.debug("workers start without a zygote: %s", error)
        task_status.started()


async def _run_once(
    module: str, environment: Mapping[str, str], task_status: "trio.TaskStatus[None]"
) -> bool:
    """Run a zygote until it fails, and return whether it has forked a worker. Raises `OSError`
    only before it reports the start."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours:
        with theirs:
            process = await trio.lowlevel.open_process(
                # -P keeps the working directory out of the module search path.
                [sys.executable, "-P", "-m", module, _ROOM_FOR_COMMAND],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                env=environment,
            )
        current = _Zygote(ours, environment)
        _current.set(current)
        try:
            task_status.started()
            await current.receive_number(IMPORT_TIMEOUT_S)
            current.imports_done.set()
            await current.failed.wait()
        except OSError as error:
            log.info("workers start without the zygote: %s", error)
        finally:
            _current.set(None)
            current.failed.set()
            current.imports_done.set()
            process.kill()
            trio.lowlevel.notify_closing(ours)
            with trio.CancelScope(shield=True):
                await process.wait()
    return current.has_worked
