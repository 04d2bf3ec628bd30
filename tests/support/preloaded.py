"""Forks the tests' child processes from a server that has imported their libraries.

A worker spends one second on importing MLX and transformers, and five on PyTorch. After `install`,
`subprocess` has a server fork the commands of `FORKED` instead. Such a server is a zygote like
pxd's, but with the tensor libraries. It also forks that one, whose workers inherit them.

Libraries read variables when they are imported, so a command with other variables than the server's
starts cold. So does every command on macOS, where a process cannot adopt another.
"""

import gc
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from importlib import import_module, reload
from typing import Any

from pxd.machine.process import zygote
from pxd.machine.process.child_process import llama_cpp_environment, worker_environment
from pxd.patches import cache_transformers_index, hide_torch
from pxd.worker.zygote import PRELOADED

FORKED = {
    "pxd.worker torch": "torch",
    "pxd.worker mlx": "mlx",
    "pxd.worker.zygote": "mlx",
    "pxd.chat.tokenization.chat_worker": "mlx",
    "tests.e2e.reference": "mlx",
    "tests.executors.fake_worker": "mlx",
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
    "mlx": (*PRELOADED, "mlx_lm.models.llama", "mlx_lm.models.qwen3"),
    "torch": ("transformers.models.llama.modeling_llama",),
    "daemon": (
        "mlx_lm.models.qwen3",
        *PRELOADED,
        "pxd.cli.main",
        "pxd.cli.commands.node.start",
        "pxd.daemon.node",
    ),
}

SERVER = "PXD_TEST_SERVER"
"""Tells a daemon the descriptor of its server."""

_HARMLESS = ("PXD_", "PYTEST_", "HF_DEACTIVATE_", "TORCHINDUCTOR_", "TRANSFORMERS_NO_ADVISORY_")
_HARMLESS += ("CUDA_VISIBLE_", "HIP_VISIBLE_", "GGML_", "HF_HOME", "HF_HUB_CACHE", "USE_HUB_")
"""Variables that no import reads, those of the hub, whose constants are made anew, and those that
libraries set in the process of the tests."""
_DIRECTORY = "PXD_TEST_DIRECTORY"
_ROOM_FOR_COMMAND = "-" * 4096

_fork_exec = subprocess._fork_exec  # type: ignore[attr-defined]


def install(server: socket.socket | None = None) -> None:
    """From now on, fork what can be forked. Each server starts with its first command, unless it is
    the given one for MLX."""
    if sys.platform != "linux" or COLD.items() <= os.environ.items():
        return
    environment = worker_environment()
    for_tokenizers = llama_cpp_environment()
    usual = {*environment.items(), *for_tokenizers.items(), *os.environ.items()}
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
        given[_DIRECTORY] = os.path.abspath(directory or ".")
        with lock:
            if kind not in servers:
                servers[kind] = _start_server(
                    kind, environment if kind == "torch" else for_tokenizers
                )
            with zygote.adopting_orphans():
                zygote.send_request(servers[kind], command, given, descriptors)
                if pid := int(servers[kind].recv(zygote.MAX_REPLY_BYTES) or 0):
                    return pid
        raise OSError("the server of tests/support/preloaded.py has ended; see its output")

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


def _preload(kind: str) -> None:
    """Import in the order of a worker, whose patches depend on it."""
    from pxd.worker.backend import Backend

    gc.disable()
    if kind != "torch":
        hide_torch()
    cache_transformers_index()
    for module, name in (("loader", "load_runner"), ("describe", "describe")):
        Backend("torch" if kind == "torch" else "mlx")._import_from(module, name)
    for module in (
        "pxd.worker.__main__",
        "pxd.chat.tokenization.tokenizer",
        *_PRELOADED[kind],
    ):
        import_module(module)
    gc.freeze()
    gc.enable()
    assert len(os.listdir("/proc/self/task")) == 1, "a fork would lose the other threads"


def _serve(connection: socket.socket) -> list[str]:
    """Returns in each new process, with its command. Exits once the client is gone."""
    command = zygote.serve(connection)
    # The old objects remember whether their files could seek.
    sys.stdout = os.fdopen(1, "w", closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    reload(sys.modules["huggingface_hub.constants"])
    os.chdir(os.environ.pop(_DIRECTORY))
    return command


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
    zygote.run_command(command)


if __name__ == "__main__":
    _preload(sys.argv[1])
    _run(_serve(socket.socket(fileno=0)))
