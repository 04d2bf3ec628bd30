"""Keeps models from other nodes, each in a directory that looks like any other model's.

Weight files have their full size from the start, with holes for missing data. Everything here
blocks.
"""

import errno
import hashlib
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec

from pxd.models.chunks import SIDE_DIRECTORY, ChunkedFile, digest_of, journal_path
from pxd.models.describe import describe_checkpoint
from pxd.models.errors import ModelError, NoRoom
from pxd.models.fingerprint import fingerprint
from pxd.models.integrity import HEADS, Heads
from pxd.models.manifest import (
    LABEL,
    Label,
    Manifest,
    MetadataFile,
    WeightsFile,
    metadata_files,
    read_label,
)


class Store:
    """The models below `root`."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def place(self, name: str, model: "Manifest | Label") -> Path:
        """The directory for exactly this model, whether it exists or not."""
        content = msgspec.json.encode((name, model.fingerprint, model.mark))
        slug = re.sub(r"[^A-Za-z0-9.-]+", "-", name.rstrip("/").rpartition("/")[2]).strip("-.")
        return self._root / f"{slug[:60] or 'model'}-{hashlib.sha256(content).hexdigest()[:16]}"

    def workplace(self, name: str) -> Path:
        """Where a quantised copy is made before `adopt` stores it."""
        return self._root / f".{hashlib.sha256(name.encode()).hexdigest()[:16]}.part"

    def adopt(self, name: str, source: str) -> None:
        """Store the copy in the workplace of `name`; `source` is the original's fingerprint."""
        directory = self.workplace(name)
        checkpoint = describe_checkpoint(directory)
        label = Label(name, checkpoint.fingerprint, fingerprint(directory), source=source)
        # Open all files first: once there is a journal, chunks without a digest count as missing.
        for file in open_weights(directory):
            file.digests(0, file.count)
            with file.path.open("rb") as written:
                os.fsync(written.fileno())
        write_label(directory, label)
        place = self.place(name, label)
        shutil.rmtree(place, ignore_errors=True)
        directory.rename(place)

    def find(self, name: str, fingerprint: str = "", mark: str = "") -> Path | None:
        """The directory of a model, the latest if there are several. It may be incomplete."""
        found = [
            (changed, directory)
            for changed, directory, label in self._labels()
            if label.name == name
            and fingerprint in ("", label.fingerprint)
            and mark in ("", label.mark)
        ]
        return max(found)[1] if found else None

    def names(self) -> list[str]:
        return sorted({label.name for _, _, label in self._labels()})

    def remove(self, name: str) -> int:
        """Delete all stored copies of a model; returns how many there were."""
        found = [directory for _, directory, label in self._labels() if label.name == name]
        for directory in found:
            # Without its label, a half-deleted directory is never found.
            (directory / LABEL).unlink()
            shutil.rmtree(directory)
        return len(found)

    def discard_unfinished(self) -> None:
        """Delete what a killed node left of copies. Call this before any copy is made."""
        for place in self._root.glob(".*.part"):
            shutil.rmtree(place, ignore_errors=True)

    def _labels(self) -> Iterator[tuple[int, Path, Label]]:
        """Yield each label with the time when it was written."""
        for path in sorted(self._root.glob(f"*/{LABEL}")):
            directory = path.parents[1]
            try:
                if label := read_label(directory):
                    yield path.stat().st_mtime_ns, directory, label
            except (ModelError, FileNotFoundError):
                continue  # from another release, or being deleted now


def make_place(directory: Path, size: int) -> None:
    """Make a directory that pxd fills, with room for `size` bytes. Raises `ModelError`."""
    (directory / SIDE_DIRECTORY).mkdir(parents=True, exist_ok=True)
    check_room(directory, size)


def make_empty(directory: Path) -> None:
    """Make the directory for a copy, unless the sandbox has. Raises `FileExistsError` if it has
    files."""
    directory.mkdir(parents=True, exist_ok=True)
    if any(directory.iterdir()):
        raise FileExistsError(f"{directory} is not empty")


def open_weights(directory: Path) -> list[ChunkedFile]:
    return [ChunkedFile(path) for path in sorted(directory.glob("model*.safetensors"))]


def write_label(directory: Path, label: Label) -> None:
    """Call this last: a directory without a label counts as incomplete. Small files and
    headers count as intact as they are now."""
    content = msgspec.json.encode(label)
    heads: Heads = {LABEL: (len(content), digest_of(content))}
    for path in metadata_files(directory):
        data = path.read_bytes()
        heads[path.relative_to(directory).as_posix()] = len(data), digest_of(data)
    for file in open_weights(directory):
        heads[file.path.name] = file.head, digest_of(file.read(0, file.head))
    _replace(directory / HEADS, msgspec.msgpack.encode(heads))
    _replace(directory / LABEL, content)


def has_head(directory: Path, file: MetadataFile | WeightsFile) -> bool:
    """Whether a file's header is here, or all of a small file."""
    path = directory / file.name
    if not path.is_file() or path.stat().st_size != file.size:
        return False
    with path.open("rb") as opened:
        return digest_of(opened.read(file.head)) == file.digest


def put_head(directory: Path, file: MetadataFile | WeightsFile, head: bytes) -> None:
    """Make a file that begins with `head`, followed by holes."""
    (directory / file.name).parent.mkdir(exist_ok=True)
    # A journal of an earlier file with this name is no longer valid.
    journal_path(directory / file.name).unlink(missing_ok=True)
    _replace(directory / file.name, head, file.size)


def _replace(path: Path, data: bytes, size: int = 0) -> None:
    """Write a file of at least `size` bytes, completely or not at all."""
    temporary = path.with_name(f".{path.name}.part")
    with temporary.open("wb") as file:
        file.write(data)
        file.truncate(max(size, len(data)))
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def disk_error(name: str, error: OSError) -> ModelError:
    """Explain why the disk could not store a model."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return NoRoom(f"no space left for {name}: free some, and it continues by itself")
    return ModelError(f"{name} cannot be stored here: {error}")


def check_room(directory: Path, wanted: int) -> None:
    """Raises `ModelError` if there is no room for `wanted` more bytes."""
    free = shutil.disk_usage(directory).free
    if free < wanted:
        raise NoRoom(
            f"no space left: {wanted / (1 << 30):.2f} GiB are needed and {directory} has "
            f"{free / (1 << 30):.2f} GiB free; free some, and it continues by itself"
        )
