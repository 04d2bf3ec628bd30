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
from collections.abc import Callable
from typing import NoReturn

import msgspec

from pxd.backends.llama_cpp.library import AbortCallback, find_gpus, format_abort_message, ggml
from pxd.executors.protocol import ExecutorError

TIMEOUT_S = 120
_MAX_REASON = 200
# The child's exit statuses.
_EXIT_OK = 0
_EXIT_JOB_FAILED = 1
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


def run_forked[ResultT](job: Callable[[], ResultT], result_type: type[ResultT]) -> ResultT:
    """Return the result of `job`, for which llama.cpp sees no GPU. It must use only one thread.

    Raises:
        JobFailed: The job has failed, and would fail again.
        ExecutorError: Its process was killed, or took too long.
    """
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
    with open(reader, "rb") as pipe:
        reply = pipe.read()
    _, wait_status = os.waitpid(pid, 0)
    status = os.waitstatus_to_exitcode(wait_status)  # negative for a signal
    if status == _EXIT_OK:
        return msgspec.msgpack.decode(reply, type=result_type)
    if status == _EXIT_JOB_FAILED:
        raise JobFailed(reply.decode(errors="replace")[:_MAX_REASON])
    if -status in _CRASH_SIGNALS:
        raise JobFailed(f"llama.cpp crashes with {signal.Signals(-status).name}")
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
        lambda message: finish(_EXIT_JOB_FAILED, format_abort_message(message).encode())
    )
    ggml.ggml_set_abort_callback(on_abort)
    for backend in gpu_backends:  # No GPU driver works after a fork.
        ggml.ggml_backend_unload(backend)
    try:
        finish(_EXIT_OK, msgspec.msgpack.encode(job()))
    except Exception as error:  # noqa: BLE001 (the parent raises it)
        finish(_EXIT_JOB_FAILED, (str(error) or repr(error)).encode())
