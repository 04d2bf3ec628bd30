"""Splits weight files into chunks, which are transferred and verified separately."""

import errno
import hashlib
import logging
import os
import threading
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterator
from contextlib import contextmanager
from itertools import groupby, pairwise
from pathlib import Path
from typing import NamedTuple

from pxd.models.store.containment import SIDE_DIRECTORY as SIDE_DIRECTORY
from pxd.models.store.containment import is_linked
from pxd.models.store.disk_usage import punch_hole
from pxd.models.store.stamps import FileStamp, VerifiedMark, file_stamp
from pxd.models.store.weight_digests import file_digests
from pxd.settings import GGUF
from pxd.weights import gguf, safetensors

log = logging.getLogger("pxd.models")

CHUNK_BYTES = 256 << 10
DIGEST_BYTES = 32

_UNKNOWN = bytes(DIGEST_BYTES)
_writing = threading.Lock()
"""One lock for all files, because several `ChunkedFile`s may refer to the same file."""


class MissingData(Exception):
    """This node does not have the requested data."""


class DamagedChunk(MissingData):
    """The requested data differs from its digest. The message names it."""


class Chunk(NamedTuple):
    file: str
    number: int


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    return hashlib.blake2b(data, digest_size=DIGEST_BYTES).digest()


def tensor_spans(path: Path) -> dict[str, tuple[int, int]]:
    """Return the byte range [begin, end) of each tensor of a safetensors or GGUF file, with its
    padding and in file order. Raises `ModelError` and `OSError`."""
    if path.suffix == GGUF:
        begins = {name: tensor.offset for name, tensor in gguf.read_header(path).tensors.items()}
    else:
        header = safetensors.read_header(path)
        data_start = safetensors.data_offset(header, path.stat().st_size)
        ordered = sorted(header, key=lambda name: header[name].data_offsets)
        begins = {name: data_start + header[name].data_offsets[0] for name in ordered}
    return dict(zip(begins, pairwise((*begins.values(), path.stat().st_size)), strict=True))


def is_filled(path: Path) -> bool:
    """Return whether pxd fills a weights file with chunks from other nodes or the hub."""
    return (path.parent / SIDE_DIRECTORY).is_dir() and not is_linked(path)


