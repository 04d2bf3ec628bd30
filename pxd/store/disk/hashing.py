"""Computes the digests of files and chunks."""

import hashlib
import os
import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

from pxd.models.stamps import FileStamp, file_stamp
from pxd.store.core.chunks import CHUNK_BYTES
from pxd.wire import Buffer

DIGEST_BYTES = 32
READ_BYTES = 16 * CHUNK_BYTES

hashing_for: ContextVar[str] = ContextVar("hashing_for", default="")
"""The model that the present task is looking up, under whose name its progress is shown."""


def hash_chunks(data: Buffer) -> bytes:
    """Return the joined digests of consecutive chunks."""
    view = memoryview(data)
    chunks = (view[offset : offset + CHUNK_BYTES] for offset in range(0, len(view), CHUNK_BYTES))
    return b"".join(hashlib.sha256(chunk).digest() for chunk in chunks)


class RunningHash:
    """The SHA-256 and the chunks' digests of a file's beginning."""

    def __init__(self) -> None:
        self.whole = hashlib.sha256()
        self.digests = bytearray()

    @property
    def num_chunks(self) -> int:
        return len(self.digests) // DIGEST_BYTES

    def add(self, data: Buffer, digests: bytes = b"") -> None:
        """Append chunks. Pass their `digests` if they are known."""
        self.whole.update(data)
        self.digests += digests or hash_chunks(data)


def hash_file(path: Path, on_read: Callable[[int], None]) -> tuple[str, bytes]:
    """Return a file's SHA-256 and the digests of its chunks. Nothing else hashes a user's weights.

    `on_read` gets the size of each block. Raises `OSError`.
    """
    whole = hashlib.sha256()
    digests = bytearray()
    # Every byte is hashed twice. hashlib releases the GIL, so two cores can share that.
    with path.open("rb") as file, ThreadPoolExecutor(1) as pool:
        while data := file.read(READ_BYTES):
            update = pool.submit(whole.update, data)
            digests += hash_chunks(data)
            update.result()
            on_read(len(data))
    return whole.hexdigest(), bytes(digests)


class HashedFile(NamedTuple):
    """A file outside the store, as it was when it had `stamp`."""

    path: Path
    stamp: FileStamp
    sha256: str
    digests: bytes
    """The digests of its chunks; empty if the store has them already."""


class FileHasher:
    """Hashes each version of a file outside the store once. Thread-safe."""

    def __init__(self) -> None:
        self.progress: dict[Path, tuple[str, float]] = {}
        """The files that are being hashed: the name to show for each, and the fraction done."""
        self._known: dict[Path, HashedFile] = {}
        # One lock for each file: a second thread waits for the digest instead of hashing again.
        self._locks: defaultdict[Path, threading.Lock] = defaultdict(threading.Lock)

    def remember(self, path: Path, stamp: FileStamp, sha256: str) -> None:
        """Note a file whose chunks' digests are in the store."""
        self._known[path] = HashedFile(path, stamp, sha256, b"")

    def forget(self, path: Path) -> None:
        self._known.pop(path, None)

    def hash(self, path: Path) -> HashedFile:
        """Hash the file that `path` leads to. Raises `OSError`."""
        path = Path(os.path.realpath(path))
        with self._locks[path]:
            stamp = file_stamp(path.stat())
            known = self._known.get(path)
            if known is not None and known.stamp == stamp:
                return known

            def on_read(num_bytes: int) -> None:
                name, done = self.progress[path]
                self.progress[path] = name, done + num_bytes / max(1, stamp.size)

            self.progress[path] = hashing_for.get() or path.name, 0.0
            try:
                hashed = HashedFile(path, stamp, *hash_file(path, on_read))
            finally:
                del self.progress[path]
            self._known[path] = hashed
            return hashed
