"""Reads and appends to a job's output: a result on each line, in OpenAI's batch format."""

import fcntl
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

from pxd.api_types.inference import MAX_BODY
from pxd.bounds import DECODE_ERRORS
from pxd.cli.commands.batch.requests_file import ID_PREFIX, CustomId
from pxd.cli.options import CommandError, UsageError
from pxd.text import TextError, decode_utf8, encode_json_line
from pxd.views.messages import with_lines

_LINE_START = f'{{"id":"{ID_PREFIX}'.encode()
_LINE_END = b',"error":null}\n'
_PEEK_BYTES = 64 << 10
_ZEROS = re.compile(rb"\0+")


class ResultError(msgspec.Struct):
    code: str
    message: str


class ResultResponse(msgspec.Struct):
    status_code: int
    request_id: str
    body: msgspec.Raw


class Usage(msgspec.Struct):
    """The Responses API has the second name of each count."""

    prompt_tokens: int = 0
    input_tokens: int = 0
    completion_tokens: int = 0
    output_tokens: int = 0


class _Ending(msgspec.Struct):
    finish_reason: str | None = None
    reason: str | None = None


class Answer(msgspec.Struct):
    """What a job needs to know of a response's body."""

    model: str = ""
    """The model's own name, which the request may have abbreviated."""
    usage: Usage | None = None
    choices: list[_Ending] = []
    incomplete_details: _Ending | None = None

    @property
    def is_cut_off(self) -> bool:
        if self.incomplete_details:
            return self.incomplete_details.reason == "max_output_tokens"
        return any(choice.finish_reason == "length" for choice in self.choices)


class Result(msgspec.Struct):
    """A line of the output. A failure has both the node's `response` and an `error`, because
    readers of OpenAI's files look at the first, and readers of vLLM's at the second."""

    id: str
    custom_id: CustomId
    response: ResultResponse
    error: ResultError | None

    def read_answer(self) -> Answer:
        """Return an empty answer if the body is none."""
        try:
            return msgspec.json.decode(self.response.body, type=Answer)
        except DECODE_ERRORS:
            return Answer()


