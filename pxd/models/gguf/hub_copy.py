"""Makes a sparse copy of a GGUF model on the hub, and downloads chunks into it.

Everything here blocks, and raises `ModelError` and `OSError`.
"""

import logging
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from pxd.models.describe import contents_digest, describe_files
from pxd.models.errors import HubUnavailable, ModelError
from pxd.models.gguf.directory import MMPROJ, part_file_names, read_metadata_value
from pxd.models.gguf.hub_repository import GgufRepository, RemoteGguf
from pxd.models.gguf.linked_directory import metadata_texts
from pxd.models.gguf.origin import ORIGIN, HubFile, read_origin
from pxd.models.hub.hub_reader import HubReader
from pxd.models.store import model_store
from pxd.models.store.chunks import ChunkedFile, digest_of, journal_path
from pxd.models.store.files_digest import digest_metadata
from pxd.models.store.integrity import damaged_metadata
from pxd.models.store.local_models import part_names
from pxd.models.store.manifest import (
    LABEL,
    MAX_METADATA_BYTES,
    MetadataFile,
    ModelLabel,
    WeightsFile,
)
from pxd.weights.gguf import join_parts

log = logging.getLogger("pxd.models")

CHUNKS_PER_REQUEST = 512
CHUNKS_PER_WRITE = 32
"""Each write waits for the disk. A node that is killed loses at most this many chunks."""


def read_headers(source: str, commit: str = "") -> dict[str, RemoteGguf]:
    """Download the headers of OWNER/REPO:TAG and of its projector, by their names in a copy."""
    name, _, tag = source.partition(":")
    repository = GgufRepository(name, commit)
    model = repository.find_model(tag)
    parts: list[RemoteGguf] = []
    for path in part_names(Path(model)):
        parts.append(repository.read(str(path)))
        if sum(len(part.head) for part in parts) > MAX_METADATA_BYTES:
            raise ModelError(f"the headers of {model} exceed {MAX_METADATA_BYTES >> 20} MiB")
    remotes = dict(zip(part_file_names(len(parts)), parts, strict=True))
    hidden_size = read_metadata_value(parts[0].header, ".embedding_length", int)
    if projector := repository.find_projector(model, hidden_size):
        remotes[MMPROJ] = projector
    return remotes


def store_headers(
    store: model_store.ModelStore, name: str, remotes: Mapping[str, RemoteGguf]
) -> Path:
    """Return the copy of the model `name` with these headers. Weights that are here stay."""
    parts = [remote for file, remote in remotes.items() if file != MMPROJ]
    header = join_parts({Path(part.file.path): part.header for part in parts})
    texts = metadata_texts(Path(parts[0].file.path), header)
    origin = {file: remote.file for file, remote in remotes.items()}
    store.root.mkdir(parents=True, exist_ok=True)
    # The name of the copy's directory depends on the files in it.
    with TemporaryDirectory(prefix=".", suffix=".part", dir=store.root) as temporary:
        scratch = Path(temporary)
        _write_files(scratch, texts, remotes)
        fingerprint = describe_files(scratch, layout_only=True).layout
        fingerprint += contents_digest({file: origin[file].digest for file in origin})
        files_digest = digest_metadata(scratch, fingerprint)
    label = ModelLabel(name, fingerprint, files_digest, parts[0].file.commit)
    directory = store.directory_of(name, label)
    model_store.make_directory(directory)
    for earlier in store.directories(name):
        _link_unchanged(earlier, directory, origin)
    _write_files(directory, texts | {ORIGIN: msgspec.json.encode(origin).decode()}, remotes)
    # The same bytes in a later commit are the same revision, and keep their label.
    if not (directory / LABEL).exists() or damaged_metadata(directory):
        model_store.write_label(directory, label)
    return directory


def _write_files(
    directory: Path, texts: Mapping[str, str], remotes: Mapping[str, RemoteGguf]
) -> None:
    heads: dict[MetadataFile | WeightsFile, bytes] = {}
    for name, text in texts.items():
        data = text.encode()
        heads[MetadataFile(name, len(data), digest_of(data))] = data
    for name, remote in remotes.items():
        data = remote.head
        heads[WeightsFile(name, remote.file.size, len(data), digest_of(data))] = data
    for file, data in heads.items():
        if not model_store.has_header(directory, file):
            model_store.write_header(directory, file, data)


def _link_unchanged(earlier: Path, directory: Path, origin: Mapping[str, HubFile]) -> None:
    """Reuse the files of an earlier revision. A new chat template changes only the first part."""
    for name, file in read_origin(earlier).items():
        is_same = name in origin and origin[name].digest == file.digest
        if is_same and journal_path(earlier / name).exists() and not (directory / name).exists():
            try:
                os.link(earlier / name, directory / name)
                shutil.copyfile(journal_path(earlier / name), journal_path(directory / name))
            except OSError as error:
                log.info("%s will be downloaded again: %s", file.path, error)


def download_chunks(
    reader: HubReader,
    file: ChunkedFile,
    numbers: Sequence[int],
    on_received: Callable[[int], None],
    max_seconds: float,
) -> None:
    """Download chunks into `file`, and close the reader. What arrives before a failure is kept.

    Args:
        numbers: The chunks, in ascending order.
        on_received: Gets the size of each chunk. If it raises, the download stops.
        max_seconds: After this time, no further request is begun.
    """
    deadline = time.monotonic() + max_seconds
    with closing(reader):
        for run in _requests(numbers):
            last_offset, last_size = file.span(run[-1], 1)
            end = last_offset + last_size
            for index in range(0, len(run), CHUNKS_PER_WRITE):
                chunks = []
                try:
                    for number in run[index : index + CHUNKS_PER_WRITE]:
                        chunks.append(reader.read(*file.span(number, 1), read_ahead_to=end))
                        on_received(len(chunks[-1]))
                except HubUnavailable:
                    _write_chunks(file, run[index], chunks)
                    raise
                _write_chunks(file, run[index], chunks)
            if reader.supports_ranges and time.monotonic() > deadline:
                return


def _requests(numbers: Sequence[int]) -> Iterator[list[int]]:
    """Split chunks into consecutive runs, one for each request."""
    for _, group in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0]):
        run = [number for _, number in group]
        for index in range(0, len(run), CHUNKS_PER_REQUEST):
            yield run[index : index + CHUNKS_PER_REQUEST]


def _write_chunks(file: ChunkedFile, first: int, chunks: list[bytes]) -> None:
    if chunks:
        file.write(first, memoryview(b"".join(chunks)), b"".join(map(digest_of, chunks)))
