"""Tracks which files in the Hugging Face cache pxd has downloaded, so that it deletes only those.

The cache is shared with other programs. pxd adds a receipt for each of its own downloads:

    models--OWNER--NAME/
        blobs/DIGEST            a file's bytes
        snapshots/COMMIT/PATH   a link to the blob
        .pxd-receipts/HASH      the receipt, valid until the blob's modification time changes

Everything here blocks, and may raise `OSError`.
"""

import hashlib
import os
import re
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from fnmatch import fnmatch
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from pxd.models.store.disk_usage import walk_files
from pxd.patches import disable_shared_blobs
from pxd.settings import GGUF
from pxd.wire import DECODE_ERRORS

RECEIPTS = ".pxd-receipts"
MAX_RECEIPT_BYTES = 4096

_REPOSITORY = re.compile(r"[A-Za-z0-9][\w.-]{0,95}/[A-Za-z0-9][\w.-]{0,95}")
_RelativePath = Annotated[str, msgspec.Meta(pattern=r"\A[^/\0][^\0]*\Z")]


class _Receipt(msgspec.Struct, frozen=True):
    blob: _RelativePath = msgspec.field(name="data")
    """The file with the bytes, relative to the repository's directory; usually a blob."""
    snapshot_file: _RelativePath = msgspec.field(name="file")
    """Its name below `snapshots`: COMMIT/PATH."""
    mtime_ns: int = msgspec.field(name="changed", default=0)
    """The modification time of `blob`; 0 while the download is unfinished."""

    @property
    def is_finished(self) -> bool:
        return self.mtime_ns != 0


class CachedFiles(NamedTuple):
    """The files with a model's bytes: those that pxd downloaded, whole or in part, and others."""

    downloaded: frozenset[Path] = frozenset()
    others: frozenset[Path] = frozenset()


def cache_root() -> Path:
    from huggingface_hub.constants import HF_HUB_CACHE

    return Path(HF_HUB_CACHE)


def repository_directory(repository: str) -> Path:
    return cache_root() / f"models--{repository.replace('/', '--')}"


def write_receipt(repository: str, blob: Path, snapshot_file: str) -> None:
    """Note that pxd has downloaded `blob`, or begins to if it does not exist. `snapshot_file` is
    COMMIT/PATH."""
    repo_dir = repository_directory(repository)
    mtime_ns = blob.stat().st_mtime_ns if blob.exists() else 0
    receipt = _Receipt(blob.relative_to(repo_dir).as_posix(), snapshot_file, mtime_ns)
    (repo_dir / RECEIPTS).mkdir(exist_ok=True)
    _receipt_path(repo_dir, receipt).write_bytes(msgspec.json.encode(receipt))


@contextmanager
def record_downloads(repository: str, patterns: Collection[str]) -> Iterator[None]:
    """Write receipts for the new files that match `patterns` after the block, even if it fails."""
    disable_shared_blobs()
    repo_dir = repository_directory(repository)
    existing_blobs = {
        *repo_dir.glob("blobs/*"),
        *(blob for _, blob in _snapshot_entries(repo_dir) if blob.exists()),
    }
    try:
        yield
    finally:
        for snapshot_file, blob in _snapshot_entries(repo_dir):
            name = snapshot_file.partition("/")[2]
            was_requested = any(name == pattern or fnmatch(name, pattern) for pattern in patterns)
            if was_requested and blob not in existing_blobs and blob.is_file():
                write_receipt(repository, blob, snapshot_file)


def list_downloaded_repositories() -> list[str]:
    """Return the hub ids of which pxd has downloaded anything."""
    roots = (receipts.parent for receipts in cache_root().glob(f"models--*/{RECEIPTS}"))
    return sorted(
        repo_dir.name.removeprefix("models--").replace("--", "/")
        for repo_dir in roots
        if any(_files_of_receipt(repo_dir, receipt) for receipt in _read_receipts(repo_dir))
    )


