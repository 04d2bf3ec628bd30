"""Starts a server for a test or a measurement, and stops it with all its children."""

import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import httpx
import psutil

from tests.support.errors import BenchError

START_TIMEOUT_S = 180.0
STOP_TIMEOUT_S = 15.0
POLL_S = 0.05


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port: int = probe.getsockname()[1]
    return port


def is_healthy(url: str) -> bool | None:
    """For `Program.wait_for`."""
    try:
        return httpx.get(f"{url}/health", timeout=5).status_code == 200 or None
    except httpx.TransportError:
        return None


def is_listening(address: str, port: int) -> bool | None:
    """For `Program.wait_for`."""
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0 or None


def wait_ended(processes: Iterable[psutil.Process], timeout: float) -> list[psutil.Process]:
    """Wait until all have ended, and return those that have not after `timeout` seconds. Unlike
    psutil, do not wait for init to collect orphans, which can take it seconds."""
    deadline, left = time.monotonic() + timeout, list(processes)
    while (left := [each for each in left if _runs(each)]) and time.monotonic() < deadline:
        time.sleep(0.01)
    return left


def _runs(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def with_argument(processes: Iterable[psutil.Process], argument: str) -> list[psutil.Process]:
    """Return those that still run, and have `argument` in their command line."""
    found = []
    for process in processes:
        # It may have ended meanwhile.
        with suppress(psutil.NoSuchProcess):
            if argument in process.cmdline():
                found.append(process)
    return found


def executors_among(processes: Iterable[psutil.Process]) -> list[psutil.Process]:
    """Leaves out the daemon's other children, such as tokenizer processes."""
    return with_argument(processes, "pxd.worker")


class Program:
    """A process group of its own, whose output goes to a file."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        log: Path,
        *,
        environment: Mapping[str, str] | None = None,
        appends: bool = False,
    ) -> None:
        self.name = name
        self._log = log
        with log.open("ab" if appends else "wb") as output:
            self.process = subprocess.Popen(
                command,
                stdout=output,
                stderr=output,
                stdin=subprocess.DEVNULL,
                start_new_session=True,
                env={**os.environ, **(environment or {})},
            )
        self.pid = self.process.pid

    def wait_for[FoundT](
        self, find: Callable[[], FoundT | None], what: str, timeout_s: float = START_TIMEOUT_S
    ) -> FoundT:
        """Poll until `find` returns something. Raises `BenchError` if the program ends before."""
        deadline = time.monotonic() + timeout_s
        while (found := find()) is None:
            if self.process.poll() is not None:
                raise BenchError(f"{self.name} ended by itself:\n{self.tail()}")
            if time.monotonic() > deadline:
                raise BenchError(f"{self.name}: {what} took too long:\n{self.tail()}")
            time.sleep(POLL_S)
        return found

    def tail(self) -> str:
        return "\n".join(self._log.read_text(errors="replace").splitlines()[-15:])

    def family(self) -> list[psutil.Process]:
        """The process and all its children."""
        try:
            own = psutil.Process(self.pid)
            return [own, *own.children(recursive=True)]
        except psutil.NoSuchProcess:
            return []

    def memory_mib(self) -> float:
        """Return the proportional set size of the family; outside Linux, its unique set size."""
        sizes = []
        for process in self.family():
            # One that has ended holds no memory.
            with suppress(psutil.NoSuchProcess):
                sizes.append(process.memory_full_info())
        return sum(getattr(size, "pss", size.uss) for size in sizes) / 2**20

    @property
    def running(self) -> bool:
        return self.process.poll() is None

    def send(self, number: signal.Signals) -> None:
        """Signal the process alone, not its children."""
        if self.running:
            self.process.send_signal(number)

    def stop(self) -> None:
        """Send SIGTERM, then SIGKILL. Works on a frozen program, too."""
        family = self.family()
        for number in (signal.SIGTERM, signal.SIGCONT):
            self._signal(family[:1], number)
        try:
            self.process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self._signal(family, signal.SIGKILL)
        wait_ended(family, STOP_TIMEOUT_S)

    @staticmethod
    def _signal(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
        for process in processes:
            try:
                process.send_signal(number)
            except psutil.NoSuchProcess:
                continue
