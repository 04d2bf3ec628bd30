"""Splits weight files into chunks, which are transferred and verified separately.

A chunk is up to 256 KiB of one tensor, so a node can hold only the tensors of its own layers.
Chunks are numbered through the file, from 0. Two small files go with each weights file:

- The journal has one digest for each chunk, in order. Zeros mean that no digest is known.
- The mark (`VerifiedMark`) saves reading the weights at every load. It stores the stamps (inode,
  size and times) that the file and its journal had when they last matched. Any write changes a
  stamp and so voids the mark; `_guard_write` renews it after pxd's own writes.

An unknown digest means different things in the two kinds of weights file:

- A sparse copy is made by pxd. It has its full size from the start, with holes that are filled as
  chunks arrive. A chunk is present exactly if the journal has its digest. So data is written before
  its digest, and a digest is erased before its data.
- An external file is the user's, or in the Hugging Face cache. All its chunks are present, and pxd
  never writes to it. Its digests are computed when they are first needed.

`tests/models/store/test_chunks.py` checks that a journal promises nothing that may not be on the
disk.
"""

import errno
import hashlib
import logging
import os
import threading
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from pxd.models.store.containment import BOOKKEEPING_DIR as BOOKKEEPING_DIR
from pxd.models.store.containment import is_gguf_link
from pxd.models.store.disk_usage import punch_hole
from pxd.models.store.stamps import FileStamp, VerifiedMark, file_stamp
from pxd.models.store.weight_digests import file_digests
from pxd.settings import GGUF
from pxd.weights import gguf, safetensors

log = logging.getLogger("pxd.models")

CHUNK_BYTES = 256 << 10
DIGEST_BYTES = 32

_NO_DIGEST = bytes(DIGEST_BYTES)
_write_lock = threading.Lock()
"""Makes a write and the renewal of the mark one step, so that no thread sees the void mark in
between. Reading data needs no lock. There is one lock for all files, because several `ChunkedFile`s
may refer to the same file. It is not reentrant."""


class MissingData(Exception):
    """This node does not have the requested data."""


class DamagedChunk(MissingData):
    """The requested data differs from its digest. The message names it."""


class Chunk(NamedTuple):
    """Identifies a chunk by the name of its weights file and its number in that file."""

    file: str
    number: int


def group_consecutive(numbers: Iterable[int], max_length: int | None = None) -> list[range]:
    """Group ascending numbers into ranges: [1, 2, 3, 7] becomes [range(1, 4), range(7, 8)]."""
    runs: list[range] = []
    for number in numbers:
        if runs and runs[-1].stop == number and len(runs[-1]) != max_length:
            runs[-1] = range(runs[-1].start, number + 1)
        else:
            runs.append(range(number, number + 1))
    return runs


def hash_bytes(data: bytes | bytearray | memoryview) -> bytes:
    return hashlib.blake2b(data, digest_size=DIGEST_BYTES).digest()


def read_tensor_spans(path: Path) -> dict[str, tuple[int, int]]:
    """Return the byte range [begin, end) of each tensor of a safetensors or GGUF file, with its
    padding and in file order. Raises `ModelError` and `OSError`."""
    if path.suffix == GGUF:
        begins = {name: tensor.offset for name, tensor in gguf.read_header(path).tensors.items()}
    else:
        header = safetensors.read_header(path)
        data_start = safetensors.data_offset(header, path.stat().st_size)
        ordered = sorted(header, key=lambda name: header[name].data_offsets)
        begins = {name: data_start + header[name].data_offsets[0] for name in ordered}
    # Each tensor ends where the next begins, and the last at the end of the file.
    return dict(zip(begins, pairwise((*begins.values(), path.stat().st_size)), strict=True))


def is_sparse_copy(path: Path) -> bool:
    """Return whether a weights file is a sparse copy, complete or not, rather than external."""
    # Only pxd's own directories have a BOOKKEEPING_DIR. They may also hold links to external files.
    return (path.parent / BOOKKEEPING_DIR).is_dir() and not is_gguf_link(path)


