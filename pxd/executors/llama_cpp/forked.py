"""Runs a job in a forked process, since llama.cpp aborts on headers that it does not expect.

The child writes one reply to a pipe, and its exit status says what that is: the result as msgpack
(0), or an error message (`_FAILED`). A crash also counts as a failure of the job. Any other end,
such as a timeout or a kill, says nothing about the job, and raises `ExecutorError`.
"""

import faulthandler
import gc
import os
import resource
import signal
import warnings
from collections import deque
from collections.abc import Callable, Iterable
from typing import NoReturn, TypeVar

import msgspec

from pxd.executors.llama_cpp.library import AbortCallback, abort_reason, find_gpus, ggml
from pxd.executors.protocol import ExecutorError

ResultT = TypeVar("ResultT")

TIMEOUT_S = 120
MAX_PROCESSES = 4
_MAX_REASON = 200
_FAILED = 1
_CRASHES = (
    signal.SIGABRT,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGSEGV,
    signal.SIGTRAP,
)


class JobFailed(Exception):
    """The job has raised an exception, or llama.cpp has crashed."""


def run_forked(job: Callable[[], ResultT], result_type: type[ResultT]) -> ResultT:
    """Return the result of `job`, for which llama.cpp sees no GPU. It must use only one thread.

    Raises:
        JobFailed: The job has failed, and would fail again.
        ExecutorError: Its process was killed, or took too long.
    """
    [result] = run_all_forked([job], result_type)
    if isinstance(result, JobFailed):
        raise result
    return result


def run_all_forked(
    jobs: Iterable[Callable[[], ResultT]], result_type: type[ResultT]
) -> list[ResultT | JobFailed]:
    """Run jobs as `run_forked` does, several at a time. Return each one's result or failure."""
    max_running = min(MAX_PROCESSES, os.cpu_count() or 1)
    running: deque[tuple[int, int]] = deque()  # (pid, pipe), oldest first
    endings = []  # (exit status, reply), in the order of `jobs`
    try:
        for job in jobs:
            if len(running) == max_running:
                endings.append(_wait(*running.popleft()))
            running.append(_start(job))
    finally:
        endings += [_wait(pid, reader) for pid, reader in running]
    return [_result(status, reply, result_type) for status, reply in endings]


def _start(job: Callable[[], object]) -> tuple[int, int]:
    """Return the id of the job's process, and the descriptor from which to read its reply."""
    gpu_backends = {ggml.ggml_backend_dev_backend_reg(gpu) for gpu in find_gpus()}
    reader, writer = os.pipe()
    with warnings.catch_warnings():
        # Python warns if there are threads. The child takes none of their locks.
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
    if pid == 0:
        try:
            _run_child(job, writer, gpu_backends)
        finally:
            os._exit(_FAILED)  # The child must never return into the parent's code.
    os.close(writer)
    return pid, reader


def _wait(pid: int, reader: int) -> tuple[int, bytes]:
    """Return a process's exit status, which is negative for a signal, and its reply."""
    with open(reader, "rb") as pipe:
        reply = pipe.read()
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), reply


def _result(status: int, reply: bytes, result_type: type[ResultT]) -> ResultT | JobFailed:
    if status == 0:
        return msgspec.msgpack.decode(reply, type=result_type)
    if status == _FAILED:
        return JobFailed(reply.decode(errors="replace")[:_MAX_REASON])
    if -status in _CRASHES:
        return JobFailed(f"llama.cpp crashes with {signal.Signals(-status).name}")
    raise ExecutorError(f"the process that checks the model's cuts ended with status {status}")


def _run_child(job: Callable[[], object], writer: int, gpu_backends: set[int]) -> NoReturn:
    """Run the job in the child, write its reply to the descriptor `writer`, and exit."""

    def finish(status: int, reply: bytes) -> NoReturn:
        with open(writer, "wb") as pipe:
            pipe.write(reply)
        os._exit(status)

    gc.disable()  # It could free the parent's objects on a GPU.
    # Crashes are expected, so print no traceback and write no core dump.
    faulthandler.disable()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(TIMEOUT_S)  # The default action of SIGALRM ends the process.
    on_abort = AbortCallback(lambda message: finish(_FAILED, abort_reason(message).encode()))
    ggml.ggml_set_abort_callback(on_abort)
    for backend in gpu_backends:  # No GPU driver works after a fork.
        ggml.ggml_backend_unload(backend)
    try:
        finish(0, msgspec.msgpack.encode(job()))
    except Exception as error:  # noqa: BLE001 (the parent raises it)
        finish(_FAILED, (str(error) or repr(error)).encode())
