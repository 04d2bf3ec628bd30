"""Runs a child process that is connected by a socket: starts it, logs its output, and ends it.

Messages travel on the socket. The child's stdout and stderr share one pipe, whose lines go to the
daemon's log. The last of them are kept, to explain a crash.
"""

import logging
import os
import re
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol, Self

import psutil
import trio

import pxd
from pxd.machine.process.scratch import private_temporary_directory
from pxd.machine.process.worker_socket import socket_pair

log = logging.getLogger(__name__)

PACKAGE_ROOT = Path(pxd.__file__).resolve().parent.parent
EXIT_GRACE_S = 2.0
REAP_TIMEOUT_S = 10.0
READ_AHEAD_BYTES = 64 << 10
STDERR_LINES = 20
STDERR_LINE_CHARACTERS = 1000
STACK_DUMP_LINES = 6
LAST_OUTPUT = "; its last output: "
"""Separates how a process ended from what it printed."""

_SECRET_NAME = re.compile(
    r"SECRET|PASSW|PASSPHRASE|CREDENTIAL|WEBHOOK|CONNECTION_?STRING|AUTHORIZATION|_PWD|^PXD_JOIN$"
    r"|(SSH|DB|PG)PASS|OAUTH|(API|GH)_TOKENS|MNEMONIC|SEED_PHRASE|(DIRENV|MISE)_DIFF"
    r"|(TOKEN|KEYS?|(^|_)(PASS|PAT|PW|AUTH|BEARER|CREDS|JWT|DSN|COOKIES?|SESSION|HEADERS))(?![A-Z])"
)
_LIBRARY_OPTION = re.compile(
    r"(CUDA|GGML|MLX|NCCL|UCX|SGLANG|TORCH|TIKTOKEN)(?!.*(SECRET|PASSW|_KEY$|_TOKEN$))_"
)
"""Such a name may only look like a secret's, as NCCL_IB_PKEY does."""
_SECRET_VALUE = re.compile(r"://[^/\s]+@|PRIVATE KEY-----|[Pp]assword=")
_STACK_DUMP = re.compile("Fatal Python error: (Aborted|Segmentation|Bus error|Illegal|Floating)")
"""The first line of what `faulthandler` prints."""
_SIGNAL_HINTS: dict[int, str] = {
    signal.SIGKILL: " (out of memory?)",
    signal.SIGXCPU: " (it used too much processor time)",
}


class Process(Protocol):
    """What `ChildProcess` needs of a `trio.Process`."""

    @property
    def pid(self) -> int: ...

    @property
    def stdout(self) -> trio.abc.ReceiveStream | None: ...

    @property
    def returncode(self) -> int | None: ...

    async def wait(self) -> int: ...

    def kill(self) -> None: ...


