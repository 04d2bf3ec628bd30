"""The server's side of a zygote: a process that has imported what workers need, and forks them.

A forked worker is like one that its client had started with the same command line. It is the
client's child, and has the command's arguments, environment and descriptors, but none of the
zygote's. It shares the zygote's address layout and hash seed. Only Linux can do this, since
elsewhere no process can adopt another.

A zygote must hold nothing that a worker may not see, so it never reads a model. Unlike a
`ForkServer`, it is therefore trusted.
"""

import ctypes
import faulthandler
import fcntl
import json
import os
import runpy
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from pxd.patches import pose_as_command

MAX_REQUEST_BYTES = 128 << 10
MAX_DESCRIPTORS = 64
MAX_REPLY_BYTES = 16
_SET_CHILD_SUBREAPER = 36  # from linux/prctl.h

_num_adoptions = 0
_adoptions_lock = threading.Lock()


def send_request(
    connection: socket.socket,
    command: Sequence[str],
    environment: Mapping[str, str],
    descriptors: Mapping[int, int],
) -> None:
    """Ask for a worker, whose process id is the reply. Call this within `adopting_orphans`.

    `command` is Python's with `-m`. `descriptors` has the client's descriptor for each number that
    the worker is to have. Raises `OSError`.
    """
    request = json.dumps([command, dict(environment), [*descriptors]]).encode()
    if len(request) > MAX_REQUEST_BYTES:
        raise OSError("the environment is too large for a zygote")
    socket.send_fds(connection, [request], [*descriptors.values()])


@contextmanager
def adopting_orphans() -> Iterator[None]:
    """Become the parent of descendants that lose theirs within a block. Raises `OSError`."""
    _count_adoption(1)
    try:
        yield
    finally:
        _count_adoption(-1)


def _count_adoption(change: int) -> None:
    """The setting belongs to the whole process, in which several blocks may overlap."""
    global _num_adoptions
    with _adoptions_lock:
        is_on = ctypes.c_ulong(_num_adoptions + change > 0)
        if ctypes.CDLL(None, use_errno=True).prctl(_SET_CHILD_SUBREAPER, is_on):
            raise OSError(ctypes.get_errno(), "this system lets no process adopt another")
        _num_adoptions += change


def announce(connection: socket.socket) -> None:
    """Tell the client that the imports are done."""
    with suppress(ConnectionError):  # `serve` notices that the client has gone.
        connection.send(str(os.getpid()).encode())


def serve(connection: socket.socket) -> list[str]:
    """Fork a worker for each request, and exit once the client has gone.

    This returns only in a worker, with its command. It forks twice and ends the process in between,
    so that the client adopts the orphan.
    """
    while True:
        request, received, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, MAX_DESCRIPTORS)
        if not request:
            os._exit(0)
        command, environment, numbers = json.loads(request)
        ours, theirs = socket.socketpair()
        if (between := os.fork()) == 0:
            if os.fork():
                os._exit(0)
            connection.close()
            ours.close()
            with theirs:
                show_command(command)
                theirs.send(str(os.getpid()).encode())
                theirs.recv(1)  # A worker ends when its parent changes, so wait for the last one.
            _renumber_descriptors(received, numbers)
            os.environ.clear()
            os.environ.update(environment)
            return list(command)
        for descriptor in (theirs.detach(), *received):
            os.close(descriptor)
        with ours:
            os.waitpid(between, 0)
            connection.send(ours.recv(MAX_REPLY_BYTES) or b"0")


def show_command(command: Sequence[str]) -> None:
    """Overwrite the command line that `ps` shows. It is cut to the length of the original one."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = map(int, fields[45:47])  # `arg_start` and `arg_end` in proc_pid_stat(5)
    if end > start:
        line = os.fsencode("\0".join(command))[: end - start - 1]
        ctypes.memmove(start, line.ljust(end - start, b"\0"), end - start)


def _renumber_descriptors(received: list[int], numbers: list[int]) -> None:
    # Move all out of the way first, since the number that one needs may be that of another.
    first_free = max(*numbers, *received) + 1
    moved = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, first_free) for descriptor in received]
    for descriptor in received:
        os.close(descriptor)
    for descriptor, number in zip(moved, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)


def run_command(command: list[str]) -> None:
    """Do what Python does for `python -m MODULE ARGUMENTS`."""
    module = pose_as_command(command)
    if "faulthandler" in command:
        faulthandler.enable()
    runpy.run_module(module, run_name="__main__", alter_sys=True)
