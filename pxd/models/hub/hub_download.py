"""Downloads one large file into the hub's cache, and resumes a download that was interrupted.

The hub's client deletes a partial file when it gives up, and never reuses one. Everything here
blocks, and raises whatever that client raises.

The cache keeps a file's bytes as a blob, named by its ETag. This module downloads the blob itself,
then lets the client link it into the commit's snapshot.
"""

import hashlib
import logging
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from pxd.models.hub.hub_cache import record_downloads, repository_directory, write_receipt
from pxd.patches import set_download_chunk_size

log = logging.getLogger("pxd.models")

Progress = Callable[[float], None]

BUFFER_BYTES = 256 << 10
"""A broken connection loses at most this much."""

_SHA256 = re.compile(r"[0-9a-f]{64}")
_ETAG = re.compile(r"[\w-]{1,128}")


def download(repo_id: str, commit: str, file: str, progress: Progress) -> Path:
    """Return the path of a repository's file in the cache. `progress` gets the fraction done,
    0 to 1; if it raises, the download stops and can be resumed."""
    from huggingface_hub import (
        get_hf_file_metadata,
        hf_hub_download,
        hf_hub_url,
        try_to_load_from_cache,
    )
    from huggingface_hub.utils import WeakFileLock

    if isinstance(cached := try_to_load_from_cache(repo_id, file, revision=commit), str):
        return Path(cached)
    url = hf_hub_url(repo_id, file, revision=commit)
    tqdm_class = _progress_bar_class(progress)
    metadata = get_hf_file_metadata(url)
    if metadata.size and _ETAG.fullmatch(metadata.etag or ""):
        blobs = _blobs_directory(repo_id)
        # The hub's client locks the same file, so no two programs write one blob.
        lock = blobs.parents[1] / ".locks" / blobs.parent.name / f"{metadata.etag}.lock"
        for directory in (blobs, lock.parent):
            directory.mkdir(parents=True, exist_ok=True)
        with WeakFileLock(lock):
            blob = blobs / metadata.etag
            if not blob.exists():
                # A receipt lets `pxd rm` delete a file. The first one covers the partial file.
                write_receipt(repo_id, blob, f"{commit}/{file}")
                _finish_blob(url, blob, metadata.size, tqdm_class)
                write_receipt(repo_id, blob, f"{commit}/{file}")
    # If the blob is there, this only links it into the snapshot.
    with record_downloads(repo_id, [file]):
        return Path(hf_hub_download(repo_id, file, revision=commit, tqdm_class=tqdm_class))


class DownloadSize(NamedTuple):
    total_bytes: int
    cached_bytes: int

    @property
    def missing_bytes(self) -> int:
        return self.total_bytes - self.cached_bytes


def fetch_download_size(repo_id: str, commit: str, file: str) -> DownloadSize:
    """Return the size of a file's download, which is zero if the snapshot already has the file."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_url, try_to_load_from_cache

    if isinstance(try_to_load_from_cache(repo_id, file, revision=commit), str):
        return DownloadSize(0, 0)
    metadata = get_hf_file_metadata(hf_hub_url(repo_id, file, revision=commit))
    size = metadata.size or 0
    names = (metadata.etag, f"{metadata.etag}.incomplete")
    cached_sizes = (
        path.stat().st_size for path in _blobs_directory(repo_id).glob("*") if path.name in names
    )
    return DownloadSize(size, min(size, max(cached_sizes, default=0)))


def _blobs_directory(repo_id: str) -> Path:
    return repository_directory(repo_id) / "blobs"


def _finish_blob(url: str, blob: Path, size: int, tqdm_class: Any) -> None:
    """Fetch the rest of a blob. Its name is its digest, so the part that is here belongs to it."""
    from huggingface_hub.file_download import http_get
    from huggingface_hub.utils import build_hf_headers

    set_download_chunk_size(BUFFER_BYTES)
    headers = build_hf_headers() | {"Accept-Encoding": "identity"}
    partial = blob.with_name(f"{blob.name}.incomplete")
    # The hub's client leaves these when it is killed.
    for stale in blob.parent.glob(f"{blob.name}.*.incomplete"):
        stale.unlink(missing_ok=True)
    with partial.open("ab") as file:
        resume_offset = file.tell()
        if resume_offset < size:
            # If it is told the size, the client refuses to begin a file beyond 50 GB.
            expected = size if resume_offset else None
            http_get(
                url,
                file,
                resume_size=resume_offset,
                headers=headers,
                expected_size=expected,
                tqdm_class=tqdm_class,
            )
        if file.tell() < size:
            raise OSError(f"only {file.tell():,} of {size:,} bytes arrived")
    # After a power failure, the old part may have other bytes than were written.
    if resume_offset and not _is_intact(partial, blob.name, size):
        log.warning("%s is damaged, and is being downloaded from the start", partial)
        partial.unlink()
        _finish_blob(url, blob, size, tqdm_class)
    else:
        partial.replace(blob)


def _is_intact(path: Path, etag: str, size: int) -> bool:
    if path.stat().st_size != size:
        return False
    if not _SHA256.fullmatch(etag):
        return True
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == etag


def _progress_bar_class(report: Progress) -> Any:
    """A progress bar class that shows nothing and calls `report` with the fraction done."""
    from huggingface_hub.utils import tqdm

    class Meter(tqdm):  # type: ignore[misc]
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            self._total = kwargs.get("total") or 0
            self._done = kwargs.get("initial") or 0
            super().__init__(*args, **{**kwargs, "disable": True})

        def update(self, n: float | None = 1) -> None:
            self._done += n or 0
            if self._total:
                report(min(self._done / self._total, 1.0))

    return Meter
