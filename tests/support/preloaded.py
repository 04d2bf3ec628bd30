"""Forks the tests' child processes from a server that has imported their libraries.

A worker spends one second on importing MLX and transformers, and five on PyTorch. After `install`,
`subprocess` has a server fork the commands of `FORKED` instead. The result is a child of the caller
like any other, with its command line, descriptors, directory and environment.

Libraries read variables when they are imported, so a command with other variables than the server's
starts cold. So does every command on macOS, where a process cannot adopt another.
"""

import ctypes
import faulthandler
import fcntl
import gc
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from importlib import import_module, reload
from pathlib import Path
from typing import Any

from pxd.machine.process.child_process import worker_environment
from pxd.patches import cache_transformers_index, hide_torch

FORKED = {
    "pxd.executors.worker torch": "torch",
    "pxd.executors.worker mlx": "mlx",
    "pxd.chat.tokenization.chat_worker": "mlx",
    "tests.e2e.reference": "mlx",
    "tests.executors.client.fake_worker": "mlx",
    "tests.executors.toy.group_worker": "mlx",
    "tests.support.tiny_models": "mlx",
    "tests.support.without_torch": "mlx",
}
"""The server for a command, by what follows its `-m`."""

DAEMON = [sys.executable, "-m", "tests.support.preloaded_daemon"]
"""Like `python -m pxd`. A daemon gets a copy of its server as a child, for its workers: it can only
adopt its descendants. Behind another program, such as `ip netns exec`, it starts cold itself."""

COLD = {"START_COLD": "1"}
"""In the environment of a command, or of pytest, it makes all that they start begin cold."""

_PRELOADED = {
    "mlx": ("pxd.chat.tokenization.chat_worker", "mlx_lm.models.llama", "mlx_lm.models.qwen3"),
    "torch": ("transformers.models.llama.modeling_llama",),
    "daemon": (
        "mlx_lm.models.qwen3",
        "pxd.chat.tokenization.chat_worker",
        "pxd.cli.main",
        "pxd.daemon.node",
    ),
}

SERVER = "PXD_TEST_SERVER"
"""Tells a daemon the descriptor of its server."""

_HARMLESS = ("PXD_", "PYTEST_", "HF_DEACTIVATE_", "TORCHINDUCTOR_", "TRANSFORMERS_NO_ADVISORY_")
_HARMLESS += ("CUDA_VISIBLE_", "HIP_VISIBLE_", "GGML_", "HF_HOME", "HF_HUB_CACHE")
"""Variables that no import reads, those of the hub, whose constants are made anew, and those that
libraries set in the process of the tests."""
_SET_CHILD_SUBREAPER = 36  # from linux/prctl.h
_MAX_REQUEST = 1 << 17
_ROOM_FOR_COMMAND = "-" * 4096

_fork_exec = subprocess._fork_exec  # type: ignore[attr-defined]


def install(server: socket.socket | None = None) -> None:
    """From now on, fork what can be forked. Each server starts with its first command, unless it is
    the given one for MLX."""
    if sys.platform != "linux" or COLD.items() <= os.environ.items():
        return
    environment = worker_environment()
    usual = {*environment.items(), *os.environ.items()}
    servers = {"mlx": server} if server else {}
    lock = threading.Lock()

    def fork_exec(*options: Any) -> int:
        arguments, _, _, kept, directory, variables, *pipes = options[:14]
        command = [*map(os.fsdecode, arguments)]
        given = dict(os.environ)
        if variables is not None:
            given = dict(os.fsdecode(each).split("=", 1) for each in variables)
        kind = _server_for(command)
        if not kind or any(not name.startswith(_HARMLESS) for name, _ in given.items() - usual):
            return _fork_exec(*options)
        stdin, _, _, stdout, _, stderr, _, errors = pipes
        descriptors = {number: number for number in (0, 1, 2, *kept) if number != errors}
        descriptors |= {n: pipe for n, pipe in enumerate((stdin, stdout, stderr)) if pipe != -1}
        request = [command, given, os.path.abspath(directory or "."), [*descriptors]]
        with lock:
            if kind not in servers:
                servers[kind] = _start_server(kind, environment)
            return _adopt(servers[kind], json.dumps(request).encode(), [*descriptors.values()])

    subprocess._fork_exec = fork_exec  # type: ignore[attr-defined]


