"""Verifies a model's files against their checksums. Everything here blocks.

- pxd's own copies have a digest for each chunk, each header and each small file.
- The hub's cache names each file by its digest.
- A complete file in a copy of a GGUF model is also compared with the digest on the hub, once.
- A user's file is identified by its digest. Those of its chunks are stored when they are first
  read, and show what a disk changes later.

Weights that have matched are read again only if their file's stamp changes, and by `scrub_weights`.

A stamp is a file's inode, size and times. A mark (`VerifiedMark`) stores the stamp at the last
match. A blob is a file in the hub's cache. A chunk is up to 256 KiB of one tensor, and a file's
journal holds the digests of its chunks.
"""

import errno
import hashlib
import logging
import math
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path
from typing import Any

import msgspec

from pxd.models.describe import describe_files, revision_of
from pxd.models.errors import ChecksumError, ModelError
from pxd.models.gguf.directory import MTP_HEAD, is_gguf, weight_files
from pxd.models.gguf.origin import read_origin
from pxd.models.store.chunks import (
    SIDE_DIRECTORY,
    ChunkedFile,
    MissingData,
    digest_of,
    is_sparse_copy,
    journal_path,
)
from pxd.models.store.containment import is_linked
from pxd.models.store.manifest import metadata_files
from pxd.models.store.stamps import FileStamp, VerifiedMark, cached_by_files, file_stamp
from pxd.models.store.weight_digests import blob_digest, file_digests, hash_file
from pxd.settings import GGUF
from pxd.wire import DECODE_ERRORS

log = logging.getLogger("pxd.models")

HEADER_DIGESTS = f"{SIDE_DIRECTORY}/heads"
"""In a copy: how many bytes at the start of each file are not in chunks, and their digest."""
HeaderDigests = dict[str, tuple[int, bytes]]

CHUNKS_AT_A_TIME = 64
READ_BYTES = 16 << 20
MAX_THREADS = 8

Read = Callable[[int], None]
"""Called with the number of bytes just read."""


@cached_by_files
def damaged_metadata(directory: Path) -> list[str]:
    """Return the names of the small files, and of a copy's headers, that are not as they were
    fetched."""
    # Only a snapshot in the hub's cache has a revision in its path.
    if revision_of(directory):
        files = (path for path in metadata_files(directory) if is_damaged_blob(path))
        return [path.relative_to(directory).as_posix() for path in files]
    try:
        headers = msgspec.msgpack.decode(
            (directory / HEADER_DIGESTS).read_bytes(), type=HeaderDigests
        )
    except FileNotFoundError:
        return []  # It is no copy.
    except (*DECODE_ERRORS, OSError):
        return [HEADER_DIGESTS]
    return [
        name
        for name, (size, digest) in headers.items()
        if not _begins_with(directory / name, size, digest)
    ]


def _begins_with(path: Path, size: int, digest: bytes) -> bool:
    """Return whether a file's first `size` bytes have `digest`. Only weights files may be
    longer."""
    try:
        with path.open("rb") as file:
            length = os.fstat(file.fileno()).st_size
            has_tensors = path.suffix in (".safetensors", GGUF) or path.name == MTP_HEAD
            fits = size <= length if has_tensors else size == length
            return fits and digest_of(file.read(max(size, 0))) == digest
    except (OSError, ValueError):
        return False


def is_damaged_blob(path: Path, read: Read = lambda _: None) -> bool:
    """Return whether a file of the hub's cache differs from the digest in its blob's name: SHA-256,
    or git's SHA-1 for a small file. False for any other file."""
    if not (published := blob_digest(path)):
        return False
    try:
        with path.open("rb") as file:
            prefix = b"blob %d\0" % os.fstat(file.fileno()).st_size
            digest = hashlib.sha256() if len(published) == 64 else hashlib.sha1(prefix)
            while data := file.read(READ_BYTES):
                digest.update(data)
                read(len(data))
    except OSError as error:
        return error.errno == errno.EIO
    return digest.hexdigest() != published


def discard_blob(path: Path) -> None:
    """Delete a file of a snapshot in the hub's cache, so that it is fetched again."""
    blob = path.resolve()
    cache = path.parents[3].resolve()  # CACHE/models--NAME/snapshots/COMMIT/FILE
    if blob.is_relative_to(cache):
        blob.unlink(missing_ok=True)
    path.unlink(missing_ok=True)


