"""Runs a job in a forked process, since llama.cpp aborts on headers that it does not expect.

The child writes one reply to a pipe, and its exit status says what that is: the result as msgpack
or an error message. A crash also counts as a failure of the job. Any other end,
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
from typing import NamedTuple, NoReturn, TypeVar

import msgspec

from pxd.executors.llama_cpp.library import AbortCallback, find_gpus, format_abort_message, ggml
from pxd.executors.protocol import ExecutorError, ModelRefused

ResultT = TypeVar("ResultT")

TIMEOUT_S = 120
MAX_PROCESSES = 4
_MAX_REASON = 200
# The child's exit statuses.
_EXIT_OK = 0
_EXIT_JOB_FAILED = 1
_EXIT_LIBRARY_FAILED = 2
_CRASH_SIGNALS = (
    signal.SIGABRT,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGSEGV,
    signal.SIGTRAP,
)


class JobFailed(Exception):
    """The job has raised an exception, or llama.cpp has crashed."""


class LibraryFailed(JobFailed):
    """llama.cpp itself has refused the model, aborted or crashed."""


class _Child(NamedTuple):
    pid: int
    reply_fd: int  # the read end of its pipe


class _ChildExit(NamedTuple):
    status: int  # negative for a signal
    reply: bytes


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
    running: deque[_Child] = deque()  # oldest first
    exits: list[_ChildExit] = []  # in the order of `jobs`
    try:
        for job in jobs:
            if len(running) == max_running:
                exits.append(_wait_for_child(running.popleft()))
            running.append(_fork_child(job))
    finally:
        exits += [_wait_for_child(child) for child in running]
    return [_decode_reply(ended.status, ended.reply, result_type) for ended in exits]


def _fork_child(job: Callable[[], object]) -> _Child:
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
            os._exit(_EXIT_JOB_FAILED)  # The child must never return into the parent's code.
    os.close(writer)
    return _Child(pid, reader)


def _wait_for_child(child: _Child) -> _ChildExit:
    with open(child.reply_fd, "rb") as pipe:
        reply = pipe.read()
    _, wait_status = os.waitpid(child.pid, 0)
    return _ChildExit(os.waitstatus_to_exitcode(wait_status), reply)


def _decode_reply(status: int, reply: bytes, result_type: type[ResultT]) -> ResultT | JobFailed:
    if status == _EXIT_OK:
        return msgspec.msgpack.decode(reply, type=result_type)
    reason = reply.decode(errors="replace")[:_MAX_REASON]
    if status == _EXIT_JOB_FAILED:
        return JobFailed(reason)
    if status == _EXIT_LIBRARY_FAILED:
        return LibraryFailed(reason)
    if -status in _CRASH_SIGNALS:
        return LibraryFailed(f"llama.cpp crashes with {signal.Signals(-status).name}")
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
    on_abort = AbortCallback(
        lambda message: finish(_EXIT_LIBRARY_FAILED, format_abort_message(message).encode())
    )
    ggml.ggml_set_abort_callback(on_abort)
    for backend in gpu_backends:  # No GPU driver works after a fork.
        ggml.ggml_backend_unload(backend)
    try:
        finish(_EXIT_OK, msgspec.msgpack.encode(job()))
    except ModelRefused as error:
        finish(_EXIT_LIBRARY_FAILED, str(error).encode())
    except Exception as error:  # noqa: BLE001 (the parent raises it)
        finish(_EXIT_JOB_FAILED, (str(error) or repr(error)).encode())