def _server_for(command: list[str]) -> str | None:
    if command[:3] == DAEMON or (DAEMON[-1] in command and "start" in command):
        return "daemon"
    if command[0] != sys.executable or "-m" not in command[:-1]:
        return None
    module, *arguments = command[command.index("-m") + 1 :]
    return FORKED.get(module) or FORKED.get(" ".join([module, *arguments[:1]]))


def _start_server(kind: str, environment: Mapping[str, str]) -> socket.socket:
    """It ends when the socket is closed."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-P", "-m", "tests.support.preloaded", kind, _ROOM_FOR_COMMAND]
        streams = [
            (os.POSIX_SPAWN_DUP2, theirs.fileno(), 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        ]
        os.posix_spawn(sys.executable, command, environment, file_actions=streams)
    return ours


def _adopt(server: socket.socket, request: bytes, descriptors: list[int]) -> int:
    """The server forks twice and ends the process in between, so that the orphan becomes ours."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    try:
        socket.send_fds(server, [request], descriptors)
        if not (pid := server.recv(16)):
            raise OSError("the server of tests/support/preloaded.py has ended; see its output")
        return int(pid)
    finally:
        prctl(_SET_CHILD_SUBREAPER, ctypes.c_ulong(0))


def _preload(kind: str) -> None:
    """Import in the order of a worker, whose patches depend on it."""
    from pxd.executors.backends import Backend

    gc.disable()
    if kind != "torch":
        hide_torch()
    cache_transformers_index()
    for module, name in (("loader", "load_runner"), ("describe", "describe")):
        Backend("torch" if kind == "torch" else "mlx")._import_from(module, name)
    for module in (
        "pxd.executors.worker.__main__",
        "pxd.chat.tokenization.tokenizer",
        *_PRELOADED[kind],
    ):
        import_module(module)
    gc.freeze()
    gc.enable()
    assert len(os.listdir("/proc/self/task")) == 1, "a fork would lose the other threads"


def _serve(connection: socket.socket) -> list[str]:
    """Returns in each new process, with its command. Exits once the client is gone."""
    while True:
        request, received, _, _ = socket.recv_fds(connection, _MAX_REQUEST, 64)
        if not request:
            os._exit(0)
        command, *surroundings = json.loads(request)
        ours, theirs = socket.socketpair()
        if (between := os.fork()) == 0:
            if os.fork():
                os._exit(0)
            connection.close()
            ours.close()
            with theirs:
                _show_command(command)
                theirs.send(str(os.getpid()).encode())
                theirs.recv(1)  # A worker ends when its parent changes, so wait for the last one.
            _move_into(*surroundings, received)
            return command
        for descriptor in (theirs.detach(), *received):
            os.close(descriptor)
        with ours:
            os.waitpid(between, 0)
            connection.send(ours.recv(16))


def _show_command(command: list[str]) -> None:
    """Tests find workers by their command lines."""
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
    line = os.fsencode("\0".join(command))[: end - start - 1]
    ctypes.memmove(start, line.ljust(end - start, b"\0"), end - start)


def _move_into(
    environment: dict[str, str], directory: str, numbers: list[int], received: list[int]
) -> None:
    """Give the descriptors that were `received` the `numbers` that they have in the client."""
    # First out of the way: the number that one needs may be that of another.
    moved = [fcntl.fcntl(each, fcntl.F_DUPFD, max(*numbers, *received) + 1) for each in received]
    for descriptor in received:
        os.close(descriptor)
    for descriptor, number in zip(moved, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    # The old objects remember whether their files could seek.
    sys.stdout = os.fdopen(1, "w", closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    os.environ.clear()
    os.environ.update(environment)
    reload(sys.modules["huggingface_hub.constants"])
    os.chdir(directory)


def _run(command: list[str]) -> None:
    # A daemon that is about to restart runs its own command, too.
    while DAEMON[-1] in command and "start" in command:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            ours.set_inheritable(True)
            os.environ[SERVER] = str(ours.detach())
            if command[0] != sys.executable:
                os.execvp(command[0], command)
            theirs.close()
            break
        ours.close()
        command = _serve(theirs)
    module, *arguments = command[command.index("-m") + 1 :]
    sys.argv[1:], sys.orig_argv = arguments, command
    if "faulthandler" in command:
        faulthandler.enable()
    sys.modules.pop(module, None)
    sys.modules.pop(f"{module}.__main__", None)
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _preload(sys.argv[1])
    _run(_serve(socket.socket(fileno=0)))
