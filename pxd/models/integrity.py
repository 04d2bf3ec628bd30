"""Verifies a model's files against their checksums. Everything here blocks.

- pxd's own copies have a digest for each chunk, each header and each small file.
- The hub's cache names each file by its digest.
- Of any other directory nothing is known at first. The digests of its weights are stored when they
  are first read, and count for as long as a file keeps its size and modification time.
"""

import errno
import hashlib
import os
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path

import msgspec

from pxd.models.chunks import SIDE_DIRECTORY, ChunkedFile, MissingData, digest_of, is_filled
from pxd.models.containment import is_linked
from pxd.models.describe import describe_files, revision_of
from pxd.models.errors import ChecksumError, ModelError
from pxd.models.manifest import metadata_files
from pxd.settings import GGUF
from pxd.wire import DECODE_ERRORS

HEADER_DIGESTS = f"{SIDE_DIRECTORY}/heads"
"""In a copy: how many bytes at the start of each file are not in chunks, and their digest."""
HeaderDigests = dict[str, tuple[int, bytes]]

CHUNKS_AT_A_TIME = 64
READ_BYTES = 16 << 20
MAX_THREADS = 8

_BLOB = re.compile(r"[0-9a-f]{64}|[0-9a-f]{40}")

Read = Callable[[int], None]
"""Called with the number of bytes just read."""


def damaged_metadata(directory: Path) -> list[str]:
    """Names of the small files, and of a copy's headers, that are not as they were fetched."""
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
        for name, header_size in headers.items()
        if not _begins_with(directory / name, *header_size)
    ]


def _begins_with(path: Path, size: int, digest: bytes) -> bool:
    try:
        with path.open("rb") as file:
            length = os.fstat(file.fileno()).st_size
            fits = size <= length if path.suffix in (".safetensors", GGUF) else size == length
            return fits and digest_of(file.read(max(size, 0))) == digest
    except (OSError, ValueError):
        return False


def _blob_of(path: Path) -> Path | None:
    blob = path.readlink() if path.is_symlink() else Path()
    return blob if blob.parent.name == "blobs" and _BLOB.fullmatch(blob.name) else None


def is_damaged_blob(path: Path, read: Read = lambda _: None) -> bool:
    """Whether a file of the hub's cache differs from the digest in its blob's name: SHA-256, or
    git's SHA-1 for a small file. False for any other file."""
    if (blob := _blob_of(path)) is None:
        return False
    try:
        with path.open("rb") as file:
            prefix = b"blob %d\0" % os.fstat(file.fileno()).st_size
            digest = hashlib.sha256() if len(blob.name) == 64 else hashlib.sha1(prefix)
            while data := file.read(READ_BYTES):
                digest.update(data)
                read(len(data))
    except OSError as error:
        return error.errno == errno.EIO
    return digest.hexdigest() != blob.name


def discard_blob(path: Path) -> None:
    """Delete a file of a snapshot in the hub's cache, so that it is fetched again."""
    blob, cache = path.resolve(), path.parents[3].resolve()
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
) -> str:
    """Check what `ModelFiles.tensors_for` names, in the hub's cache by whole files. Returns what is
    damaged; empty if nothing is. In a copy and in the hub's cache, that is missing from now on.

    `digests` is as for `ChunkedFile`. `progress` gets the fraction done, from any thread; if
    it raises, the check stops. Raises `ModelError`, also for damage that no fetching repairs.
    """
    model_files = describe_files(directory)
    tensors = model_files.tensors_for(start, end, vision=vision)
    paths = sorted({directory / model_files.shards[tensor] for tensor in tensors})
    lock, done, total = threading.Lock(), 0, 1

    def read(size: int) -> None:
        nonlocal done
        with lock:
            done += size
            progress(min(done / total, 1.0))

    def blob(path: Path) -> str:
        if not is_damaged_blob(path, read):
            return ""
        if is_linked(path):
            raise ChecksumError(
                f"{path.resolve()} does not match its digest: delete it, and pull the model again"
            )
        discard_blob(path)
        return f"{path.name} in the hub's cache"

    def chunks(run: tuple[ChunkedFile, int, int]) -> str:
        file, first, count = run
        damaged = file.verify(first, count)
        read(file.span(first, count)[1])
        return f"{file.tensor_of(damaged[0])} in {file.path.name}" if damaged else ""

    try:
        with ThreadPoolExecutor(min(os.cpu_count() or 1, MAX_THREADS)) as pool:
            if (revision_of(directory) or is_linked(paths[0])) and all(map(_blob_of, paths)):
                total += sum(path.stat().st_size for path in paths)
                return ", ".join(filter(None, pool.map(blob, paths)))
            runs = [run for path in paths for run in _runs(ChunkedFile(path, digests), tensors)]
            total += sum(file.span(first, count)[1] for file, first, count in runs)
            found = list(filter(None, pool.map(chunks, runs)))
    except (OSError, MissingData) as error:
        raise ModelError(f"{directory} cannot be checked: {error}") from error
    if found and not is_filled(paths[0]):
        where = paths[0].resolve() if is_linked(paths[0]) else directory
        raise ChecksumError(
            f"{found[0]} has changed, though not the file's modification time: restore it in "
            f"{where}, or `touch` it if that was meant"
        )
    return found[0] if found else ""


def _runs(file: ChunkedFile, tensors: frozenset[str]) -> Iterator[tuple[ChunkedFile, int, int]]:
    """The chunks of `tensors` as (file, first, count)."""
    numbers = (chunk.number for chunk in file.chunks_of(tensors))
    for _, run in groupby(enumerate(numbers), lambda p: (p[1] - p[0], p[0] // CHUNKS_AT_A_TIME)):
        pairs = list(run)
        yield file, pairs[0][1], len(pairs)