def list_cached_files(source: str) -> CachedFiles:
    """Return what the cache has of a hub id; nothing for any other source."""
    if (repo_dir := _find_repo_dir(source)) is None:
        return CachedFiles()
    downloaded = {
        path
        for receipt in _read_receipts(repo_dir)
        for path in _files_of_receipt(repo_dir, receipt)
    }
    # Each GGUF file is a model of its own.
    all_files = {
        blob
        for snapshot_file, blob in _snapshot_entries(repo_dir)
        if not snapshot_file.endswith(GGUF) and blob.is_file()
    }
    return CachedFiles(
        frozenset(downloaded), frozenset(path.resolve() for path in all_files - downloaded)
    )


def delete_downloads(source: str) -> None:
    """Delete the files that `list_cached_files` calls downloaded, and the repository if it is
    empty."""
    if (repo_dir := _find_repo_dir(source)) is None or not (repo_dir / RECEIPTS).is_dir():
        return
    downloaded = list_cached_files(source).downloaded
    for snapshot_file, blob in list(_snapshot_entries(repo_dir)):
        if blob in downloaded:
            (repo_dir / "snapshots" / snapshot_file).unlink(missing_ok=True)
    for path in downloaded:
        path.unlink(missing_ok=True)
    for receipt in _read_receipts(repo_dir):
        _receipt_path(repo_dir, receipt).unlink(missing_ok=True)
    remaining_folders = (path.relative_to(repo_dir).parts[0] for path in walk_files(repo_dir))
    # These folders hold only the hub client's bookkeeping.
    if not repo_dir.is_symlink() and {*remaining_folders} <= {"refs", "trees", ".no_exist"}:
        shutil.rmtree(repo_dir)


def delete_commit(source: str, commit: str) -> None:
    """Delete what pxd has downloaded of one commit, except for blobs that other commits use."""
    if (repo_dir := _find_repo_dir(source)) is None:
        return
    downloaded = list_cached_files(source).downloaded
    entries = dict(_snapshot_entries(repo_dir))
    outdated = {
        snapshot_file for snapshot_file in entries if snapshot_file.startswith(f"{commit}/")
    }
    in_use = {blob for snapshot_file, blob in entries.items() if snapshot_file not in outdated}
    for snapshot_file in outdated:
        if entries[snapshot_file] in downloaded:
            (repo_dir / "snapshots" / snapshot_file).unlink()
            if entries[snapshot_file] not in in_use:
                entries[snapshot_file].unlink(missing_ok=True)


def _find_repo_dir(source: str) -> Path | None:
    if _REPOSITORY.fullmatch(source) and ".." not in source:
        return repository_directory(source)
    return None


def _snapshot_entries(repo_dir: Path) -> Iterator[tuple[str, Path]]:
    """Each file of each snapshot as COMMIT/PATH, and the blob or the file that has its bytes."""
    for path in walk_files(repo_dir / "snapshots"):
        snapshot_file = path.relative_to(repo_dir / "snapshots").as_posix()
        if not path.is_symlink():
            yield snapshot_file, path
        else:
            target = Path(os.path.normpath(path.parent / path.readlink()))
            if target.parent == repo_dir / "blobs":
                yield snapshot_file, target


def _receipt_path(repo_dir: Path, receipt: _Receipt) -> Path:
    return repo_dir / RECEIPTS / hashlib.sha256(receipt.blob.encode()).hexdigest()[:32]


def _read_receipts(repo_dir: Path) -> list[_Receipt]:
    receipts = []
    for path in filter(os.path.isfile, (repo_dir / RECEIPTS).glob("*")):
        try:
            with path.open("rb") as file:
                receipts.append(msgspec.json.decode(file.read(MAX_RECEIPT_BYTES), type=_Receipt))
        except (*DECODE_ERRORS, FileNotFoundError, PermissionError):
            continue  # Without a receipt, the file counts as another program's.
    return receipts


def _files_of_receipt(repo_dir: Path, receipt: _Receipt) -> list[Path]:
    """Return the file that a receipt is valid for, if any."""
    path = repo_dir / (receipt.blob if receipt.is_finished else f"{receipt.blob}.incomplete")
    # Other users may write to a shared cache.
    is_inside = path.parent.resolve().is_relative_to(repo_dir.resolve())
    if not is_inside or path.is_symlink() or not path.is_file():
        return []
    was_modified = path.stat().st_mtime_ns != receipt.mtime_ns
    return [] if receipt.is_finished and was_modified else [path]