class ChunkedFile:
    """A weights file with `num_chunks` chunks after the `header_size` bytes of its header.

    The journal is read once, on opening: open the file again to see chunks that were written
    through another instance. Methods block. They raise `ModelError` for a damaged header, and
    `OSError`.
    """

    def __init__(self, path: Path, journal_dir: Path | None = None) -> None:
        """Read the file's header and journal. `journal_dir` holds the journals of
        external files; without it, the journal goes into the model's directory."""
        self._spans = read_tensor_spans(path)
        self.path = path
        self._stat_at_open = path.stat()
        self.size = self._stat_at_open.st_size
        self.header_size = min((begin for begin, _ in self._spans.values()), default=self.size)
        # Chunk n is [offsets[n], offsets[n + 1]).
        self._offsets = array("Q")
        for begin, end in self._spans.values():
            self._offsets.extend(range(begin, end, CHUNK_BYTES))
        self.num_chunks = len(self._offsets)
        self._offsets.append(self.size)
        self._is_sparse_copy = is_sparse_copy(path)
        if journal_dir and not self._is_sparse_copy:
            self._journal_path = journal_dir / _external_journal_name(path)
        else:
            self._journal_path = journal_path(path)
        self._mark = VerifiedMark(
            self._journal_path.with_name(f"{self._journal_path.name}.verified")
        )
        journal = self._journal_path.read_bytes() if self._journal_path.is_file() else b""
        # A journal of a different length belongs to another file.
        self._has_journal = bool(journal) and len(journal) == self.num_chunks * DIGEST_BYTES
        # The journal's contents, in memory. `_store_digests` updates both.
        self._digests = bytearray(journal if self._has_journal else self.num_chunks * DIGEST_BYTES)

    def has_chunk(self, number: int) -> bool:
        """Return whether a chunk's data is present."""
        return not self._is_sparse_copy or self.has_digest(number)

    def has_digest(self, number: int) -> bool:
        """Return whether the journal has a chunk's digest."""
        return self._journal_entries(number, 1) != _NO_DIGEST

    def _journal_entries(self, first: int, count: int) -> bytearray:
        return self._digests[first * DIGEST_BYTES : (first + count) * DIGEST_BYTES]

    def is_verified(self, since: float = 0.0) -> bool:
        """Return whether the file matched all known digests at or after the Unix time `since`, and
        only pxd has written to it since."""
        with _write_lock:
            return self._is_verified_locked(since)

    def _is_verified_locked(self, since: float = 0.0) -> bool:
        """Do the work of `is_verified`. The caller holds `_write_lock`."""
        # Without a journal, there is no digest that the file could differ from.
        return not self._has_journal or self._mark.is_valid_for(*self._stamps(), since=since)

    def mark_verified(self) -> None:
        """Note that all known chunks have been verified, unless the file has changed meanwhile."""
        with _write_lock:
            if self._has_journal and file_stamp(self.path.stat()) == file_stamp(self._stat_at_open):
                self._mark.set(*self._stamps())

    def _stamps(self) -> tuple[FileStamp, FileStamp]:
        """Return the stamps of the file and of its journal, which the mark stores."""
        # The journal of an external file describes the version that was opened.
        stat = self.path.stat() if self._is_sparse_copy else self._stat_at_open
        return file_stamp(stat), file_stamp(self._journal_path.stat())

    @contextmanager
    def _guard_write(self) -> Iterator[None]:
        """Hold the lock during a write to the file or its journal. Then renew the mark if it was
        valid before the write."""
        with _write_lock:
            was_verified = self._is_verified_locked()
            yield
            if was_verified and self._has_journal:
                self._mark.set(*self._stamps())

    def present_runs(self) -> Iterator[tuple[int, int]]:
        """Yield the chunks that are here, in runs of (first, count)."""
        for run in group_consecutive(filter(self.has_chunk, range(self.num_chunks))):
            yield run.start, len(run)

    def chunks_of(self, tensors: Container[str]) -> Iterator[Chunk]:
        """Yield the chunks of those of `tensors` that are in this file, in the file's order."""
        for name in self._spans:
            if name in tensors:
                for number in self._chunk_numbers(name):
                    yield Chunk(self.path.name, number)

    def _chunk_numbers(self, tensor: str) -> range:
        """Return the numbers of a tensor's chunks."""
        begin, end = self._spans[tensor]
        return range(bisect_left(self._offsets, begin), bisect_left(self._offsets, end))

    def incomplete_tensors(self) -> Iterator[str]:
        """Yield the names of the tensors that are missing or incomplete."""
        return filter(self.missing_bytes, self._spans)

    def missing_bytes(self, tensor: str) -> int:
        """Return how much of a tensor is not here; 0 if it belongs to another file."""
        if not self._is_sparse_copy or tensor not in self._spans:
            return 0
        numbers = self._chunk_numbers(tensor)
        digests = self._journal_entries(numbers.start, len(numbers))
        # 100 GB have 400,000 chunks, but nearly all tensors are either complete or empty.
        if _NO_DIGEST not in digests:
            return 0
        if digests == _NO_DIGEST * len(numbers):
            return self.num_bytes(numbers.start, len(numbers))
        return sum(self.num_bytes(number, 1) for number in numbers if not self.has_digest(number))

    def num_bytes(self, first: int, count: int) -> int:
        return self._offsets[first + count] - self._offsets[first]

    def tensor_of(self, number: int) -> str:
        """Return the name of the tensor that a chunk belongs to."""
        offset = self._offsets[number]
        return next(name for name, (begin, end) in self._spans.items() if begin <= offset < end)

    def span(self, first: int, count: int) -> tuple[int, int]:
        """Return where `count` chunks starting with `first` begin in the file, and their size in
        bytes."""
        begin = self._offsets[first]
        return begin, self._offsets[first + count] - begin

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`. Raises `MissingData` if they are not here, or if somebody
        has replaced the file, whose data may then belong to other weights."""
        # Find the chunks that overlap the bytes. The header is in no chunk, and always present.
        # With offsets [10, 20, 30, 40], the bytes [15, 35) overlap chunks 0, 1 and 2.
        first = max(0, bisect_right(self._offsets, offset) - 1)
        chunks = range(first, bisect_left(self._offsets, offset + size))
        if offset + size > self.size or not all(map(self.has_chunk, chunks)):
            raise MissingData(f"bytes [{offset}, {offset + size}) of {self.path.name} are not here")
        with self.path.open("rb") as file:
            file.seek(offset)
            data = file.read(size)
            is_unchanged = _identity(os.fstat(file.fileno())) == _identity(self._stat_at_open)
        # A sparse copy is expected to change: other chunks arrive meanwhile.
        if len(data) < size or not (is_unchanged or self._is_sparse_copy):
            raise MissingData(f"{self.path.name} was replaced")
        return data

    def digests(self, first: int, count: int) -> bytes:
        """Join the digests of `count` chunks starting with `first`; unknown ones are computed and
        stored. Raises `MissingData`."""
        if first + count > self.num_chunks:
            raise MissingData(f"{self.path.name} has {self.num_chunks} chunks")
        joined = b"".join(map(self._digest, range(first, first + count)))
        if joined != self._journal_entries(first, count):
            try:
                self._store_digests(first, joined)
            except OSError as error:
                log.info("the digests of %s cannot be stored: %s", self.path.name, error)
        return joined

    def _digest(self, number: int) -> bytes:
        """Return a chunk's digest from the journal, or else compute it from the data."""
        if self.has_digest(number):
            return bytes(self._journal_entries(number, 1))
        return hash_bytes(self.read(*self.span(number, 1)))

    def verify(self, first: int, count: int) -> list[int]:
        """Read chunks, and return the numbers of those that differ from their digests.

        In a sparse copy, those count as missing from now on. For an external file, unknown digests
        are computed and stored. Raises `MissingData`.
        """
        damaged = []
        for number in filter(self.has_digest, range(first, first + count)):
            try:
                data = self.read(*self.span(number, 1))
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                data = b""  # A bad sector counts as damage: no chunk's digest matches this.
            if self._invalidate_if_damaged(number, data):
                damaged.append(number)
        if not self._is_sparse_copy:
            self.digests(first, count)  # Stores those that the journal lacks.
        return damaged

    def read_verified(self, offset: int, size: int) -> bytes:
        """Like `read`, but raises `DamagedChunk` if a whole chunk among the bytes is damaged."""
        data = self.read(offset, size)
        # Only chunks that lie wholly within the bytes can be compared with a digest.
        # With offsets [10, 20, 30, 40], the bytes [15, 35) contain only chunk 1.
        first_chunk = bisect_left(self._offsets, offset)
        end_chunk = bisect_right(self._offsets, offset + size) - 1
        for number in filter(self.has_digest, range(first_chunk, end_chunk)):
            begin, length = self.span(number, 1)
            if self._invalidate_if_damaged(number, data[begin - offset : begin - offset + length]):
                raise DamagedChunk(f"{self.tensor_of(number)} in {self.path.name}")
        return data

    def _invalidate_if_damaged(self, number: int, data: bytes) -> bool:
        """Return whether `data` differs from the chunk's digest. If so, delete the mark and, in a
        sparse copy, erase the digest, so that the chunk is fetched again."""
        damaged = hash_bytes(data) != self._digest(number)
        if damaged:
            self._mark.clear()
            if self._is_sparse_copy:
                self._store_digests(number, _NO_DIGEST)
        return damaged

    def write(self, first: int, data: memoryview, digests: bytes) -> None:
        """Write consecutive chunks from `first` on into a sparse copy, then add their `digests` to
        the journal. The caller has checked that these match `data`. Thread-safe."""
        with self.path.open("r+b") as file:
            with self._guard_write():
                file.seek(self._offsets[first])
                file.write(data)
                file.flush()
            # After a power cut, no journal may list data that never reached the disk.
            os.fsync(file.fileno())
        self._store_digests(first, digests)

    def mark_all_missing(self) -> None:
        """Treat all chunks as missing."""
        self._store_digests(0, _NO_DIGEST * self.num_chunks)

    def evict(self, tensors: Container[str]) -> None:
        """Delete the data of those of `tensors` that are in this file."""
        for name in self._spans:
            numbers = self._chunk_numbers(name)
            if name in tensors and any(map(self.has_digest, numbers)):
                self._store_digests(numbers.start, _NO_DIGEST * len(numbers))
                with self._guard_write():
                    punch_hole(self.path, *self.span(numbers.start, len(numbers)))

    def _store_digests(self, first: int, digests: bytes) -> None:
        """Store the digests of chunks starting with `first`."""
        offset = first * DIGEST_BYTES
        with self._guard_write():
            self._digests[offset : offset + len(digests)] = digests
            if not self._has_journal:
                self._journal_path.parent.mkdir(parents=True, exist_ok=True)
                self._journal_path.write_bytes(self._digests)
                self._has_journal = True
            with self._journal_path.open("r+b") as file:
                file.seek(offset)
                file.write(digests)


def journal_path(path: Path) -> Path:
    """Return the journal of a weights file that pxd fills."""
    return path.parent / BOOKKEEPING_DIR / f"{path.name}.chunks"


def _external_journal_name(path: Path) -> str:
    """Name a journal by the file's path and version, so that a changed file gets a new journal."""
    is_in_hub_cache = path.parent.parent.name == "snapshots"  # snapshots/COMMIT/FILE
    if is_in_hub_cache:  # The path identifies the contents, so they need not be hashed.
        stat = path.stat()
        version = f"{stat.st_size}\0{stat.st_mtime_ns}"
    else:
        version = file_digests.sha256(path)
    content = f"{path.resolve()}\0{version}"
    return hashlib.sha256(content.encode(errors="surrogateescape")).hexdigest()


def _identity(stat: os.stat_result) -> tuple[int, int, int]:
    """Return the attributes that change when a file is replaced or written to."""
    return stat.st_ino, stat.st_size, stat.st_mtime_ns