class ChildProcess:
    """Runs a child process. Its owner must run `read_output`, and await `reap` at the end."""

    def __init__(self, process: Process, connection: socket.socket, label: str) -> None:
        self.pid = process.pid
        # `socket` and `stream` are the same connection: the plain socket, and trio's wrapper.
        self.socket = connection
        self._process = process
        self.stream = trio.SocketStream(trio.socket.from_stdlib_socket(connection))
        self._read_buffer = bytearray()
        self._is_reaped = False
        self._output = _OutputLogger(f"{label} {process.pid}")

    @classmethod
    async def start(
        cls, command: Sequence[str], label: str, environment: Mapping[str, str] | None = None
    ) -> Self:
        """Run `command`, with the number of its end of the socket as the last argument.

        Raises `OSError` if the system does not allow it.
        """
        ours, theirs = socket_pair()
        try:
            with theirs:
                process = await trio.lowlevel.open_process(
                    [*command, str(theirs.fileno())],
                    pass_fds=[theirs.fileno()],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    env=environment,
                )
        except BaseException:
            ours.close()
            raise
        return cls(process, ours, label)

    async def read_output(self) -> None:
        """Log the process's output until it ends."""
        if self._process.stdout is not None:
            async for data in self._process.stdout:
                self._output.add(data)

    async def read_exactly(self, size: int) -> bytearray:
        """Read exactly `size` bytes, buffered to save system calls. Raises `EOFError`."""
        while len(self._read_buffer) < min(size, READ_AHEAD_BYTES):
            await trio.lowlevel.wait_readable(self.socket)
            with suppress(BlockingIOError):
                chunk = self.socket.recv(READ_AHEAD_BYTES)
                if not chunk:
                    raise EOFError
                self._read_buffer += chunk
        data = self._read_buffer[:size]
        self._read_buffer = self._read_buffer[size:]
        return data if len(data) == size else await self._read_large(data, size)

    async def _read_large(self, prefix: bytearray, size: int) -> bytearray:
        """Extend `prefix` to `size` bytes, reading directly into the result."""
        data = bytearray(size)
        data[: len(prefix)] = prefix
        view = memoryview(data)
        num_read = len(prefix)
        while num_read < size:
            count = await self.stream.socket.recv_into(view[num_read:])
            if count == 0:
                raise EOFError
            num_read += count
        return data

    @property
    def resident_bytes(self) -> int:
        """Bytes of memory that the process uses now; 0 once it has ended."""
        try:
            return int(psutil.Process(self.pid).memory_info().rss)
        except psutil.Error:
            return 0

    @property
    def is_stopped(self) -> bool:
        """Whether a signal or a debugger has suspended the process."""
        try:
            status = psutil.Process(self.pid).status()
        except psutil.Error:
            return False
        return status in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)

    @property
    def exit_signal(self) -> int | None:
        """The number of the signal that ended the process, if one did."""
        code = self._process.returncode
        return -code if code is not None and code < 0 else None

    @property
    def exit_code(self) -> int | None:
        return self._process.returncode

    @property
    def exit_reason(self) -> str:
        return _describe_exit_code(self._process.returncode)

    @property
    def has_exited(self) -> bool:
        return self._process.returncode is not None

    async def wait(self) -> None:
        await self._process.wait()

    def kill(self) -> None:
        if not self.has_exited:
            self._process.kill()

    async def reap(self) -> None:
        """Kill the process if it still runs, and collect its last output; safe to call twice."""
        if self._is_reaped:
            return
        self._is_reaped = True
        self.kill()
        with trio.move_on_after(REAP_TIMEOUT_S):
            await self._process.wait()
            if self._process.stdout is not None:
                with trio.move_on_after(EXIT_GRACE_S):
                    await self.read_output()
                await self._process.stdout.aclose()
        await self.stream.aclose()

    def describe_exit(self, reason: str = "") -> str:
        """Say why a reaped process ended: `reason` or its exit code, and its last output."""
        reason = reason or self.exit_reason
        lines = self._output.finish()
        return f"{reason}{LAST_OUTPUT}{' | '.join(lines)}" if lines else reason

    @property
    def last_output(self) -> list[str]:
        """The errors since the process last logged normally, and the top of any stack dump."""
        return [*self._output.lines, *self._output.stack_dump]


