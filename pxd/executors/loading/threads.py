"""Adapts a library's thread count to CPU contention, to avoid slowdowns on a busy machine.

The threads of one operation wait for each other. If other programs keep one of them from running,
all wait for it, thousands of times per step.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

MAX_WAITING = 0.25
"""How long threads may wait for a core, per second of processor time, on a calm machine."""
WINDOW_S = 0.1
"""The processor time per thread between two adjustments."""
MAX_BACKOFF = 256
"""The max number of windows without contention before more threads are tried again."""


class ThreadCount:
    """Starts with one thread, doubles the count while there is no contention, and halves it when
    there is."""

    def __init__(self, max_threads: int) -> None:
        self.num_threads = 1
        self._max_threads = max_threads
        self._backoff = 1  # how many calm windows it takes to double the count
        self._calm = 0  # calm windows in a row
        # The totals of processor time and of waiting for a core, at the last `learn`.
        self.seconds = 0.0
        self._waited = 0.0
        self.is_fixed = False  # true within `fixed`

    def half(self) -> "ThreadCount":
        """A new count that begins with half of all threads, which a busy machine can spare."""
        count = ThreadCount(self._max_threads)
        count.num_threads = max(1, self._max_threads // 2)
        return count

    @contextmanager
    def fixed(self) -> Iterator[None]:
        """Use half of all threads within this context, and learn nothing.

        This is for health checks: rounding may depend on the count, and contention while a stage is
        idle must not slow its next step.
        """
        previous = self.num_threads
        self.num_threads = self.half().num_threads
        self.is_fixed = True
        try:
            yield
        finally:
            self.num_threads = previous
            self.is_fixed = False

    def learn(self, waited: float, seconds: float) -> None:
        """Adjust the count, given the total seconds that threads have `waited` and have run."""
        disturbed = waited - self._waited > MAX_WAITING * (seconds - self.seconds)
        self._waited = waited
        self.seconds = seconds
        self._calm = 0 if disturbed else self._calm + 1
        if disturbed and self.num_threads > 1:
            # Each failed attempt with more threads delays the next one.
            self._backoff = min(2 * self._backoff, MAX_BACKOFF)
            self.num_threads //= 2
        elif self._calm >= self._backoff:
            self._calm = 0
            if self.num_threads == self._max_threads:
                self._backoff = 1
            self.num_threads = min(2 * self.num_threads, self._max_threads)


@contextmanager
def adapted(count: ThreadCount, set_threads: Callable[[int], None]) -> Iterator[None]:
    """Compute with `count`'s threads within this context, and adjust the count afterwards."""
    set_threads(count.num_threads)
    yield
    seconds = time.process_time()
    if not count.is_fixed and seconds >= count.seconds + WINDOW_S * count.num_threads:
        count.learn(waited_for_cores(), seconds)


def waited_for_cores() -> float:
    """The seconds in which this process's threads could have run, but did not. Linux only.

    Context switches would not do: threads also pause whenever they have nothing to compute.
    """
    waited_ns = 0
    for thread in Path("/proc/self/task").glob("*"):
        with suppress(OSError):  # The thread has ended, or the kernel does not count.
            # The second field is the time spent waiting on a run queue.
            waited_ns += int((thread / "schedstat").read_bytes().split()[1])
    return waited_ns / 1e9
