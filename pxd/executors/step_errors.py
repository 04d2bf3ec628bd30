"""Defines the errors of an engine's work, and tells their kinds apart."""

import errno
import re

from pxd.executors.protocol import ExecutorError
from pxd.wire import NackCode

_OUT_OF_MEMORY_PHRASES = (
    "malloc",
    "out of memory",
    "unable to allocate",
    "insufficient memory",
    "can't allocate memory",
    "not enough memory",
    "llama_decode returned 1:",  # The KV cache has no room for the batch.
)
"""The engines raise a plain `RuntimeError` with the message of whichever allocator failed."""
_HEAP_CORRUPTION = re.compile(r"malloc(\(\))?: (?!.*allocate)")
"""glibc and macOS begin so when they abort a process whose heap is damaged."""


class DiskFull(ExecutorError):
    """A load has failed for lack of disk space."""


class NotFinite(Exception):
    """The model computed NaN or infinity for these requests."""

    def __init__(self, what: str, request_ids: tuple[int, ...]) -> None:
        super().__init__(f"{what} of requests {request_ids} are not finite")
        self.request_ids = request_ids


def classify_step_error(error: Exception) -> NackCode:
    if isinstance(error, NotFinite):
        return "not-finite"
    return "out-of-memory" if is_out_of_memory(error) else "executor-failed"


def is_out_of_memory(error: Exception) -> bool:
    if isinstance(error, MemoryError):
        return True
    return isinstance(error, RuntimeError) and mentions_out_of_memory(str(error))


def mentions_out_of_memory(message: str) -> bool:
    text = _HEAP_CORRUPTION.sub("", message.lower())
    return any(phrase in text for phrase in _OUT_OF_MEMORY_PHRASES)


def is_disk_full(error: BaseException | None) -> bool:
    """Whether an error, or one that has caused it, is a full disk's."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            return True
        error = error.__cause__
    return False
