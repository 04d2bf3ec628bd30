"""Defines the errors of a step, as a `Nack` reports them."""

import errno
import os
import re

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
_DISK_FULL_PHRASES = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))
"""Python, compilers and native libraries all quote these system messages."""


class NotFinite(Exception):
    """The model computed NaN or infinity for these requests."""

    def __init__(self, what: str, request_ids: tuple[int, ...]) -> None:
        super().__init__(f"{what} of requests {request_ids} are not finite")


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


def mentions_full_disk(message: str) -> bool:
    return any(phrase in message for phrase in _DISK_FULL_PHRASES)
