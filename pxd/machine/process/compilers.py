"""Watches and limits the compilers that an executor starts for its kernels.

GPU engines compile kernels when they first need them. That takes much memory, and makes the
executor process look hung. `limit_compile_jobs` bounds the memory, and `CompilerWatch` shows that
there is progress.
"""

import os
from contextlib import suppress

import psutil

from pxd.machine import hardware

BYTES_PER_JOB = 8 << 30
"""The memory that nvcc needs for the largest of FlashInfer's MoE kernels."""
_COMPILER_NAMES = frozenset(
    {"cc1", "cc1plus", "cicc", "clang", "clang++", "cudafe++", "nvcc", "ptxas"}
)
_JOBS_VARIABLE = "MAX_JOBS"
_USERS_JOBS = os.environ.get(_JOBS_VARIABLE)
"""Read at import, before `limit_compile_jobs` overwrites the variable."""


def limit_compile_jobs(reserved_bytes: int = 0) -> None:
    """Limit SGLang and FlashInfer to as many parallel compilers as fit into free memory.

    By default they run one per core. `reserved_bytes` are about to be allocated for
    something else. A `MAX_JOBS` that the user has set wins.
    """
    num_fitting = (hardware.memory_available() - reserved_bytes) // BYTES_PER_JOB
    num_cores = os.cpu_count() or 1
    num_jobs = max(1, min(num_fitting, num_cores))
    os.environ[_JOBS_VARIABLE] = _USERS_JOBS or str(num_jobs)


class CompilerWatch:
    """Finds the compilers among the descendants of a process."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._descendants: list[psutil.Process] = []
        self._cpu_seconds: dict[int, float] = {}
        """The CPU time of each compiler at the last check, by process id."""

    def poll_progress(self) -> bool:
        """Return whether a compiler has started or used CPU time since the last call."""
        before = self._cpu_seconds
        self._cpu_seconds = {}
        with suppress(psutil.Error):  # Any of them may end at any time.
            self._descendants = psutil.Process(self._pid).children(recursive=True)
        for process in self._descendants:
            with suppress(psutil.Error):
                if process.name() in _COMPILER_NAMES:
                    times = process.cpu_times()
                    self._cpu_seconds[process.pid] = times.user + times.system
        return any(seconds != before.get(pid) for pid, seconds in self._cpu_seconds.items())

    def kill(self) -> None:
        """End the descendants that `poll_progress` last saw. They would outlive their parent."""
        for process in self._descendants:
            with suppress(psutil.Error):
                process.kill()