class ChunkedFile:
    """A weights file with `count` chunks after the `header_size` bytes of its header.

    Every tensor is cut separately, so a stage needs no byte of other stages' tensors. A journal
    holds the digest of each chunk, or zeros if it is unknown. In a directory that pxd fills, a
    chunk with an unknown digest is missing. A mark beside the journal says that the file matched
    all known digests; only what this class writes keeps it valid.

    Methods block. They raise `ModelError` for a damaged file, and OSError.
    """

    def __init__(self, path: Path, digests: Path | None = None) -> None:
        """`digests` is a directory for the journals of files that pxd did not create."""
        self._spans = tensor_spans(path)
        self.path = path
        self._stat = path.stat()
        self.size = self._stat.st_size
        self.header_size = min((begin for begin, _ in self._spans.values()), default=self.size)
        # Chunk n is [offsets[n], offsets[n + 1]).
        self._offsets = array("Q")
        for begin, end in self._spans.values():
            self._offsets.extend(range(begin, end, CHUNK_BYTES))
        self.count = len(self._offsets)
        self._offsets.append(self.size)
        self._filled = is_filled(path)
        if digests and not self._filled:
            self._journal = digests / _key(path)
        else:
            self._journal = journal_path(path)
        self._mark = VerifiedMark(self._journal.with_name(f"{self._journal.name}.verified"))
        known = self._journal.read_bytes() if self._journal.is_file() else b""
        # A journal of a different length belongs to another file.
        self._has_journal = bool(known) and len(known) == self.count * DIGEST_BYTES
        self._digests = bytearray(known if self._has_journal else self.count * DIGEST_BYTES)

    def has(self, number: int) -> bool:
        """Return whether a chunk is here."""
        return not self._filled or self.knows(number)

    def knows(self, number: int) -> bool:
        """Return whether a chunk has a digest."""
        offset = number * DIGEST_BYTES
        return self._digests[offset : offset + DIGEST_BYTES] != _UNKNOWN

    def is_verified(self, since: float = 0.0) -> bool:
        """Return whether the file is unchanged since it matched all known digests, after `since`,
        in seconds of the epoch."""
        with _writing:
            return self._is_verified(since)

    def _is_verified(self, since: float = 0.0) -> bool:
        return not self._has_journal or self._mark.holds(*self._stamps(), since=since)

    def mark_verified(self) -> None:
        """Note that all known chunks have been verified, unless the file has changed meanwhile."""
        with _writing:
            if self._has_journal and file_stamp(self.path.stat()) == file_stamp(self._stat):
                self._mark.set(*self._stamps())

    def _stamps(self) -> tuple[FileStamp, FileStamp]:
        # Digests of somebody else's file are those of what it was when it was opened.
        stat = self.path.stat() if self._filled else self._stat
        return file_stamp(stat), file_stamp(self._journal.stat())

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Guard a write to the file or its journal, so that a verified file stays verified."""
        with _writing:
            was_verified = self._is_verified()
            yield
            if was_verified and self._has_journal:
                self._mark.set(*self._stamps())

    def held(self) -> Iterator[tuple[int, int]]:
        """Yield the chunks that are here, in runs of (first, count)."""
        for here, run in groupby(range(self.count), key=self.has):
            if here:
                numbers = list(run)
                yield numbers[0], len(numbers)

    def chunks_of(self, tensors: Container[str]) -> Iterator[Chunk]:
        """Yield the chunks of those of `tensors` that are in this file, in the file's order."""
        for name in self._spans:
            if name in tensors:
                for number in self._numbers(name):
                    yield Chunk(self.path.name, number)

    def _numbers(self, tensor: str) -> range:
        """Return the numbers of a tensor's chunks."""
        begin, end = self._spans[tensor]
        return range(bisect_left(self._offsets, begin), bisect_left(self._offsets, end))

    def absent(self) -> Iterator[str]:
        """Yield the names of the tensors that are missing or incomplete."""
        return filter(self.missing_bytes, self._spans)

    def missing_bytes(self, tensor: str) -> int:
        """Return how much of a tensor is not here; 0 if it belongs to another file."""
        if not self._filled or tensor not in self._spans:
            return 0
        numbers = self._numbers(tensor)
        digests = self._digests[numbers.start * DIGEST_BYTES : numbers.stop * DIGEST_BYTES]
        # 100 GB have 400,000 chunks, but nearly all tensors are either complete or empty.
        if _UNKNOWN not in digests:
            return 0
        if digests == bytes(len(digests)):
            return self.span(numbers.start, len(numbers))[1]
        return sum(self.span(number, 1)[1] for number in numbers if not self.knows(number))

    def tensor_of(self, number: int) -> str:
        begin = self._offsets[number]
        return next(name for name, span in self._spans.items() if span[0] <= begin < span[1])

    def span(self, first: int, count: int) -> tuple[int, int]:
        """Return where `count` chunks starting with `first` begin in the file, and their size in
        bytes."""
        begin = self._offsets[first]
        return begin, self._offsets[first + count] - begin

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`. Raises `MissingData` if they are not here, or if somebody
        has replaced the file, whose data may then belong to other weights."""
        first = max(0, bisect_right(self._offsets, offset) - 1)
        chunks = range(first, bisect_left(self._offsets, offset + size))
        if offset + size > self.size or not all(map(self.has, chunks)):
            raise MissingData(f"bytes [{offset}, {offset + size}) of {self.path.name} are not here")
        with self.path.open("rb") as file:
            file.seek(offset)
            data = file.read(size)
            same = _identity(os.fstat(file.fileno())) == _identity(self._stat)
        if len(data) < size or not (same or self._filled):
            raise MissingData(f"{self.path.name} was replaced")
        return data

    def digests(self, first: int, count: int) -> bytes:
        """Join the digests of `count` chunks starting with `first`; unknown ones are computed and
        stored. Raises `MissingData`."""
        if first + count > self.count:
            raise MissingData(f"{self.path.name} has {self.count} chunks")
        known = b"".join(map(self._digest, range(first, first + count)))
        if known != self._digests[first * DIGEST_BYTES : (first + count) * DIGEST_BYTES]:
            try:
                self._record(first, known)
            except OSError as error:
                log.info("the digests of %s cannot be stored: %s", self.path.name, error)
        return known

    def _digest(self, number: int) -> bytes:
        if self.knows(number):
            return bytes(self._digests[number * DIGEST_BYTES : (number + 1) * DIGEST_BYTES])
        return digest_of(self.read(*self.span(number, 1)))

    def verify(self, first: int, count: int) -> list[int]:
        """Read chunks, and return the numbers of those that differ from their digests. In a
        directory that pxd fills, they are missing from now on. Unknown digests are stored. Raises
        `MissingData`."""
        damaged = []
        for number in filter(self.knows, range(first, first + count)):
            try:
                data = self.read(*self.span(number, 1))
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                data = b""  # a bad sector
            if self._is_damaged(number, data):
                damaged.append(number)
        if not self._filled:
            self.digests(first, count)
        return damaged

    def read_verified(self, offset: int, size: int) -> bytes:
        """Like `read`, but raises `DamagedChunk` if a whole chunk among the bytes is damaged."""
        data = self.read(offset, size)
        end = bisect_right(self._offsets, offset + size) - 1
        for number in filter(self.knows, range(bisect_left(self._offsets, offset), end)):
            begin, length = self.span(number, 1)
            if self._is_damaged(number, data[begin - offset : begin - offset + length]):
                raise DamagedChunk(f"{self.tensor_of(number)} in {self.path.name}")
        return data

    def _is_damaged(self, number: int, data: bytes) -> bool:
        """Compare a chunk with its known digest. One that pxd can fetch again is forgotten."""
        damaged = digest_of(data) != self._digest(number)
        if damaged:
            self._mark.clear()
            if self._filled:
                self._record(number, _UNKNOWN)
        return damaged

    def write(self, first: int, data: memoryview, digests: bytes) -> None:
        """Write verified chunks starting with `first`, then note that they are here.
        Thread-safe."""
        with self.path.open("r+b") as file:
            with self._changing():
                file.seek(self._offsets[first])
                file.write(data)
                file.flush()
            # After a power cut, no journal may list data that never reached the disk.
            os.fsync(file.fileno())
        self._record(first, digests)

    def forget(self) -> None:
        """Treat all chunks as missing."""
        self._record(0, _UNKNOWN * self.count)

    def evict(self, tensors: Container[str]) -> None:
        """Delete the data of those of `tensors` that are in this file."""
        for name in self._spans:
            numbers = self._numbers(name)
            if name in tensors and any(map(self.knows, numbers)):
                self._record(numbers.start, _UNKNOWN * len(numbers))
                with self._changing():
                    punch_hole(self.path, *self.span(numbers.start, len(numbers)))

    def _record(self, first: int, digests: bytes) -> None:
        """Store the digests of chunks starting with `first`."""
        offset = first * DIGEST_BYTES
        with self._changing():
            self._digests[offset : offset + len(digests)] = digests
            if not self._has_journal:
                self._journal.parent.mkdir(parents=True, exist_ok=True)
                self._journal.write_bytes(self._digests)
                self._has_journal = True
            with self._journal.open("r+b") as file:
                file.seek(offset)
                file.write(digests)


def journal_path(path: Path) -> Path:
    """Return the journal of a weights file that pxd fills."""
    return path.parent / SIDE_DIRECTORY / f"{path.name}.chunks"


def _key(path: Path) -> str:
    """Name a file by its path and version, so that a changed file starts anew."""
    if path.parent.parent.name == "snapshots":  # The hub's commit identifies it without hashing.
        stat = path.stat()
        version = f"{stat.st_size}\0{stat.st_mtime_ns}"
    else:
        version = file_digests.of(path)
    content = f"{path.resolve()}\0{version}"
    return hashlib.sha256(content.encode(errors="surrogateescape")).hexdigest()


def _identity(stat: os.stat_result) -> tuple[int, int, int]:
    return stat.st_ino, stat.st_size, stat.st_mtime_ns
