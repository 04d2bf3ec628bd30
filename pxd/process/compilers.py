"""Watches and limits the compilers that an executor starts for its kernels."""

import os
from contextlib import suppress

import psutil

from pxd import hardware

JOB_BYTES = 8 << 30
"""What nvcc takes for the largest files of FlashInfer's experts."""
_NAMES = frozenset({"cc1", "cc1plus", "cicc", "clang", "clang++", "cudafe++", "nvcc", "ptxas"})
_JOBS = "MAX_JOBS"
_USERS_JOBS = os.environ.get(_JOBS)


def limit_jobs(coming: int = 0) -> None:
    """Let SGLang and FlashInfer run as many compilers as fit into free memory, less `coming` bytes,
    unless the user has set a number. By default they run one on each core."""
    fitting = (hardware.memory_available() - coming) // JOB_BYTES
    os.environ[_JOBS] = _USERS_JOBS or str(max(1, min(fitting, os.cpu_count() or 1)))


class CompilerWatch:
    """Finds the compilers among the descendants of a process."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._descendants: list[psutil.Process] = []
        self._seconds: dict[int, float] = {}

    def have_worked(self) -> bool:
        """Whether one has begun, or used the processor, since the last call."""
        before, self._seconds = self._seconds, {}
        with suppress(psutil.Error):  # Any of them may end at any time.
            self._descendants = psutil.Process(self._pid).children(recursive=True)
        for process in self._descendants:
            with suppress(psutil.Error):
                if process.name() in _NAMES:
                    self._seconds[process.pid] = sum(process.cpu_times()[:2])
        return any(seconds != before.get(pid) for pid, seconds in self._seconds.items())

    def kill(self) -> None:
        """End the descendants that `have_worked` last saw. They would outlive their parent."""
        for process in self._descendants:
            with suppress(psutil.Error):
                process.kill()
