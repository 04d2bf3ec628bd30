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

Damaged data is dropped only where pxd can fetch it again. A user's file is never changed: its
damage raises `ChecksumError`. `tests/models/store/test_integrity.py` flips bits in each kind of
file.
"""

import errno
import hashlib
import logging
import math
import os
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from pxd.models.describe import describe_files, snapshot_commit
from pxd.models.errors import ChecksumError, ModelError
from pxd.models.gguf.directory import MTP_HEAD, is_gguf, weight_files
from pxd.models.gguf.origin import read_origin
from pxd.models.store.chunks import (
    BOOKKEEPING_DIR,
    ChunkedFile,
    MissingData,
    group_consecutive,
    hash_bytes,
    is_sparse_copy,
    journal_path,
)
from pxd.models.store.containment import is_gguf_link
from pxd.models.store.manifest import metadata_files
from pxd.models.store.stamps import FileStamp, VerifiedMark, cache_until_files_change, file_stamp
from pxd.models.store.weight_digests import blob_digest, file_digests, hash_file
from pxd.settings import GGUF
from pxd.wire import DECODE_ERRORS

log = logging.getLogger("pxd.models")

HEADER_DIGESTS = f"{BOOKKEEPING_DIR}/heads"
"""In a copy: how many bytes at the start of each file are not in chunks, and their digest."""
HeaderDigests = dict[str, tuple[int, bytes]]

CHUNKS_PER_JOB = 64
READ_BYTES = 16 << 20
MAX_THREADS = 8

OnRead = Callable[[int], None]
"""Called with the number of bytes just read."""


@cache_until_files_change
def find_damaged_metadata(directory: Path) -> list[str]:
    """Return the names of the small files, and of a copy's headers, that are not as they were
    fetched."""
    # Only a snapshot in the hub's cache has a revision in its path.
    if snapshot_commit(directory):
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
        if not _header_matches(directory / name, size, digest)
    ]


def _header_matches(path: Path, size: int, digest: bytes) -> bool:
    """Return whether a file's first `size` bytes have `digest`. Only weights files may be
    longer."""
    try:
        with path.open("rb") as file:
            length = os.fstat(file.fileno()).st_size
            has_tensors = path.suffix in (".safetensors", GGUF) or path.name == MTP_HEAD
            fits = size <= length if has_tensors else size == length
            return fits and hash_bytes(file.read(max(size, 0))) == digest
    except (OSError, ValueError):
        return False


def is_damaged_blob(path: Path, on_read: OnRead = lambda _: None) -> bool:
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
                on_read(len(data))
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
    journal_dir: Path,
    progress: Callable[[float], None],
    vision: bool = False,
    force: bool = False,
) -> str:
    """Verify the files that layers [start, end) need, and name what is damaged; empty if nothing
    is.

    Damaged data in a copy or in the hub's cache counts as missing from then on.

    Args:
        journal_dir: The directory for the journals of files that pxd did not create.
        progress: Gets the fraction done, from any thread. If it raises, the check stops.
        force: Also read the files that have matched before and are unchanged.

    Raises:
        ModelError: The files cannot be read, or have damage that no fetch repairs.
    """
    model_files = describe_files(directory)
    tensors = model_files.tensors_for(start, end, vision=vision)
    names = {model_files.shards[tensor] for tensor in tensors}
    # Also check files that hold none of the model's listed tensors.
    names |= {*model_files.present_files} - {*model_files.shards.values()}
    paths = [directory / name for name in sorted(names)]
    with ThreadPoolExecutor(min(os.cpu_count() or 1, MAX_THREADS)) as pool:
        since = math.inf if force else 0.0  # No mark is as recent as infinity.
        return _Verifier(journal_dir, progress, pool.map, since).run(paths, tensors)


def scrub_weights(
    directory: Path, journal_dir: Path, since: float, progress: Callable[[float], None]
) -> str:
    """Like `verify_weights`, in this thread, for all weights here that have a digest and have not
    been read after `since`, in seconds of the epoch."""
    model_files = describe_files(directory)
    paths = [directory / name for name in model_files.present_files]
    return _Verifier(journal_dir, progress, map, since).run(paths, frozenset()) if paths else ""


class WeightStamps:
    """The stamps of the weights files in a directory. An executor maps GGUF files, so it computes
    with whatever is written into them later."""

    def __init__(self, directory: Path) -> None:
        self.are_mapped = is_gguf(directory)
        self.stamps = {path: _stamp_of(path) for path in weight_files(directory)}
        # Only the user's GGUF files need these. A sparse copy has a journal to compare with.
        self._digests = {
            path: file_digests.sha256(path) for path in self.stamps if is_gguf_link(path)
        }

    def were_overwritten(self) -> bool:
        """Return whether anybody but pxd has written to a file since the last call. A file that was
        deleted or replaced by another stays as it was for those who have mapped it."""
        before = self.stamps
        self.stamps = {path: _stamp_of(path) for path in before}
        for path, now in self.stamps.items():
            old = before[path]
            if old is None or now is None or now == old or now.inode != old.inode:
                continue
            try:
                if is_sparse_copy(path) and ChunkedFile(path).is_verified():
                    continue  # pxd renews the mark after its own writes.
                # Backup programs change only the ctime. So does `cp -p`, so the bytes must tell.
                was_modified = now.size != old.size or now.mtime_ns != old.mtime_ns
                if was_modified or not self._has_same_bytes(path):
                    return True
            except (ModelError, OSError, MissingData):
                return True
        return False

    def _has_same_bytes(self, path: Path) -> bool:
        """Read a file again. In a sparse copy, this drops damaged chunks or renews the mark."""
        if not is_sparse_copy(path):
            return file_digests.sha256(path) == self._digests.get(path)
        file = ChunkedFile(path)
        damaged_chunks = file.verify(0, file.num_chunks)
        if damaged_chunks:
            return False
        _try_to_mark(path, file.mark_verified)
        return True


def _stamp_of(path: Path) -> FileStamp | None:
    try:
        return file_stamp(path.stat())
    except OSError:
        return None


class _ChunkRun(NamedTuple):
    """Consecutive chunks of a file, which one job verifies."""

    file: ChunkedFile
    numbers: range

    @property
    def num_bytes(self) -> int:
        return self.file.num_bytes(self.numbers.start, len(self.numbers))


class _Verifier:
    """Verifies those files of a directory that have changed, or have not matched after `since`.

    `map_jobs` is `map`, or that of a thread pool. The `_verify` methods return the name of what is
    damaged, or an empty string.
    """

    def __init__(
        self,
        journal_dir: Path,
        progress: Callable[[float], None],
        map_jobs: Callable[[Callable[[Any], str], Iterable[Any]], Iterable[str]],
        since: float = 0.0,
    ) -> None:
        self._journal_dir = journal_dir
        self._progress = progress
        self._map_jobs = map_jobs
        self._since = since
        self._lock = threading.Lock()  # for the progress, which all threads report
        self._bytes_read = 0
        self._bytes_to_read = 1  # not 0, since it is a divisor

    def run(self, paths: list[Path], tensors: frozenset[str]) -> str:
        """Verify `paths`, and name what is damaged. Store the digests that `tensors` lack.

        All `paths` are in one directory and stored alike, so the first stands for all.
        """
        directory = paths[0].parent
        try:
            may_be_in_hub_cache = snapshot_commit(directory) or is_gguf_link(paths[0])
            if may_be_in_hub_cache and all(map(blob_digest, paths)):
                return self._verify_blobs(paths)
            return self._verify_chunks(paths, tensors)
        except (OSError, MissingData) as error:
            raise ModelError(f"{directory} cannot be checked: {error}") from error

    def _collect_damage(self, verify: Callable[[Any], str], items: Iterable[Any]) -> list[str]:
        """Verify all `items`, and return the names of what is damaged."""
        return [damage for damage in self._map_jobs(verify, items) if damage]

    def _on_read(self, size: int) -> None:
        with self._lock:
            self._bytes_read += size
            self._progress(min(self._bytes_read / self._bytes_to_read, 1.0))

    def _mark_of(self, path: Path) -> VerifiedMark:
        key = hashlib.sha256(os.fsencode(path.resolve())).hexdigest()
        return VerifiedMark(self._journal_dir / f"{key}.verified")

    def _verify_blobs(self, paths: list[Path]) -> str:
        unverified = [
            path
            for path in paths
            if not self._mark_of(path).is_valid_for(file_stamp(path.stat()), since=self._since)
        ]
        self._bytes_to_read += sum(path.stat().st_size for path in unverified)
        return ", ".join(self._collect_damage(self._verify_blob, unverified))

    def _verify_blob(self, path: Path) -> str:
        mark = self._mark_of(path)
        stamp = file_stamp(path.stat())
        if not is_damaged_blob(path, self._on_read):
            _try_to_mark(path, lambda: mark.set(stamp))
            return ""
        mark.clear()
        if is_gguf_link(path):  # The file is the user's, so pxd does not delete it.
            raise ChecksumError(
                f"{path.resolve()} does not match its digest: delete it, and pull the model again"
            )
        discard_blob(path)
        return f"{path.name} in the Hugging Face cache"

    def _verify_chunks(self, paths: list[Path], tensors: frozenset[str]) -> str:
        """Compare chunks with their journal, then newly completed downloads with the hub's SHA-256.

        The second step is needed because the journal of a download has the digests of whatever
        arrived, right or wrong.
        """
        files = [ChunkedFile(path, self._journal_dir) for path in paths]
        unverified = [file for file in files if not file.is_verified(self._since)]
        runs: list[_ChunkRun] = []
        for file in files:
            runs += _select_chunks(file, tensors, include_hashed=file in unverified)
        self._bytes_to_read += sum(run.num_bytes for run in runs)
        downloads = list(filter(_is_unchecked_download, files))
        self._bytes_to_read += sum(file.size for file in downloads)
        damaged = self._collect_damage(self._verify_run, runs)
        # pxd can repair only its own copies.
        if damaged and not is_sparse_copy(paths[0]):
            where = paths[0].resolve() if is_gguf_link(paths[0]) else paths[0].parent
            raise ChecksumError(
                f"{damaged[0]} has changed, but the file's modification time has not: restore it "
                f"in {where}"
            )
        # Damaged chunks now count as missing, so all that remains is intact.
        for file in unverified:
            _try_to_mark(file.path, file.mark_verified)
        if not damaged:
            damaged = self._collect_damage(self._verify_download, downloads)
        return damaged[0] if damaged else ""

    def _verify_download(self, file: ChunkedFile) -> str:
        """Compare a complete file with its SHA-256 on the hub. If they differ, drop all its
        chunks."""
        published = read_origin(file.path.parent)[file.path.name]
        if hash_file(file.path, self._on_read) != published.digest:
            file.mark_all_missing()  # Nothing tells which chunk is wrong.
            return published.path
        _try_to_mark(file.path, lambda: _download_mark(file).set(*_journal_stamps(file)))
        return ""

    def _verify_run(self, run: _ChunkRun) -> str:
        file = run.file
        damaged = file.verify(run.numbers.start, len(run.numbers))
        self._on_read(run.num_bytes)
        return f"{file.tensor_of(damaged[0])} in {file.path.name}" if damaged else ""


def _is_unchecked_download(file: ChunkedFile) -> bool:
    """Return whether a file is complete, and has yet to be compared with its digest on the hub."""
    published = read_origin(file.path.parent).get(file.path.name)
    if not (is_sparse_copy(file.path) and published and published.has_sha256):
        return False
    was_checked = _download_mark(file).is_valid_for(*_journal_stamps(file))
    return not was_checked and not any(file.incomplete_tensors())


def _download_mark(file: ChunkedFile) -> VerifiedMark:
    """Return the mark which says that the whole file has matched its SHA-256 on the hub."""
    return VerifiedMark(journal_path(file.path).with_suffix(".published"))


def _journal_stamps(file: ChunkedFile) -> list[FileStamp]:
    """Return the journal's stamp, which each new chunk changes; none for a file without tensors."""
    return [file_stamp(journal_path(file.path).stat())] if file.num_chunks else []


def _try_to_mark(path: Path, mark: Callable[[], None]) -> None:
    try:
        mark()
    except OSError as error:  # A node with a full disk still serves.
        log.info("%s is read again at the next load: %s", path.name, error)


def _select_chunks(
    file: ChunkedFile, tensors: frozenset[str], *, include_hashed: bool
) -> list[_ChunkRun]:
    """Return the chunks of `tensors` that have no digest yet. With `include_hashed`, add all chunks
    that have one."""
    numbers = [
        chunk.number for chunk in file.chunks_of(tensors) if not file.has_digest(chunk.number)
    ]
    if include_hashed:
        numbers += filter(file.has_digest, range(file.num_chunks))
    runs = group_consecutive(sorted(numbers), max_length=CHUNKS_PER_JOB)
    return [_ChunkRun(file, run) for run in runs]