def verify_weights(
    directory: Path,
    start: int,
    end: int | None,
    digests: Path,
    progress: Callable[[float], None],
    vision: bool = False,
    again: bool = False,
) -> str:
    """Verify the files that layers [start, end) need, and name what is damaged; empty if nothing
    is.

    Damaged data in a copy or in the hub's cache counts as missing from then on.

    Args:
        digests: The directory for the journals of files that pxd did not create.
        progress: Gets the fraction done, from any thread. If it raises, the check stops.
        again: Also read the files that have matched before and are unchanged.

    Raises:
        ModelError: The files cannot be read, or have damage that no fetch repairs.
    """
    model_files = describe_files(directory)
    tensors = model_files.tensors_for(start, end, vision=vision)
    names = {model_files.shards[tensor] for tensor in tensors}
    # Also check files that hold none of the model's listed tensors.
    names |= {*model_files.present} - {*model_files.shards.values()}
    paths = [directory / name for name in sorted(names)]
    with ThreadPoolExecutor(min(os.cpu_count() or 1, MAX_THREADS)) as pool:
        since = math.inf if again else 0.0  # No mark is as recent as infinity.
        return _Verifier(digests, progress, pool.map, since).run(paths, tensors)


def scrub_weights(
    directory: Path, digests: Path, since: float, progress: Callable[[float], None]
) -> str:
    """Like `verify_weights`, in this thread, for all weights here that have a digest and have not
    been read after `since`, in seconds of the epoch."""
    model_files = describe_files(directory)
    paths = [directory / name for name in model_files.present]
    return _Verifier(digests, progress, map, since).run(paths, frozenset()) if paths else ""


class WeightStamps:
    """The stamps of the weights files in a directory. An executor maps GGUF files, so it computes
    with whatever is written into them later."""

    def __init__(self, directory: Path) -> None:
        self.are_mapped = is_gguf(directory)
        self.stamps = {path: _stamp_of(path) for path in weight_files(directory)}
        self._digests = {path: file_digests.of(path) for path in self.stamps if is_linked(path)}

    def were_overwritten(self) -> bool:
        """Return whether anybody but pxd has written to a file since the last call. A file that was
        deleted or replaced by another stays as it was for those who have mapped it."""
        before = self.stamps
        self.stamps = {path: _stamp_of(path) for path in before}
        for path, now in self.stamps.items():
            old = before[path]
            # A stamp begins with the inode, and ends with the ctime.
            if old is None or now is None or now == old or now[0] != old[0]:
                continue
            try:
                if is_sparse_copy(path) and ChunkedFile(path).is_verified():
                    continue
                # Backup programs change only the ctime. So does `cp -p`, so the bytes must tell.
                if now[:-1] != old[:-1] or not self._has_same_bytes(path):
                    return True
            except (ModelError, OSError, MissingData):
                return True
        return False

    def _has_same_bytes(self, path: Path) -> bool:
        if not is_sparse_copy(path):
            return file_digests.of(path) == self._digests.get(path)
        file = ChunkedFile(path)
        if file.verify(0, file.count):
            return False
        _try_to_mark(path, file.mark_verified)
        return True


def _stamp_of(path: Path) -> FileStamp | None:
    try:
        return file_stamp(path.stat())
    except OSError:
        return None


