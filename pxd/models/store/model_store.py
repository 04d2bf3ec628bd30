"""Keeps models from other nodes and GGUF models from the hub, each in a directory of its own.

Weight files have their full size from the start, with holes for missing data. Everything here
blocks.

Such a directory is a "copy". Its label, a small JSON file, names the model and its version: the
fingerprint of configuration and weights, and the files digest, which adds the tokenizer. The store
sees only directories with a label. Each weights file has a journal of the chunks that are present.
"""

import hashlib
import os
import re
import shutil
from collections.abc import Collection, Container, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import weight_files
from pxd.models.gguf.origin import ORIGIN_FILE
from pxd.models.store.chunks import (
    BOOKKEEPING_DIR,
    Chunk,
    ChunkedFile,
    hash_bytes,
    journal_path,
    read_tensor_spans,
)
from pxd.models.store.files_digest import digest_files
from pxd.models.store.integrity import CHUNKS_PER_JOB, HEADER_DIGESTS, MAX_THREADS, HeaderDigests
from pxd.models.store.manifest import (
    LABEL_FILE,
    Manifest,
    MetadataFile,
    ModelLabel,
    WeightsFile,
    metadata_files,
    read_label,
)


class _StoredCopy(NamedTuple):
    directory: Path
    label: ModelLabel
    label_mtime_ns: int


