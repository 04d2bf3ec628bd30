"""Adapts PyTorch's thread count to CPU contention, to avoid slowdowns on a busy machine.

The threads of one operation wait for each other. If other programs keep one of them from running,
all wait for it, thousands of times per step.
"""

import resource
from collections.abc import Iterator
from contextlib import contextmanager

import torch

MOST_SWITCHES = 800
"""How often per second of processor time threads pause on a machine that does little else."""
WINDOW_S = 0.1
"""The processor time after which to judge."""
MOST_PATIENCE = 256


class ThreadCount:
    """Begins with one thread, tries twice as many after a calm time, and halves them when they are
    disturbed."""

    def __init__(self, most: int) -> None:
        self.now, self._most = 1, most
        self._patience, self._calm = 1, 0
        self._switches, self._seconds = 0, 0.0

    def learn(self, switches: int, seconds: float) -> None:
        """Take into account how often threads paused in `seconds` of processor time."""
        self._switches += switches
        self._seconds += seconds
        if self._seconds < WINDOW_S:
            return
        disturbed = self._switches > MOST_SWITCHES * self._seconds
        self._switches, self._seconds = 0, 0.0
        self._calm = 0 if disturbed else self._calm + 1
        if disturbed and self.now > 1:
            # The more often more threads were too many, the later they are tried again.
            self._patience = min(2 * self._patience, MOST_PATIENCE)
            self.now //= 2
        elif self._calm >= self._patience:
            self._calm = 0
            if self.now == self._most:
                self._patience = 1
            self.now = min(2 * self.now, self._most)


@contextmanager
def adapted(count: ThreadCount) -> Iterator[None]:
    """Compute with so many threads meanwhile, and learn from it."""
    if torch.get_num_threads() != count.now:
        torch.set_num_threads(count.now)
    before = resource.getrusage(resource.RUSAGE_SELF)
    yield
    after = resource.getrusage(resource.RUSAGE_SELF)
    count.learn(
        after.ru_nivcsw + after.ru_nvcsw - before.ru_nivcsw - before.ru_nvcsw,
        after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime,
    )