class ResultsFile:
    """An output that this process has locked. Read and `repair` it before appending to it."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        self.path = path
        self._file = file
        self._lacks_newline = False
        self._damaged_at: int | None = None
        """Where the first line begins that a crash has torn, or a power cut has left zeros in."""
        self._last_result_at = -1
        self._size = os.fstat(file.fileno()).st_size

    def close(self) -> None:
        self._file.close()

    def iter_results(self) -> Iterator[tuple[int, Result]]:
        """Yield each whole result with its line's number.

        Raises `UsageError` for anything in the file but results, and what a crash leaves of them.
        """
        return ((number, result) for number, _, result in self._iter_lines())

    def _iter_lines(self) -> Iterator[tuple[int, bytes, Result]]:
        self._file.seek(0)
        number = 0
        has_results = False
        first_doubtful = 0
        end = 0
        while data := self._read_line(is_known=has_results):
            number += 1
            start, end = end, self._file.tell()
            try:
                text = decode_utf8(data).strip()
                result = msgspec.json.decode(text, type=Result) if text else None
            except (TextError, *DECODE_ERRORS) as error:
                if isinstance(error, msgspec.ValidationError) or not _is_damaged(data):
                    raise self._refuse_line(first_doubtful or number) from error
                if self._damaged_at is None:
                    self._damaged_at = start
                # Many kinds of file have zeros, so something else must show that it is an output.
                if b"\0" in data.rstrip(b"\0") and not _has_part_of_result(data):
                    first_doubtful = first_doubtful or number
                continue
            self._lacks_newline = not data.endswith(b"\n")
            if result:
                has_results = True
                first_doubtful = 0
                self._last_result_at = start
                yield number, data, result
        if first_doubtful and not has_results:
            raise self._refuse_line(first_doubtful)

    def _read_line(self, *, is_known: bool) -> bytes:
        """Return the next line, with one zero for each run of them. A file of another kind may be
        huge and have no line breaks, so of that only a part is returned."""
        line = bytearray()
        while not line.endswith(b"\n") and (part := self._file.readline(_PEEK_BYTES)):
            if line.endswith(b"\0"):
                part = part.lstrip(b"\0")
            line += _ZEROS.sub(b"\0", part) if b"\0" in part else part
            is_known = is_known or ID_PREFIX.encode() in line
            if not is_known and len(line) >= (MAX_BODY if line.startswith(b"\0") else _PEEK_BYTES):
                break
        return bytes(line)

    def _refuse_line(self, number: int) -> UsageError:
        return self.refuse(f"its line {number} is not a result of `pxd batch`")

    def repair(self, is_unwanted: Callable[[Result], bool] | None = None) -> None:
        """Remove the damaged lines, and any unwanted ones. Raises `CommandError`."""
        damaged_at = self._damaged_at
        if is_unwanted or (damaged_at is not None and damaged_at < self._last_result_at):
            self._rewrite(is_unwanted or (lambda _: False))
        elif damaged_at is not None:
            self._size = self._file.truncate(damaged_at)  # This needs no space on the disk.
        self._damaged_at = None

    def _rewrite(self, is_unwanted: Callable[[Result], bool]) -> None:
        """A copy takes the file's place, so that a crash meanwhile loses nothing."""
        target = self.path.resolve()
        try:
            with ExitStack() as undo:
                descriptor, name = tempfile.mkstemp(".tmp", ".pxd-batch-", target.parent)
                os.close(descriptor)
                undo.callback(os.unlink, name)
                copy = undo.enter_context(_open_locked(Path(name)))
                shutil.copymode(target, name)
                for _, data, result in self._iter_lines():
                    if not is_unwanted(result):
                        copy.write(data.removesuffix(b"\n") + b"\n")
                copy.flush()
                os.fsync(copy.fileno())
                self._check_unchanged()
                os.replace(name, target)
                undo.pop_all()
        except OSError as error:
            raise self._write_error(error) from error
        self._file.close()
        self._file = copy
        self._size = os.fstat(copy.fileno()).st_size
        self._lacks_newline = False

    def refuse(self, why: str, remedy: str = "") -> UsageError:
        problem = f"{self.path} does not belong to this input: {why}"
        return UsageError(with_lines(problem, "Choose another output", remedy))

    def append(self, result: Result) -> None:
        """Write a line, whole or not at all. Raises `CommandError`."""
        data = encode_json_line(result)
        if self._lacks_newline:
            data = b"\n" + data
        descriptor = self._file.fileno()
        self._check_unchanged()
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
        """Make the results durable, and check that the path leads to them. Raises `CommandError`.

        A network file system may report a full disk only now.
        """
        self._check_unchanged()
        try:
            os.fsync(self._file.fileno())
        except OSError as error:
            raise self._write_error(error) from error

    def _check_unchanged(self) -> None:
        """An editor that saves the file drops the lines that were added since it read the file. It
        may keep the file that is open here as a backup."""
        opened = os.fstat(self._file.fileno())
        try:
            is_same_file = os.path.samestat(opened, self.path.stat())
        except OSError:
            is_same_file = False
        if not is_same_file or opened.st_size != self._size:
            raise CommandError(f"{self.path} was changed, moved or deleted during the job")

    def _write_error(self, error: OSError) -> CommandError:
        return CommandError(f"cannot write {self.path}: {error.strerror}")


def _is_damaged(data: bytes) -> bool:
    """Whether a line is what an interrupted `append` leaves, or has zeros in place of blocks that
    a power cut has kept from the disk."""
    written, zeros, _ = data.partition(b"\0")
    is_incomplete = bool(zeros) or not data.endswith(b"\n")
    return is_incomplete and _LINE_START.startswith(written[: len(_LINE_START)])


def _has_part_of_result(data: bytes) -> bool:
    return ID_PREFIX.encode() in data or data.endswith(_LINE_END)


def _open_locked(path: Path) -> BinaryIO:
    with ExitStack() as undo:
        file = undo.enter_context(path.open("a+b"))
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise UsageError(f"another `pxd batch` is writing {path}") from error
        undo.pop_all()
    return file


@contextmanager
def open_results(path: Path) -> Iterator[ResultsFile]:
    """Open or create an output, and lock it. Raises `UsageError` and `OSError`."""
    if str(path) == "-" or (path.exists() and not stat.S_ISREG(path.stat().st_mode)):
        raise UsageError(f"the output must be a file, from which a job can continue, not {path}")
    with closing(ResultsFile(path, _open_locked(path))) as results:
        yield results
