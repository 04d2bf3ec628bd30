"""Decides when a worker that loads or encodes an image counts as hung."""

import operator
from contextlib import suppress
from typing import NamedTuple

import psutil

from pxd.executors.protocol import Progress

MIN_IMAGE_S = 300.0
MAX_IMAGE_S = 1800.0
IMAGE_TOKEN_S = 1.0

MIN_READ_BYTES = 1 << 20
MAX_REREADS = 8
"""A load that reads its weights more often than this is thrashing."""


def image_timeout_s(tokens: int) -> float:
    """The seconds that encoding an image may take. On two idle cores, SmolVLM takes 0.06 s for each
    of its `tokens`."""
    return min(MIN_IMAGE_S + IMAGE_TOKEN_S * tokens, MAX_IMAGE_S)


class _Counts(NamedTuple):
    """A process's bytes. No one count will do: memory may be full, and FUSE uses no disk."""

    resident: int = 0
    """This shows only that it is alive, since llama.cpp faults its buffers in before it reads."""
    mapped: int = 0
    from_disk: int = 0
    from_files: int = 0


class LoadWatch:
    """Sees from outside that a load still reads. An engine may report nothing meanwhile: on Linux,
    llama.cpp reads a mapped file within one system call."""

    def __init__(self, pid: int, weight_bytes: int, progress: Progress) -> None:
        self._pid = pid
        self._weight_bytes = weight_bytes
        self._progress = progress
        self._at_start = self._measure()
        self._touched = 0
        self._done = 0.0
        self._done_before_engine: float | None = None

    def report(self, done: float) -> None:
        """Pass on the engine's own progress. It fills the rest of the bar, which must keep moving
        if the weights have left the page cache, and are read again."""
        if self._done_before_engine is None:
            self._done_before_engine = self._done
        self._progress(done + (1 - done) * self._done_before_engine)

    def _measure(self) -> _Counts:
        counts = _Counts()
        # macOS has no `io_counters`, nor has a Linux kernel without I/O accounting.
        with suppress(psutil.Error, OSError, AttributeError):
            process = psutil.Process(self._pid)
            memory = process.memory_info()
            counts = _Counts(resident=memory.rss, mapped=memory.rss)
            io = process.io_counters()
            counts = _Counts(memory.rss, memory.shared, io.read_bytes, io.read_chars)
        return counts

    def poll_progress(self) -> bool:
        """Return whether the worker has got further, and if so, report about how far it is."""
        growth = _Counts(*map(operator.sub, self._measure(), self._at_start))
        num_touched = max(growth)
        if not self._touched + MIN_READ_BYTES <= num_touched <= MAX_REREADS * self._weight_bytes:
            return False
        self._touched = num_touched
        num_read = max(growth.mapped, growth.from_disk, growth.from_files)
        self._done = max(self._done, 0.9 * min(num_read / self._weight_bytes, 1))
        self._progress(self._done)
        return True
