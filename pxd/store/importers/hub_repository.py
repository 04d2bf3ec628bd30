"""Reads the list of a repository's files on the hub, and their first bytes.

Everything here blocks, and raises `ModelError`.
"""

import hashlib
import logging
import re
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec

from pxd.models.errors import ChecksumError, HubUnavailable, ModelError
from pxd.models.formats.safetensors import MAX_HEADER_BYTES
from pxd.store.core.chunks import CHUNK_BYTES
from pxd.store.core.manifest import File, HubPath, check_metadata_size
from pxd.store.disk import space
from pxd.store.transfer.hub_errors import translate_hub_errors
from pxd.store.transfer.hub_reader import API_TIMEOUT_S, HubReader
from pxd.units import cdiv

log = logging.getLogger(__name__)

RETRY_PAUSES_S = (0.5, 2.0, 5.0)
DOWNLOAD_BYTES = 8 << 20


class Head(NamedTuple):
    """A file on the hub, and the chunks that hold its header; all of a small file."""

    file: File
    data: bytes


class Listing(NamedTuple):
    hub: HubPath
    size: int
    digest: str
    """The SHA-256, or for a file that is not in Git LFS its ETag: usually git's SHA-1."""

    @property
    def has_sha256(self) -> bool:
        return re.fullmatch("[0-9a-f]{64}", self.digest) is not None

    def start_hash(self) -> "hashlib._Hash":
        return hashlib.sha256() if self.has_sha256 else hashlib.sha1(b"blob %d\0" % self.size)

    def check(self, digest: "hashlib._Hash") -> None:
        if digest.hexdigest() != self.digest:
            raise ChecksumError(
                f"{self.hub.path} does not match its digest on Hugging Face; try again, and check "
                "any proxy or mirror"
            )


class Repository:
    """A repository at one commit; by default, the latest. Thread-safe."""

    def __init__(self, name: str, commit: str = "") -> None:
        from huggingface_hub import HfApi

        with translate_hub_errors(name):
            info = HfApi().model_info(
                name, revision=commit or None, files_metadata=True, timeout=API_TIMEOUT_S
            )
            self._entries = {str(entry.rfilename): entry for entry in info.siblings or ()}
        self.paths = sorted(self._entries)
        self.name = name
        self.commit = str(info.sha)
        self._metadata_bytes = 0
        self._lock = threading.Lock()

    def look_up(self, path: str) -> Listing:
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        if path not in self._entries:
            raise ModelError(f"{self.name} lacks {path}; try again when its upload is complete")
        entry = self._entries[path]
        with translate_hub_errors(self.name):
            hub = msgspec.convert((self.name, self.commit, path), HubPath)
            size = entry.lfs.size if entry.lfs else entry.size
            digest = entry.lfs.sha256 if entry.lfs else entry.blob_id
            if size is None or digest is None:
                metadata = get_hf_file_metadata(hf_hub_url(self.name, path, revision=self.commit))
                size = metadata.size
                digest = metadata.etag
            return Listing(hub, max(0, msgspec.convert(size, int)), str(digest))

    def read_small(self, path: str) -> Head:
        listing = self.look_up(path)
        data = self._read_whole(listing)
        sha256 = hashlib.sha256(data).hexdigest()
        return Head(File(path, len(data), sha256, len(data), listing.hub), data)

    def read_safetensors(self, path: str) -> Head:
        return self.read_header(path, lambda data, _: 8 + int.from_bytes(data[:8], "little"))

    def read_header(self, path: str, measure: Callable[[bytes, int], int | None]) -> Head:
        """Read the header of a weights file, in doubling steps. `measure` gets the first bytes and
        the file's size, and returns the header's size, or None if it needs more."""
        listing = self.look_up(path)
        limit = min(listing.size, MAX_HEADER_BYTES)
        if listing.has_sha256:
            data = self._extend(listing, b"", CHUNK_BYTES)
            sha256 = listing.digest
        else:
            data = self._read_whole(listing)
            sha256 = hashlib.sha256(data).hexdigest()
        while (size := measure(data, listing.size)) is None and len(data) < limit:
            data = self._extend(listing, data, min(2 * len(data), limit))
        if size is None or size > limit:
            raise ModelError(f"{path} on Hugging Face is damaged; choose another model")
        data = self._extend(listing, data, cdiv(size, CHUNK_BYTES) * CHUNK_BYTES)
        return Head(File(path, listing.size, sha256, size, listing.hub), data)

    def release(self, head: Head) -> None:
        """Stop counting a header that is not kept against the limit for metadata."""
        with self._lock:
            self._metadata_bytes -= len(head.data)

    def download(self, path: str, directory: Path) -> None:
        """Write a file that is no part of a model into `directory`. Also raises `OSError`."""
        listing = self.look_up(path)
        if listing.size > (room := space.room(directory)):
            raise space.no_room_error(self.name, listing.size, room)
        digest = listing.start_hash()
        (directory / path).parent.mkdir(exist_ok=True)
        with (directory / path).open("wb") as file:
            for offset in range(0, listing.size, DOWNLOAD_BYTES):
                data = _read(listing, offset, min(DOWNLOAD_BYTES, listing.size - offset))
                digest.update(data)
                file.write(data)
        listing.check(digest)

    def _read_whole(self, listing: Listing) -> bytes:
        data = self._extend(listing, b"", listing.size)
        digest = listing.start_hash()
        digest.update(data)
        listing.check(digest)
        return data

    def _extend(self, listing: Listing, data: bytes, length: int) -> bytes:
        """Read on after a file's first bytes, up to `length`. What stays in memory is bounded."""
        size = max(0, min(length, listing.size) - len(data))
        with self._lock:
            self._metadata_bytes += size
            check_metadata_size(self._metadata_bytes)
        return data + _read(listing, len(data), size)


def _read(listing: Listing, offset: int, size: int) -> bytes:
    with closing(HubReader(listing.hub, listing.size, listing.digest)) as reader:
        for pause in RETRY_PAUSES_S:
            try:
                return reader.read(offset, size)
            except HubUnavailable as error:
                log.info("reading %s again: %s", listing.hub.path, error)
                reader.close()
                time.sleep(pause)
        return reader.read(offset, size)
