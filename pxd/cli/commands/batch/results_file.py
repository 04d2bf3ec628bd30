"""Reads and appends to a job's output: a result on each line, in OpenAI's batch format."""

import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

from pxd.bounds import DECODE_ERRORS
from pxd.cli.commands.batch.requests_file import ID_PREFIX
from pxd.cli.options import CommandError, UsageError
from pxd.text import TextError, decode_utf8, encode_json_line
from pxd.views.messages import with_lines

_LINE_START = f'{{"id":"{ID_PREFIX}'.encode()
_PEEK_BYTES = 64 << 10


class ResultError(msgspec.Struct):
    code: str
    message: str


class ResultResponse(msgspec.Struct):
    status_code: int
    request_id: str
    body: msgspec.Raw


class Result(msgspec.Struct):
    """A line of the output. A failure has both the node's `response` and an `error`, because
    readers of OpenAI's files look at the first, and readers of vLLM's at the second."""

    id: str
    custom_id: str
    response: ResultResponse
    error: ResultError | None


class ResultsFile:
    """An output that this process has locked. Read it to its end before appending to it."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        self.path = path
        self._file = file
        self._lacks_newline = False
        self._size = os.fstat(file.fileno()).st_size

    def iter_results(self) -> Iterator[tuple[int, Result]]:
        """Yield each result with its line's number, and then remove a line that a crash has torn.

        Raises `UsageError` for anything else in the file, and then changes nothing.
        """
        self._file.seek(0)
        number = 0
        while data := self._file.readline(_PEEK_BYTES):
            number += 1
            # A file of another kind may be huge, and have no line breaks.
            if not data.endswith(b"\n") and (number > 1 or ID_PREFIX.encode() in data):
                data += self._file.readline()
            try:
                text = decode_utf8(data).strip()
                result = msgspec.json.decode(text, type=Result) if text else None
            except (TextError, *DECODE_ERRORS) as error:
                is_foreign = isinstance(error, msgspec.ValidationError)
                if is_foreign or not _is_torn(data, is_first=number == 1):
                    raise self.refuse(
                        f"its line {number} is not a result of `pxd batch`"
                    ) from error
                self._size = self._file.truncate(self._size - len(data))
                return
            self._lacks_newline = not data.endswith(b"\n")
            if result:
                yield number, result

    def refuse(self, why: str, remedy: str = "") -> UsageError:
        problem = f"{self.path} does not belong to this input: {why}"
        return UsageError(with_lines(problem, "Choose another output", remedy))

    def append(self, result: Result) -> None:
        """Write a line, whole or not at all. Raises `CommandError`."""
        data = encode_json_line(result)
        if self._lacks_newline:
            data = b"\n" + data
        descriptor = self._file.fileno()
        before = os.fstat(descriptor)
        # An editor that saves the file drops the lines that were added since it read the file.
        if not before.st_nlink or before.st_size != self._size:
            raise CommandError(f"{self.path} was changed or deleted during the job")
        size = self._size + len(data)
        try:
            while data:
                data = data[os.write(descriptor, data) :]
        except OSError as error:
            with suppress(OSError):  # If this fails too, the next run removes the torn line.
                os.ftruncate(descriptor, self._size)
            raise self._write_error(error) from error
        self._size = size
        self._lacks_newline = False

    def sync(self) -> None:
        """Make the results durable. A network file system may report a full disk only now."""
        try:
            os.fsync(self._file.fileno())
        except OSError as error:
            raise self._write_error(error) from error

    def _write_error(self, error: OSError) -> CommandError:
        return CommandError(f"cannot write {self.path}: {error.strerror}")


def _is_torn(data: bytes, *, is_first: bool) -> bool:
    """Whether `data` is what an interrupted `append` leaves. After a power cut, it ends in NULs."""
    written = data.rstrip(b"\0")
    if data.endswith(b"\n") or (is_first and not written):
        return False
    return _LINE_START.startswith(written[: len(_LINE_START)])


@contextmanager
def open_results(path: Path) -> Iterator[ResultsFile]:
    """Open or create an output, and lock it. Raises `UsageError` and `OSError`."""
    if str(path) == "-" or (path.exists() and not stat.S_ISREG(path.stat().st_mode)):
        raise UsageError(f"the output must be a file, from which a job can continue, not {path}")
    with path.open("a+b") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise UsageError(f"another `pxd batch` is writing {path}") from error
        yield ResultsFile(path, file)
