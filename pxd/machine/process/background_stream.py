"""Keeps the daemon running while nobody reads its output.

A write to a full pipe, or to a terminal after Ctrl-S, blocks. In the event loop, that would stop
the whole node. The descriptors cannot be made non-blocking, because the shell shares them.
"""

import atexit
import io
import os
import select
import stat
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import TextIO

MAX_PENDING_BYTES = 1 << 20
EXIT_WAIT_S = 2.0
"""How long the last lines may delay the exit or the restart of the process."""


class BackgroundStream(io.TextIOBase):
    """Writes to a descriptor from a thread. It drops text once its reader is far behind."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._descriptor = stream.fileno()
        self._pending: deque[bytes] = deque()
        self._pending_bytes = 0
        self._num_dropped_lines = 0
        self._changed = threading.Condition()
        threading.Thread(target=self._write_pending, daemon=True).start()

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, text: str) -> int:
        with self._changed:
            if self._pending_bytes >= MAX_PENDING_BYTES:
                self._num_dropped_lines += text.count("\n")
                return len(text)
            gap = ""
            if self._num_dropped_lines:
                gap = f"[{self._num_dropped_lines} lines not shown; see `pxd logs`]\n"
                self._num_dropped_lines = 0
            data = (gap + text).encode(self._stream.encoding, errors="replace")
            self._pending.append(data)
            self._pending_bytes += len(data)
            self._changed.notify_all()
        return len(text)

    def wait_until_written(self, timeout_s: float) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: not self._pending_bytes, timeout_s)

    def _write_pending(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pending)
                data = self._pending.popleft()
            rest = data
            with suppress(OSError):  # The reader is gone, as after `pxd start | head`.
                while rest:
                    select.select([], [self._descriptor], [])  # It may be non-blocking.
                    rest = rest[os.write(self._descriptor, rest) :]
            with self._changed:
                self._pending_bytes -= len(data)
                self._changed.notify_all()


def write_output_in_background() -> None:
    """Replace stdout and stderr where they can block. Call this before the log is set up."""
    sys.stdout, sys.stderr = map(_unblock, (sys.stdout, sys.stderr))


def _unblock(stream: TextIO) -> TextIO | BackgroundStream:
    if not _can_block(stream):
        return stream
    background = BackgroundStream(stream)
    atexit.register(background.wait_until_written, EXIT_WAIT_S)
    return background


def _can_block(stream: TextIO | None) -> bool:
    try:
        return stream is not None and not stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    except io.UnsupportedOperation:
        return False  # It is in memory.