class ModelStore:
    """The models below `root`."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def directory_of(self, name: str, model: Manifest | ModelLabel) -> Path:
        """Return the directory for exactly this model, whether it exists or not."""
        content = msgspec.json.encode((name, model.fingerprint, model.files_digest))
        slug = re.sub(r"[^A-Za-z0-9.-]+", "-", name.rstrip("/").rpartition("/")[2]).strip("-.")
        return self.root / f"{slug[:60] or 'model'}-{hashlib.sha256(content).hexdigest()[:16]}"

    def staging_directory(self, name: str) -> Path:
        """Return where a merged model is written before `commit_staged` stores it."""
        return self.root / f".{hashlib.sha256(name.encode()).hexdigest()[:16]}.part"

    def commit_staged(self, name: str, inputs_digest: str) -> None:
        """Move a merged model from its staging directory into the store.

        `inputs_digest` identifies the base model and the adapter that it was merged from.
        """
        directory = self.staging_directory(name)
        model_files = describe_files(directory)
        label = ModelLabel(
            name, model_files.fingerprint, digest_files(directory), source=inputs_digest
        )
        # Flush the files, and fill their journals: `digests` stores what it computes. Open all
        # files first. The first journal creates `BOOKKEEPING_DIR`, and a file that is opened after
        # that counts as a sparse copy without any chunks.
        files = open_weights(directory)
        with ThreadPoolExecutor(MAX_THREADS) as pool:
            jobs: list[Future[Any]] = [pool.submit(_sync, file.path) for file in files]
            for file in files:
                for first in range(0, file.num_chunks, CHUNKS_PER_JOB):
                    count = min(CHUNKS_PER_JOB, file.num_chunks - first)
                    jobs.append(pool.submit(file.digests, first, count))
        for job in jobs:
            job.result()
        write_label(directory, label)
        target = self.directory_of(name, label)
        shutil.rmtree(target, ignore_errors=True)
        directory.rename(target)

    def find(self, name: str, fingerprint: str = "", files_digest: str = "") -> Path | None:
        """Return the latest copy of a model, which may lack weights. An empty fingerprint or files
        digest matches any."""
        copies = [
            copy
            for copy in self._list_copies()
            if copy.label.name == name
            and fingerprint in ("", copy.label.fingerprint)
            and files_digest in ("", copy.label.files_digest)
        ]
        if not copies:
            return None
        return max(copies, key=lambda copy: (copy.label_mtime_ns, copy.directory)).directory

    def names(self) -> list[str]:
        return sorted({copy.label.name for copy in self._list_copies()})

    def directories(self, name: str) -> list[Path]:
        """Return the directories of all stored copies of a model."""
        return [copy.directory for copy in self._list_copies() if copy.label.name == name]

    def remove(self, name: str) -> int:
        """Delete all stored copies of a model; returns how many there were."""
        directories = self.directories(name)
        for directory in directories:
            _delete(directory)
        return len(directories)

    def discard_outdated(self, name: str, wanted: Container[str]) -> bool:
        """Delete the fetched copies of a model whose files digests are not `wanted`, and return
        whether there were any. Merged models stay, because the hub cannot supply them again."""
        outdated = [
            copy.directory
            for copy in self._list_copies()
            if copy.label.name == name
            and copy.label.files_digest not in wanted
            and not copy.label.has_merged_adapter
        ]
        for directory in outdated:
            _delete(directory)
        return bool(outdated)

    def discard_unfinished(self) -> None:
        """Delete what a killed node left of copies. Call this before any copy is made."""
        for directory in self.root.glob(".*.part"):
            shutil.rmtree(directory, ignore_errors=True)

    def _list_copies(self) -> Iterator[_StoredCopy]:
        for path in sorted(self.root.glob(f"*/{LABEL_FILE}")):
            directory = path.parents[1]
            try:
                if label := read_label(directory):
                    yield _StoredCopy(directory, label, path.stat().st_mtime_ns)
            except (ModelError, FileNotFoundError):
                continue  # from another release, or being deleted now


def make_directory(directory: Path) -> None:
    """Make a directory that pxd fills."""
    (directory / BOOKKEEPING_DIR).mkdir(parents=True, exist_ok=True)


def make_empty_directory(directory: Path) -> None:
    """Create a directory if it does not exist. Raises `FileExistsError` if it has files."""
    directory.mkdir(parents=True, exist_ok=True)
    if any(directory.iterdir()):
        raise FileExistsError(f"{directory} is not empty")


def open_weights(directory: Path) -> list[ChunkedFile]:
    return [ChunkedFile(path) for path in weight_files(directory)]


def missing_chunks(files: Iterable[ChunkedFile], tensors: Container[str]) -> dict[Chunk, int]:
    """Return the chunks of `tensors` that are not here, in order and with their sizes."""
    return {
        chunk: file.num_bytes(chunk.number, 1)
        for file in files
        for chunk in file.chunks_of(tensors)
        if not file.has_chunk(chunk.number)
    }


def missing_bytes(directory: Path, tensors: Collection[str]) -> int:
    return sum(file.missing_bytes(tensor) for file in open_weights(directory) for tensor in tensors)


def tensor_bytes(directory: Path, tensors: Container[str]) -> int:
    spans = (span for path in weight_files(directory) for span in read_tensor_spans(path).items())
    return sum(end - begin for name, (begin, end) in spans if name in tensors)


def write_label(directory: Path, label: ModelLabel) -> None:
    """Write a copy's label, and the digests of its small files and headers as they are now. Call
    this last: a directory without a label counts as incomplete."""
    content = msgspec.json.encode(label)
    headers: HeaderDigests = {LABEL_FILE: (len(content), hash_bytes(content))}
    for path in metadata_files(directory):
        data = path.read_bytes()
        headers[path.relative_to(directory).as_posix()] = len(data), hash_bytes(data)
    headers.pop(ORIGIN_FILE, None)  # This file may be rewritten for a later commit on the hub.
    for file in open_weights(directory):
        headers[file.path.name] = file.header_size, hash_bytes(file.read(0, file.header_size))
    _write_atomically(directory / HEADER_DIGESTS, msgspec.msgpack.encode(headers))
    _write_atomically(directory / LABEL_FILE, content)


def has_header(directory: Path, file: MetadataFile | WeightsFile) -> bool:
    """Return whether a file's header is here, or all of a small file."""
    path = directory / file.name
    if not path.is_file() or path.stat().st_size != file.size:
        return False
    with path.open("rb") as opened:
        return hash_bytes(opened.read(file.header_size)) == file.digest


def write_header(directory: Path, file: MetadataFile | WeightsFile, header: bytes) -> None:
    """Create a file that begins with `header`, followed by holes."""
    (directory / file.name).parent.mkdir(exist_ok=True)
    # A journal of an earlier file with this name is no longer valid.
    journal_path(directory / file.name).unlink(missing_ok=True)
    _write_atomically(directory / file.name, header, file.size)


def _delete(directory: Path) -> None:
    # Without its label, a half-deleted directory is never found.
    (directory / LABEL_FILE).unlink()
    shutil.rmtree(directory)


def _sync(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())


def _write_atomically(path: Path, data: bytes, size: int = 0) -> None:
    """Write a file of at least `size` bytes, completely or not at all."""
    temporary = path.with_name(f".{path.name}.part")
    with temporary.open("wb") as file:
        file.write(data)
        file.truncate(max(size, len(data)))
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