class _Verifier:
    """Verifies those files of a directory that have changed, or have not matched after `since`.

    `map_jobs` is `map`, or that of a thread pool. The `_verify` methods return the name of what is
    damaged, or an empty string.
    """

    def __init__(
        self,
        digests: Path,
        progress: Callable[[float], None],
        map_jobs: Callable[[Callable[[Any], str], Iterable[Any]], Iterable[str]],
        since: float = 0.0,
    ) -> None:
        self._digests = digests
        self._progress = progress
        self._map_jobs = map_jobs
        self._since = since
        self._lock = threading.Lock()  # for the progress, which all threads report
        self._bytes_read = 0
        self._bytes_to_read = 1  # not 0, since it is a divisor

    def run(self, paths: list[Path], tensors: frozenset[str]) -> str:
        """Verify `paths`, and name what is damaged. Store the digests that `tensors` lack."""
        directory = paths[0].parent
        try:
            if (revision_of(directory) or is_linked(paths[0])) and all(map(blob_digest, paths)):
                return self._verify_blobs(paths)
            return self._verify_chunks(paths, tensors)
        except (OSError, MissingData) as error:
            raise ModelError(f"{directory} cannot be checked: {error}") from error

    def _on_read(self, size: int) -> None:
        with self._lock:
            self._bytes_read += size
            self._progress(min(self._bytes_read / self._bytes_to_read, 1.0))

    def _mark_of(self, path: Path) -> VerifiedMark:
        key = hashlib.sha256(os.fsencode(path.resolve())).hexdigest()
        return VerifiedMark(self._digests / f"{key}.verified")

    def _verify_blobs(self, paths: list[Path]) -> str:
        due = [
            path
            for path in paths
            if not self._mark_of(path).holds(file_stamp(path.stat()), since=self._since)
        ]
        self._bytes_to_read += sum(path.stat().st_size for path in due)
        return ", ".join(filter(None, self._map_jobs(self._verify_blob, due)))

    def _verify_blob(self, path: Path) -> str:
        mark = self._mark_of(path)
        stamp = file_stamp(path.stat())
        if not is_damaged_blob(path, self._on_read):
            _try_to_mark(path, lambda: mark.set(stamp))
            return ""
        mark.clear()
        if is_linked(path):
            raise ChecksumError(
                f"{path.resolve()} does not match its digest: delete it, and pull the model again"
            )
        discard_blob(path)
        return f"{path.name} in the Hugging Face cache"

    def _verify_chunks(self, paths: list[Path], tensors: frozenset[str]) -> str:
        files = [ChunkedFile(path, self._digests) for path in paths]
        due = [file for file in files if not file.is_verified(self._since)]
        runs = [
            run for file in files for run in _runs_to_verify(file, tensors, with_known=file in due)
        ]
        self._bytes_to_read += sum(file.span(first, count)[1] for file, first, count in runs)
        downloads = list(filter(_is_unchecked_download, files))
        self._bytes_to_read += sum(file.size for file in downloads)
        damaged = list(filter(None, self._map_jobs(self._verify_run, runs)))
        # pxd can repair only its own copies.
        if damaged and not is_sparse_copy(paths[0]):
            where = paths[0].resolve() if is_linked(paths[0]) else paths[0].parent
            raise ChecksumError(
                f"{damaged[0]} has changed, but the file's modification time has not: restore it "
                f"in {where}"
            )
        # Damaged chunks now count as missing, so all that remains is intact.
        for file in due:
            _try_to_mark(file.path, file.mark_verified)
        damaged = damaged or list(filter(None, self._map_jobs(self._verify_download, downloads)))
        return damaged[0] if damaged else ""

    def _verify_download(self, file: ChunkedFile) -> str:
        """Compare a complete file with its SHA-256 on the hub. If they differ, drop all its
        chunks."""
        published = read_origin(file.path.parent)[file.path.name]
        if hash_file(file.path, self._on_read) != published.digest:
            file.forget()  # Nothing tells which chunk is wrong.
            return published.path
        _try_to_mark(file.path, lambda: _download_mark(file).set(*_journal_stamps(file)))
        return ""

    def _verify_run(self, run: tuple[ChunkedFile, int, int]) -> str:
        file, first, count = run
        damaged = file.verify(first, count)
        self._on_read(file.span(first, count)[1])
        return f"{file.tensor_of(damaged[0])} in {file.path.name}" if damaged else ""


def _is_unchecked_download(file: ChunkedFile) -> bool:
    """Return whether a file is complete, and has yet to be compared with its digest on the hub."""
    published = read_origin(file.path.parent).get(file.path.name)
    if not (is_sparse_copy(file.path) and published and published.has_sha256):
        return False
    return not _download_mark(file).holds(*_journal_stamps(file)) and not any(file.absent())


def _download_mark(file: ChunkedFile) -> VerifiedMark:
    """Return the mark which says that the whole file has matched its SHA-256 on the hub."""
    return VerifiedMark(journal_path(file.path).with_suffix(".published"))


def _journal_stamps(file: ChunkedFile) -> list[FileStamp]:
    return [file_stamp(journal_path(file.path).stat())] if file.count else []


def _try_to_mark(path: Path, mark: Callable[[], None]) -> None:
    try:
        mark()
    except OSError as error:  # A node with a full disk still serves.
        log.info("%s is read again at the next load: %s", path.name, error)


def _runs_to_verify(
    file: ChunkedFile, tensors: frozenset[str], *, with_known: bool
) -> Iterator[tuple[ChunkedFile, int, int]]:
    """Yield runs of chunks as (file, first, count). They cover the chunks of `tensors` that lack a
    digest and, if `with_known`, all chunks that have one."""
    wanted = {chunk.number for chunk in file.chunks_of(tensors)}
    numbers = (n for n in range(file.count) if (with_known if file.knows(n) else n in wanted))

    def run_key(pair: tuple[int, int]) -> tuple[int, int]:
        index, number = pair
        # The difference stays the same while the numbers are consecutive.
        return number - index, index // CHUNKS_AT_A_TIME

    for _, pairs in groupby(enumerate(numbers), run_key):
        run = [number for _, number in pairs]
        yield file, run[0], len(run)
