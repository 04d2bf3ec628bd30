"""Tells pxd's downloads in the hub's cache from those of other programs, and deletes only the
former. Everything here blocks, and may raise `OSError`.

pxd writes a receipt for each file that it downloads. Receipts lie in the repository's directory,
so they go when a user deletes that. One counts only while its file's modification time is as noted.

In the cache, `root` is a repository's directory, models--OWNER--NAME. The bytes of a file are in
blobs/DIGEST (`data` below), and snapshots/COMMIT/PATH links to them (`file` is that COMMIT/PATH).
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

from pxd.models.store.disk_usage import files_below
from pxd.patches import disable_shared_blobs
from pxd.settings import GGUF
from pxd.wire import DECODE_ERRORS

RECEIPTS = ".pxd-receipts"
MAX_RECEIPT_BYTES = 4096

_REPOSITORY = re.compile(r"[A-Za-z0-9][\w.-]{0,95}/[A-Za-z0-9][\w.-]{0,95}")
_RelativePath = Annotated[str, msgspec.Meta(pattern=r"\A[^/\0][^\0]*\Z")]


class _Receipt(msgspec.Struct, frozen=True):
    data: _RelativePath
    """The file with the bytes, relative to the repository's directory; usually a blob."""
    file: _RelativePath
    """Its name below `snapshots`: COMMIT/PATH."""
    changed: int = 0
    """The modification time of `data` in nanoseconds; 0 while the download is unfinished."""


class CachedFiles(NamedTuple):
    """The files with a model's bytes: those that pxd downloaded, whole or in part, and others."""

    downloaded: frozenset[Path] = frozenset()
    others: frozenset[Path] = frozenset()


def cache_root() -> Path:
    from huggingface_hub.constants import HF_HUB_CACHE

    return Path(HF_HUB_CACHE)


def repository_directory(repository: str) -> Path:
    return cache_root() / f"models--{repository.replace('/', '--')}"


def write_receipt(repository: str, data: Path, file: str) -> None:
    """Note that pxd has downloaded `data`, or begins to if it does not exist. `file` is
    COMMIT/PATH."""
    root = repository_directory(repository)
    changed = data.stat().st_mtime_ns if data.exists() else 0
    receipt = _Receipt(data.relative_to(root).as_posix(), file, changed)
    (root / RECEIPTS).mkdir(exist_ok=True)
    _receipt_path(root, receipt).write_bytes(msgspec.json.encode(receipt))


@contextmanager
def with_receipts(repository: str, patterns: Collection[str]) -> Iterator[None]:
    """Write receipts for the new files that match `patterns` after the block, even if it fails."""
    disable_shared_blobs()
    root = repository_directory(repository)
    before = {
        *root.glob("blobs/*"),
        *(data for _, data in _snapshot_entries(root) if data.exists()),
    }
    try:
        yield
    finally:
        for file, data in _snapshot_entries(root):
            name = file.partition("/")[2]
            asked = any(name == pattern or fnmatch(name, pattern) for pattern in patterns)
            if asked and data not in before and data.is_file():
                write_receipt(repository, data, file)


def downloaded_sources() -> list[str]:
    """Return the hub ids of which pxd has downloaded anything."""
    roots = (receipts.parent for receipts in cache_root().glob(f"models--*/{RECEIPTS}"))
    return sorted(
        root.name.removeprefix("models--").replace("--", "/")
        for root in roots
        if any(_files_of_receipt(root, receipt) for receipt in _receipts(root))
    )


def cached_files(source: str) -> CachedFiles:
    """Return what the cache has of a hub id; nothing for any other source."""
    if (root := _root_of(source)) is None:
        return CachedFiles()
    downloaded = {path for receipt in _receipts(root) for path in _files_of_receipt(root, receipt)}
    # Each GGUF file is a model of its own.
    all_files = {
        data for file, data in _snapshot_entries(root) if not file.endswith(GGUF) and data.is_file()
    }
    return CachedFiles(
        frozenset(downloaded), frozenset(path.resolve() for path in all_files - downloaded)
    )


def delete_downloads(source: str) -> None:
    """Delete the files that `cached_files` calls downloaded, and the repository if it is empty."""
    if (root := _root_of(source)) is None or not (root / RECEIPTS).is_dir():
        return
    downloaded = cached_files(source).downloaded
    for file, data in list(_snapshot_entries(root)):
        if data in downloaded:
            (root / "snapshots" / file).unlink(missing_ok=True)
    for path in downloaded:
        path.unlink(missing_ok=True)
    for receipt in _receipts(root):
        _receipt_path(root, receipt).unlink(missing_ok=True)
    kept = (path.relative_to(root).parts[0] for path in files_below(root))
    # These folders hold only the hub client's bookkeeping.
    if not root.is_symlink() and {*kept} <= {"refs", "trees", ".no_exist"}:
        shutil.rmtree(root)


def delete_commit(source: str, commit: str) -> None:
    """Delete what pxd has downloaded of one commit, except for blobs that other commits use."""
    if (root := _root_of(source)) is None:
        return
    downloaded = cached_files(source).downloaded
    entries = dict(_snapshot_entries(root))
    outdated = {file for file in entries if file.startswith(f"{commit}/")}
    in_use = {data for file, data in entries.items() if file not in outdated}
    for file in outdated:
        if entries[file] in downloaded:
            (root / "snapshots" / file).unlink()
            if entries[file] not in in_use:
                entries[file].unlink(missing_ok=True)


def _root_of(source: str) -> Path | None:
    if _REPOSITORY.fullmatch(source) and ".." not in source:
        return repository_directory(source)
    return None


def _snapshot_entries(root: Path) -> Iterator[tuple[str, Path]]:
    """Each file of each snapshot as COMMIT/PATH, and the blob or the file that has its bytes."""
    for path in files_below(root / "snapshots"):
        file = path.relative_to(root / "snapshots").as_posix()
        if not path.is_symlink():
            yield file, path
        else:
            target = Path(os.path.normpath(path.parent / path.readlink()))
            if target.parent == root / "blobs":
                yield file, target


def _receipt_path(root: Path, receipt: _Receipt) -> Path:
    return root / RECEIPTS / hashlib.sha256(receipt.data.encode()).hexdigest()[:32]


def _receipts(root: Path) -> list[_Receipt]:
    receipts = []
    for path in filter(os.path.isfile, (root / RECEIPTS).glob("*")):
        try:
            with path.open("rb") as file:
                receipts.append(msgspec.json.decode(file.read(MAX_RECEIPT_BYTES), type=_Receipt))
        except (*DECODE_ERRORS, FileNotFoundError, PermissionError):
            continue  # Without a receipt, the file counts as another program's.
    return receipts


def _files_of_receipt(root: Path, receipt: _Receipt) -> list[Path]:
    """Return the file that a receipt is valid for, if any."""
    # `changed` is 0 for an unfinished download, whose file is still growing under another name.
    path = root / (receipt.data if receipt.changed else f"{receipt.data}.incomplete")
    # Other users may write to a shared cache.
    inside = path.parent.resolve().is_relative_to(root.resolve())
    if not inside or path.is_symlink() or not path.is_file():
        return []
    return [path] if receipt.changed in (0, path.stat().st_mtime_ns) else []
