"""Repeats the executor's calls in one further process for each further GPU (`--tp`).

The executor's own process is rank 0, and the only one with an `Engine`. The other ranks are its
children, and run `rank_runner.py`. They decide nothing, as with vLLM's `collective_rpc`.

All ranks end together, so the daemon sees one executor. No wait here has a time limit: if a rank
hangs, so does rank 0, which the daemon then kills.
"""

import ctypes
import io
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from multiprocessing.connection import Connection
from typing import Any, get_type_hints

import msgspec
import numpy as np

from pxd.executors.protocol import ExecutorError
from pxd.machine.process.worker_socket import exit_with_parent, socket_pair
from pxd.wire import Buffer

log = logging.getLogger(__name__)


COMMAND = [sys.executable, "-P", "-X", "faulthandler", "-m", "pxd.backends.sglang.rank_runner"]
EXIT_GRACE_S = 1.0
_PR_SET_PDEATHSIG = 1


class _Call(msgspec.Struct, array_like=True):
    method: str  # its qualified name
    args: msgspec.Raw
    wants_reply: bool


class _Reply(msgspec.Struct, array_like=True):
    result: msgspec.Raw
    error: str = ""


def _encode(value: object) -> msgspec.Raw:
    def encode_array(array: np.ndarray) -> bytes:
        file = io.BytesIO()
        np.save(file, array, allow_pickle=False)
        return file.getvalue()

    return msgspec.Raw(msgspec.msgpack.encode(value, enc_hook=encode_array))


def _decode(data: bytes | msgspec.Raw, hint: Any) -> Any:
    return msgspec.msgpack.decode(data, type=hint, dec_hook=lambda _, npy: np.load(io.BytesIO(npy)))


@cache
def _read_signature(method: Callable[..., Any]) -> tuple[Any, Any]:
    """Return the type of a method's arguments as a tuple, and that of its result."""
    hints = get_type_hints(method).values()
    *args, result = (bytearray if hint == Buffer else hint for hint in hints)
    return tuple.__class_getitem__(tuple(args)), result


def rank_environment(rank: int) -> dict[str, str]:
    """Put a rank's GPU first. NCCL needs to see the others too, to copy between them directly."""
    gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    return {**os.environ, "CUDA_VISIBLE_DEVICES": ",".join(gpus[rank:] + gpus[:rank])}


class Ranks:
    """Starts ranks 1 to `count` - 1, which live as long as the calling thread."""

    def __init__(self, count: int) -> None:
        self.count = count
        self._connections: list[Connection] = []
        self._watchers: list[threading.Thread] = []
        for rank in range(1, count):
            ours, theirs = socket_pair()
            with theirs:
                process = subprocess.Popen(
                    [*COMMAND, str(rank), str(theirs.fileno())],
                    pass_fds=[theirs.fileno()],
                    env=rank_environment(rank),
                )
            self._connections.append(Connection(ours.detach()))
            watcher = threading.Thread(target=self._exit_with, args=(process, rank), daemon=True)
            watcher.start()
            self._watchers.append(watcher)

    def call[*Args, ResultT](
        self, method: Callable[[*Args], ResultT], *args: *Args
    ) -> list[ResultT]:
        """Run a method that has no all-reduce on all ranks, and return their results in order.

        Raises what rank 0 raises, or else `ExecutorError` for another rank.
        """
        self._send(method, args, wants_reply=True)
        try:
            results = [method(*args)]
        finally:
            with self._exit_on_error():
                replies = [_decode(other.recv_bytes(), _Reply) for other in self._connections]
        for rank, reply in enumerate(replies, 1):
            if reply.error:
                raise ExecutorError(f"rank {rank}: {reply.error}") from RuntimeError(reply.error)
            _, result_type = _read_signature(method)
            results.append(_decode(reply.result, result_type))
        return results

    @contextmanager
    def in_lockstep[*Args](self, method: Callable[[*Args], None], *args: *Args) -> Iterator[None]:
        """Have the other ranks run `method`, while the block makes the same all-reduces.

        With several ranks, an error ends them all: the others would wait in an all-reduce.
        """
        self._send(method, args, wants_reply=False)
        with self._exit_on_error():
            yield

    def _send(self, method: Callable[..., object], args: object, *, wants_reply: bool) -> None:
        if self._connections:
            data = msgspec.msgpack.encode(_Call(method.__qualname__, _encode(args), wants_reply))
            with self._exit_on_error():
                for connection in self._connections:
                    connection.send_bytes(data)

    @contextmanager
    def _exit_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            if self.count == 1:
                raise
            # If the cause is a rank's death, its watcher has the better report.
            self._watchers[0].join(EXIT_GRACE_S)
            log.exception("rank 0 failed")
            os._exit(1)

    def _exit_with(self, process: "subprocess.Popen[bytes]", rank: int) -> None:
        """End as a rank has ended, so that the daemon can tell a crash from a kill."""
        code = process.wait()
        log.error("rank %d of %d has ended", rank, self.count)
        if code < 0:
            signal.raise_signal(-code)
        os._exit(1)


def serve_calls(descriptor: int, *targets: object) -> None:
    """Run rank 0's calls on `targets`, which are of different classes, until it has ended."""
    # The kernel also ends a rank that is suspended, or that spins in an all-reduce.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    # Rank 0 may have ended before that, and left a call that would fill the GPU with weights.
    exit_with_parent(socket.socket(fileno=os.dup(descriptor)))
    by_class = {type(target).__name__: target for target in targets}
    connection = Connection(descriptor)
    try:
        while True:
            call = _decode(connection.recv_bytes(), _Call)
            class_name, name = call.method.split(".")
            method = getattr(by_class[class_name], name)
            args_type, _ = _read_signature(method)
            args = _decode(call.args, args_type)
            if call.wants_reply:
                connection.send_bytes(msgspec.msgpack.encode(_run_for_reply(method, args)))
            else:
                method(*args)
    except Exception:
        log.exception("this rank failed")
        os._exit(1)  # An orderly exit would wait for the all-reduces that are under way.


def _run_for_reply(method: Callable[..., object], args: tuple[object, ...]) -> _Reply:
    try:
        return _Reply(_encode(method(*args)))
    except Exception as error:
        log.exception("%s failed", method.__name__)
        return _Reply(_encode(None), f"{type(error).__name__}: {error}")
