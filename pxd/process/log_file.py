"""Writes the daemon's log to a file of bounded size, and reads it, also while it is written.

A full file is copied to `NAME.1` and emptied, as by logrotate's `copytruncate`. Renaming it would
not do: a daemon in the background and its children have it open as their stderr.
"""

import contextlib
import logging
import os
import zlib
from pathlib import Path
from typing import Annotated

import msgspec

MAX_BYTES = 4 << 20
"""Of each of the two files."""
CHUNK_BYTES = 128 << 10
MAX_LINES = 1_000_000


class LogFileHandler(logging.Handler):
    """Appends to `path`. Lines that the disk does not take are counted, and nothing else fails."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        self._lost = 0

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = self.format(record)
            if self._lost:
                words = f"{self._lost} lines could not be written to this file"
                gap = logging.LogRecord("pxd.node", logging.WARNING, "", 0, words, None, None)
                text = f"{self.format(gap)}\n{text}"
            self._append(f"{text}\n".encode(errors="replace"))
            self._lost = 0
        except OSError:
            self._lost += 1
        except Exception:  # noqa: BLE001 - reported as by all handlers of `logging`
            self.handleError(record)

    def _append(self, data: bytes) -> None:
        with open(self._path, "a+b", buffering=0, opener=_private) as file:
            if file.tell() + len(data) > MAX_BYTES:
                # Without space for the copy, new lines are worth more than old ones.
                with (
                    contextlib.suppress(OSError),
                    open(_older(self._path), "wb", opener=_private) as copy,
                ):
                    copy.write(_last_bytes(self._path)[1])
                file.truncate(0)
            size = file.seek(0, os.SEEK_END)
            if file.write(data) < len(data):
                file.truncate(size)
                raise OSError("the disk is full")


class LogPosition(msgspec.Struct, frozen=True):
    """A byte of the log. `file` is a checksum of its file's first line, which survives a
    rotation."""

    file: int = 0
    offset: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)] = 0


class LogQuery(msgspec.Struct, frozen=True):
    """Asks for what follows `after`, or without that, for the `last` lines."""

    last: Annotated[int, msgspec.Meta(ge=0, le=MAX_LINES)] = 0
    after: LogPosition | None = None


class LogChunk(msgspec.Struct, frozen=True):
    """Whole lines, which may hold any character. `more` says that others follow `end` already."""

    text: Annotated[str, msgspec.Meta(max_length=CHUNK_BYTES + 1)]
    end: LogPosition
    more: bool = False


def read_log(path: Path, query: LogQuery) -> LogChunk:
    """Read up to `CHUNK_BYTES`. A missing file counts as empty. Raises `OSError`."""
    start = query.after or _start_of_last(path, query.last)
    newest = _identify(path)
    if start.file and start.file != newest and start.file == _identify(_older(path)):
        chunk = _read(_older(path), start)
        return LogChunk(chunk.text, chunk.end if chunk.more else LogPosition(newest), more=True)
    return _read(path, start if start.file == newest else LogPosition(newest))


def _older(path: Path) -> Path:
    return path.with_name(f"{path.name}.1")


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _identify(path: Path) -> int:
    """0 for a file without a line."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        return zlib.crc32(file.readline(256))
    return 0


def _last_bytes(path: Path) -> tuple[int, bytes]:
    """The last `MAX_BYTES`, and their offset. Earlier versions of pxd wrote without a limit."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        offset = file.seek(max(0, file.seek(0, os.SEEK_END) - MAX_BYTES))
        return offset, file.read(MAX_BYTES)
    return 0, b""


def _start_of_last(path: Path, lines: int) -> LogPosition:
    start = LogPosition()
    for each in (path, _older(path)):
        offset, data = _last_bytes(each)
        if data:
            before, *found = data.rsplit(b"\n", lines + 1)
            if len(found) > lines:
                return LogPosition(_identify(each), offset + len(before) + 1)
            start, lines = LogPosition(_identify(each), offset), lines - len(found)
    return start


def _read(path: Path, start: LogPosition) -> LogChunk:
    data = b""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        file.seek(start.offset)
        data = file.read(CHUNK_BYTES)
    more = len(data) == CHUNK_BYTES
    # The last line may still be being written.
    data = data[: data.rfind(b"\n") + 1] or (data if more else b"")
    end = LogPosition(start.file, start.offset + len(data))
    return LogChunk(data.decode(errors="replace"), end, more)
