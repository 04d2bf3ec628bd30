"""Decides when a worker that loads or encodes an image counts as hung."""

from contextlib import suppress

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


class LoadWatch:
    """Sees from outside that a load still reads. An engine may report nothing meanwhile: on Linux,
    llama.cpp reads a mapped file within one system call."""

    def __init__(self, pid: int, weight_bytes: int, progress: Progress) -> None:
        self._pid = pid
        self._weight_bytes = weight_bytes
        self._progress = progress
        self._at_start = self._measure()
        self._num_read = 0
        self._done = 0.0
        self._done_before_engine: float | None = None

    def report(self, done: float) -> None:
        """Pass on the engine's own progress. It fills the rest of the bar, which must keep moving
        if the weights have left the page cache, and are read again."""
        if self._done_before_engine is None:
            self._done_before_engine = self._done
        self._progress(done + (1 - done) * self._done_before_engine)

    def _measure(self) -> list[int]:
        """Return two counts of bytes. Memory may be full, and FUSE's reads count as no I/O."""
        counts = []
        with suppress(psutil.Error, OSError, AttributeError):  # macOS has no `io_counters`.
            process = psutil.Process(self._pid)
            counts.append(process.memory_info().rss)
            counts.append(process.io_counters().read_bytes)
        return counts

    def poll_progress(self) -> bool:
        """Return whether the worker has read more, and if so, report about how far it is."""
        counts = zip(self._measure(), self._at_start, strict=False)
        num_read = max((now - start for now, start in counts), default=0)
        if not self._num_read + MIN_READ_BYTES <= num_read <= MAX_REREADS * self._weight_bytes:
            return False
        self._num_read = num_read
        self._done = 0.9 * min(num_read / self._weight_bytes, 1)
        self._progress(self._done)
        return True
