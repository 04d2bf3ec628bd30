"""Computes the SHA-256 of weight files. A file is read again only if its stamp has changed.

Everything here blocks.
"""

import hashlib
import logging
import os
import re
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from pxd.models.errors import ModelError
from pxd.models.store.stamps import FileStamp, file_stamp
from pxd.wire import DECODE_ERRORS

log = logging.getLogger("pxd.models")

READ_BYTES = 4 << 20

_BLOB = re.compile(r"[0-9a-f]{64}|[0-9a-f]{40}")
"""The hub's cache names a file by its SHA-256, or by git's SHA-1."""


def hash_file(path: Path, on_read: Callable[[int], None]) -> str:
    """Return a file's SHA-256. `on_read` gets the size of each block. Raises `OSError`."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(READ_BYTES):
            digest.update(data)
            on_read(len(data))
    return digest.hexdigest()


def blob_digest(path: Path) -> str:
    """Return the published digest of a link into the hub's cache; empty for any other file."""
    blob = path.readlink() if path.is_symlink() else Path()
    return blob.name if blob.parent.name == "blobs" and _BLOB.fullmatch(blob.name) else ""


class _Entry(msgspec.Struct, frozen=True):
    stamp: FileStamp
    digest: str


class FileDigests:
    """A thread-safe cache of files' digests."""

    def __init__(self) -> None:
        self.directory: Path | None = None
        """Where the digests are kept across restarts."""
        self.progress: dict[Path, float] = {}
        """The files that are being hashed, with the fraction done."""
        self._entries: dict[Path, _Entry] = {}
        # One lock for each file: a second thread waits for the digest instead of hashing again.
        self._locks: defaultdict[Path, threading.Lock] = defaultdict(threading.Lock)

    def sha256(self, path: Path) -> str:
        """Return the SHA-256 of a file as it is now. Raises `ModelError`."""
        path = Path(os.path.realpath(path))
        try:
            with self._locks[path]:
                stamp = file_stamp(path.stat())
                entry = self._entries.get(path) or self._load(path)
                if entry is None or entry.stamp != stamp:
                    entry = _Entry(stamp, self._hash(path))
                    self._save(path, entry)
                self._entries[path] = entry
                return entry.digest
        except OSError as error:
            raise ModelError(f"cannot read {path}: {error.strerror or error}") from error

    def _hash(self, path: Path) -> str:
        size = max(1, path.stat().st_size)

        def on_read(num_bytes: int) -> None:
            self.progress[path] += num_bytes / size

        self.progress[path] = 0.0
        try:
            return hash_file(path, on_read)
        finally:
            del self.progress[path]

    def _load(self, path: Path) -> _Entry | None:
        if self.directory is not None:
            with suppress(OSError, *DECODE_ERRORS):  # The file is hashed instead.
                return msgspec.json.decode((self.directory / _key(path)).read_bytes(), type=_Entry)
        return None

    def _save(self, path: Path, entry: _Entry) -> None:
        if self.directory is None:
            return
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            (self.directory / _key(path)).write_bytes(msgspec.json.encode(entry))
        except OSError as error:
            log.info("%s will be hashed again after a restart: %s", path, error)


def _key(path: Path) -> str:
    return f"{hashlib.sha256(os.fsencode(path)).hexdigest()}.sha256"


file_digests = FileDigests()