class _OutputLogger:
    """Splits output into lines, logs them, and keeps those that may say why the process ends."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._partial_line = b""
        self._level = logging.INFO
        self.lines: deque[str] = deque(maxlen=STDERR_LINES)
        self._last_routine_line = ""
        self.stack_dump: list[str] = []
        """The innermost frames of the thread that crashed. No later line is kept."""

    def add(self, data: bytes | bytearray) -> None:
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        if len(self._partial_line) > STDERR_LINE_CHARACTERS:
            lines = [*lines, self._partial_line]
            self._partial_line = b""
        for line in lines:
            text = line.decode(errors="replace").strip()[:STDERR_LINE_CHARACTERS]
            if text:
                self._keep_for_crash_report(text)
                self._log(text)

    def _keep_for_crash_report(self, text: str) -> None:
        """Keep a line if it may explain a crash.

        A crash report has limited space, so routine log lines are left out.
        """
        if self.stack_dump and text.startswith("Current thread "):
            self.stack_dump[1:] = [text]  # The threads that came before it have not crashed.
        elif self.stack_dump or _STACK_DUMP.match(text):
            self.stack_dump = [*self.stack_dump, text][:STACK_DUMP_LINES]
        elif text.startswith(("INFO ", "WARNING ")):
            # The process was still working, so earlier output does not explain its end.
            self._last_routine_line = text
            self.lines.clear()
        else:
            self.lines.append(text)

    def _log(self, text: str) -> None:
        """Log a line at the level that it begins with.

        A line without a level, such as one of a traceback, gets the level of the line before.
        """
        first, _, rest = text.partition(" ")
        if first in ("INFO", "WARNING", "ERROR"):
            self._level = logging.getLevelNamesMapping()[first]
            text = rest
        log.log(self._level, "%s: %s", self._prefix, text)

    def finish(self) -> list[str]:
        """Return the lines that may explain the exit, or else the last routine line."""
        # Complete a last line that has no newline.
        self.add(b"\n")
        if self._last_routine_line and not self.lines:
            return [self._last_routine_line]
        return list(self.lines)


def _describe_exit_code(code: int | None) -> str:
    if code is None:
        return "it cannot be killed; the system does not release it"
    if code >= 0:
        return f"it ended with exit code {code}"
    names = {member.value: member.name for member in signal.Signals}
    name = names.get(-code, f"signal {-code}")  # Real-time signals have no name.
    return f"it was killed by {name}{_SIGNAL_HINTS.get(-code, '')}"


def _is_secret(name: str, value: str) -> bool:
    """Guess whether a variable is a secret. A list of allowed names would break unknown drivers."""
    if _SECRET_VALUE.search(value):
        return True
    return bool(_SECRET_NAME.search(name.upper())) and not _LIBRARY_OPTION.match(name)


def worker_environment() -> dict[str, str]:
    """Return the daemon's environment without its secrets, changed to find the same pxd package and
    never use the network."""
    inherited = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    python_path = [str(PACKAGE_ROOT), *inherited]
    environment = {
        **{name: value for name, value in os.environ.items() if not _is_secret(name, value)},
        "PYTHONPATH": os.pathsep.join(python_path),
        "HF_HUB_OFFLINE": "1",
        "HF_TOKEN_PATH": os.devnull,
        # tiktoken would cache vocabularies in the temporary directory, keyed only by their path.
        "TIKTOKEN_CACHE_DIR": "",
        # ggml would print a backtrace ahead of the message of an uncaught exception.
        "GGML_NO_BACKTRACE": "1",
        "TRANSFORMERS_VERBOSITY": "error",
        "TOKENIZERS_PARALLELISM": "false",
        # How long PyTorch's OpenMP threads spin before they sleep. The default starves other nodes
        # on this machine. With a much lower value, they sleep between the matmuls of one token.
        "GOMP_SPINCOUNT": os.environ.get("GOMP_SPINCOUNT", "30000"),
    }
    try:
        environment["TMPDIR"] = str(private_temporary_directory())
    except OSError as error:
        # Most workers need no temporary files, and must still start when the disk is full.
        log.debug("workers get no private temporary directory: %s", error)
    return environment


def llama_cpp_environment() -> dict[str, str]:
    """Return `worker_environment` for a process that may load llama.cpp, as a tokenizer may.

    It then finds the CUDA libraries in NVIDIA's wheels; its own wheels have none.
    """
    environment = worker_environment()
    pattern = "lib/python3*/site-packages/nvidia/cu*/lib"
    if directories := sorted(map(str, Path(sys.prefix).glob(pattern))):
        if library_path := environment.get("LD_LIBRARY_PATH"):
            directories.insert(0, library_path)
        environment["LD_LIBRARY_PATH"] = os.pathsep.join(directories)
    return environment
