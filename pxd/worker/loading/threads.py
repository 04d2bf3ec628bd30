"""Adapts a library's thread count to CPU contention, to avoid slowdowns on a busy machine.

The threads of one operation wait for each other. If other programs keep one of them from running,
all wait for it, thousands of times per step.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

MAX_WAIT_RATIO = 0.25
"""How long threads may wait for a core, per second of processor time, on a quiet machine."""
WINDOW_S = 0.1
"""The processor time per thread between two adjustments."""
MIN_CONTENDED_WINDOWS = 2
"""Contention counts once it lasts for this many windows in a row. A single one is often pxd's own
daemon, which still tokenizes the request's other texts."""
MAX_BACKOFF = 256
"""The max number of windows without contention before more threads are tried again."""


class ThreadCount:
    """Starts with all threads, halves the count when contention lasts, and doubles it again once
    there is none.

    A cautious start would slow the first prompt on every quiet machine, and spare a busy one
    little: only an attempt shows that more threads are too many.
    """

    def __init__(self, max_threads: int) -> None:
        self.num_threads = max_threads
        self._max_threads = max_threads
        self._backoff = 1  # how many quiet windows it takes to double the count
        self._num_quiet_windows = 0  # quiet windows in a row
        self._num_contended_windows = 0  # likewise
        # The totals of processor time and of waiting for a core, at the last `adjust`.
        self.last_cpu_s = 0.0
        self._last_wait_s = 0.0
        self.is_fixed = False  # true within `fixed`

    @contextmanager
    def fixed(self) -> Iterator[None]:
        """Use half of all threads within this context, and learn nothing.

        This is for health checks: rounding may depend on the count, and contention while a stage is
        idle must not slow its next step.
        """
        previous = self.num_threads
        self.num_threads = max(1, self._max_threads // 2)
        self.is_fixed = True
        try:
            yield
        finally:
            self.num_threads = previous
            self.is_fixed = False

    def adjust(self, waited: float, seconds: float) -> None:
        """Adjust the count, given the total seconds that threads have `waited` and have run."""
        is_contended = waited - self._last_wait_s > MAX_WAIT_RATIO * (seconds - self.last_cpu_s)
        self._last_wait_s = waited
        self.last_cpu_s = seconds
        self._num_quiet_windows = 0 if is_contended else self._num_quiet_windows + 1
        self._num_contended_windows = self._num_contended_windows + 1 if is_contended else 0
        if self._num_contended_windows >= MIN_CONTENDED_WINDOWS and self.num_threads > 1:
            # Each failed attempt with more threads delays the next one.
            self._backoff = min(2 * self._backoff, MAX_BACKOFF)
            self.num_threads //= 2
        elif self._num_quiet_windows >= self._backoff:
            self._num_quiet_windows = 0
            if self.num_threads == self._max_threads:
                self._backoff = 1
            self.num_threads = min(2 * self.num_threads, self._max_threads)


@contextmanager
def adaptive_threads(count: ThreadCount, set_threads: Callable[[int], None]) -> Iterator[None]:
    """Compute with `count`'s threads within this context, and adjust the count afterwards."""
    set_threads(count.num_threads)
    yield
    seconds = time.process_time()
    if not count.is_fixed and seconds >= count.last_cpu_s + WINDOW_S * count.num_threads:
        count.adjust(read_run_queue_wait_s(), seconds)


def read_run_queue_wait_s() -> float:
    """The seconds in which this process's threads could have run, but did not. Linux only.

    Context switches would not do: threads also pause whenever they have nothing to compute.
    """
    waited_ns = 0
    for thread in Path("/proc/self/task").glob("*"):
        with suppress(OSError):  # The thread has ended, or the kernel does not count.
            # The second field is the time spent waiting on a run queue.
            waited_ns += int((thread / "schedstat").read_bytes().split()[1])
    return waited_ns / 1e9
