"""Writes the daemon's log to a file of bounded size, and reads it, also while it is written.

A full file is copied to `NAME.1` and emptied, as by logrotate's `copytruncate`. Renaming it would
not do: a daemon in the background and its children have it open as their stderr.

A reader follows the log by passing the `end` of each chunk to its next query. A position names its
file by content rather than by path, so it stays valid when that content moves to `NAME.1`.
"""

import contextlib
import logging
import os
import zlib
from pathlib import Path
from typing import Annotated

import msgspec

MAX_BYTES = 4 << 20
"""The size limit of the log file, and of its rotated copy."""
CHUNK_BYTES = 128 << 10
MAX_LINES = 1_000_000
_NO_FILE = 0
"""The id of a missing file. It is also the checksum of an empty one."""


class LogFileHandler(logging.Handler):
    """Appends to `path`. On a full disk it drops lines, and later logs how many."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        self._num_lost_lines = 0

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = self.format(record)
            if self._num_lost_lines:
                message = f"{self._num_lost_lines} lines could not be written to this file"
                gap = logging.LogRecord(__name__, logging.WARNING, "", 0, message, None, None)
                text = f"{self.format(gap)}\n{text}"
            self._append(f"{text}\n".encode(errors="replace"))
            self._num_lost_lines = 0
        except OSError:
            self._num_lost_lines += 1
        except Exception:  # noqa: BLE001 - reported as by all handlers of `logging`
            self.handleError(record)

    def _append(self, data: bytes) -> None:
        with open(self._path, "a+b", buffering=0, opener=_open_private) as file:
            if file.tell() + len(data) > MAX_BYTES:
                # If the disk has no space for the copy, drop the old lines rather than the new
                # ones.
                with contextlib.suppress(OSError):
                    _copy_to_rotated_file(self._path)
                file.truncate(0)
            size = file.seek(0, os.SEEK_END)
            if file.write(data) < len(data):
                # Leave no partial line.
                file.truncate(size)
                raise OSError("the disk is full")


class LogPosition(msgspec.Struct, frozen=True):
    """A position in the log.

    `file` identifies the file by a checksum of its first line, which survives a rotation.
    `offset` is in bytes.
    """

    file: int = _NO_FILE
    offset: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)] = 0


class LogQuery(msgspec.Struct, frozen=True):
    """Asks for what follows `after`, or without that, for the `last` lines."""

    last: Annotated[int, msgspec.Meta(ge=0, le=MAX_LINES)] = 0
    after: LogPosition | None = None


class LogChunk(msgspec.Struct, frozen=True):
    """Whole lines of the log, unescaped. `more` is true if there is more to read at `end`."""

    text: Annotated[str, msgspec.Meta(max_length=CHUNK_BYTES + 1)]
    end: LogPosition
    more: bool = False


def read_log(path: Path, query: LogQuery) -> LogChunk:
    """Read up to `CHUNK_BYTES`. A missing file counts as empty. Raises `OSError`."""
    start = query.after or _find_last_lines(path, query.last)
    current_file_id = _read_file_id(path)
    if start.file == current_file_id:
        return _read_chunk(path, start)
    if start.file != _NO_FILE and start.file == _read_file_id(_rotated_path(path)):
        # The position is in the rotated copy. Finish that, then go on with the current file.
        chunk = _read_chunk(_rotated_path(path), start)
        end = chunk.end if chunk.more else LogPosition(current_file_id)
        return LogChunk(chunk.text, end, more=True)
    # The position's file no longer exists, so start at the top of the current one.
    return _read_chunk(path, LogPosition(current_file_id))


def _rotated_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.1")


def _copy_to_rotated_file(path: Path) -> None:
    with open(_rotated_path(path), "wb", opener=_open_private) as copy:
        _, tail = _read_tail(path)
        copy.write(tail)


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _read_file_id(path: Path) -> int:
    """Return the checksum of the file's first line, or `_NO_FILE`."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        return zlib.crc32(file.readline(256))
    return _NO_FILE


def _read_tail(path: Path) -> tuple[int, bytes]:
    """Return (offset, data) of the last `MAX_BYTES`. Earlier versions wrote larger files."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        offset = file.seek(max(0, size - MAX_BYTES))
        return offset, file.read(MAX_BYTES)
    return 0, b""


def _find_last_lines(path: Path, num_lines: int) -> LogPosition:
    """Return where the last `num_lines` lines begin, which may be in the rotated copy."""
    start = LogPosition()
    for file_path in (path, _rotated_path(path)):
        offset, data = _read_tail(file_path)
        if data:
            # N lines begin after the (N + 1)th newline from the end, since each ends with one.
            before, *tail_lines = data.rsplit(b"\n", num_lines + 1)
            if len(tail_lines) > num_lines:
                return LogPosition(_read_file_id(file_path), offset + len(before) + 1)
            # This file has too few lines. Take all of it, and the rest from the older one.
            start = LogPosition(_read_file_id(file_path), offset)
            num_lines -= len(tail_lines)
    return start


def _read_chunk(path: Path, start: LogPosition) -> LogChunk:
    data = b""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        file.seek(start.offset)
        data = file.read(CHUNK_BYTES)
    more = len(data) == CHUNK_BYTES
    # Drop a last line that is incomplete, unless it fills the whole chunk.
    whole_lines = data[: data.rfind(b"\n") + 1]
    if whole_lines or not more:
        data = whole_lines
    end = LogPosition(start.file, start.offset + len(data))
    return LogChunk(data.decode(errors="replace"), end, more)
