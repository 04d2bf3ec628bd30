"""Opens a model's files to send them to other nodes.

Another node first asks for the manifest, which lists the files and the chunks of weights that are
here. Then it asks for the digests of chunks, and for ranges of bytes.
"""

from collections.abc import Iterator
from pathlib import Path

import msgspec

from pxd.models.describe import describe_files, snapshot_commit
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import weight_files
from pxd.models.store.chunks import (
    BOOKKEEPING_DIR,
    ChunkedFile,
    DamagedChunk,
    MissingData,
    hash_bytes,
)
from pxd.models.store.containment import check_file, is_gguf_link
from pxd.models.store.files_digest import digest_files
from pxd.models.store.integrity import discard_blob, is_damaged_blob
from pxd.models.store.manifest import (
    MAX_METADATA_BYTES,
    MAX_MTIME_NS,
    Manifest,
    MetadataFile,
    MetadataName,
    WeightsFile,
    metadata_files,
    read_label,
)

DirectoryStamp = tuple[tuple[str, int, int], ...]
"""The name, size and ctime of each file."""


class SharedFiles:
    """A model's files as they were when this object was made. Blocks."""

    def __init__(self, directory: Path, journal_dir: Path, revision: str = "") -> None:
        """`journal_dir` is the directory for digests of files that pxd did not create. Raises
        `ModelError`."""
        self.directory = directory
        self.stamp = read_directory_stamp(directory)
        self._intact: set[str] = set()
        """The weights files that have passed `is_damaged_blob`, which reads a whole file."""
        model_files = describe_files(directory)
        label = read_label(directory)
        try:
            self._weights = {
                file: ChunkedFile(directory / file, journal_dir)
                for file in model_files.present_files
            }
            self.manifest = Manifest(
                fingerprint=model_files.fingerprint,
                files_digest=digest_files(directory),
                revision=revision,
                source=label.source if label else "",
                files=tuple(_list_metadata(directory)),
                weights=tuple(map(_list_weights, self._weights.values())),
            )
        except (OSError, MissingData) as error:
            raise ModelError(f"{directory} cannot be read: {error}") from error

    def digests(self, file: str, first: int, count: int) -> bytes:
        """Return the joined digests of `count` chunks from `first` on. A damaged file of a snapshot
        in the hub's cache is deleted. Raises `MissingData`."""
        if file not in self._weights:
            raise MissingData(f"{file} is not here")
        path = self.directory / file
        if file not in self._intact and self._may_be_in_hub_cache(path):
            # The digests of chunks are computed from the file, so the receiver could not notice
            # damage. Compare the file with its published digest first.
            if is_damaged_blob(path):
                if not is_gguf_link(path):  # A linked GGUF file is the user's, so it stays.
                    discard_blob(path)
                raise DamagedChunk(f"{file} in the Hugging Face cache")
            self._intact.add(file)
        return self._weights[file].digests(first, count)

    def _may_be_in_hub_cache(self, path: Path) -> bool:
        return bool(snapshot_commit(self.directory)) or is_gguf_link(path)

    def read(self, file: str, offset: int, size: int) -> bytes:
        """Read bytes of any file in the manifest. Raises `MissingData` and OSError."""
        if file in self._weights:
            return self._weights[file].read_verified(offset, size)
        if all(file != entry.name for entry in self.manifest.files):
            raise MissingData(f"{file} is not here")
        try:
            check_file(self.directory / file, self.directory)
        except ModelError as error:
            raise MissingData(f"{file} was replaced") from error
        with (self.directory / file).open("rb") as opened:
            opened.seek(offset)
            data = opened.read(size)
        if len(data) < size:
            raise MissingData(f"{file} has no bytes [{offset}, {offset + size})")
        return data


def _list_metadata(directory: Path) -> Iterator[MetadataFile]:
    total = 0
    for path in metadata_files(directory):
        total += path.stat().st_size
        if total > MAX_METADATA_BYTES:
            raise ModelError(f"{directory} has over {MAX_METADATA_BYTES >> 20} MiB of small files")
        try:
            name = msgspec.convert(path.relative_to(directory).as_posix(), MetadataName)
        except msgspec.ValidationError:
            continue  # models have no files with such names
        data = path.read_bytes()
        yield MetadataFile(name, len(data), hash_bytes(data))


def _list_weights(file: ChunkedFile) -> WeightsFile:
    digest = hash_bytes(file.read(0, file.header_size))
    mtime_ns = min(max(0, file.path.stat().st_mtime_ns), MAX_MTIME_NS)
    return WeightsFile(
        file.path.name, file.size, file.header_size, digest, tuple(file.present_runs()), mtime_ns
    )


def read_directory_stamp(directory: Path) -> DirectoryStamp:
    """Return a value that changes whenever a model's files do. Raises `ModelError`."""
    try:
        paths = [*metadata_files(directory), *weight_files(directory)]
        paths += sorted((directory / BOOKKEEPING_DIR).glob("*.chunks"))
        stats = ((path.name, path.stat()) for path in paths)
        # Use the inode's change time: `cp -p` and others set back the modification time.
        return tuple((name, stat.st_size, stat.st_ctime_ns) for name, stat in stats)
    except OSError as error:
        raise ModelError(f"{directory} cannot be read: {error}") from error
