"""Downloads a GGUF model from the Hugging Face hub, so that a node stores only the layers it runs.

1. `read_headers` downloads the header of each GGUF file: all bytes before its first tensor.
2. `store_headers` makes a sparse copy: full-size files with a header each, followed by holes.
3. `download_chunks` fills holes by HTTP range requests. A chunk is up to 256 KiB of one tensor.

A large model comes in several GGUF files, its parts. A projector (vision encoder) is one more file.
The copy gives them fixed local names, such as model.gguf, whatever their paths on the hub.

Everything here blocks, and raises `ModelError` and `OSError`.
"""

import logging
import os
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from pxd.models.describe import contents_digest, describe_files
from pxd.models.errors import HubUnavailable, ModelError
from pxd.models.gguf.directory import MMPROJ, part_file_names, read_metadata_value
from pxd.models.gguf.file_names import all_part_paths
from pxd.models.gguf.hub_repository import GgufRepository, RemoteGguf
from pxd.models.gguf.linked_directory import generate_metadata_files
from pxd.models.gguf.origin import ORIGIN_FILE, HubFile, read_origin
from pxd.models.hub.hub_reader import HubReader
from pxd.models.store import model_store
from pxd.models.store.chunks import ChunkedFile, group_consecutive, hash_bytes, journal_path
from pxd.models.store.files_digest import digest_metadata
from pxd.models.store.integrity import find_damaged_metadata
from pxd.models.store.manifest import (
    LABEL_FILE,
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
    """Download the headers of the model OWNER/REPO:TAG and of its projector, and return them by
    local name. Without a `commit`, use the latest."""
    repository_id, _, tag = source.partition(":")
    repository = GgufRepository(repository_id, commit)
    first_part_path = repository.find_model(tag)
    parts: list[RemoteGguf] = []
    for path in all_part_paths(Path(first_part_path)):
        parts.append(repository.read(str(path)))
        if sum(len(part.header_bytes) for part in parts) > MAX_METADATA_BYTES:
            raise ModelError(
                f"the headers of {first_part_path} exceed {MAX_METADATA_BYTES >> 20} MiB"
            )
    remotes = dict(zip(part_file_names(len(parts)), parts, strict=True))
    hidden_size = read_metadata_value(parts[0].header, ".embedding_length", int)
    if projector := repository.find_projector(first_part_path, hidden_size):
        remotes[MMPROJ] = projector
    return remotes


def store_headers(
    store: model_store.ModelStore, name: str, remotes: Mapping[str, RemoteGguf]
) -> Path:
    """Create or repair the sparse copy of the model `name`, and return its directory.

    `remotes` is the result of `read_headers`. Chunks that were downloaded earlier are kept.
    """
    parts = [remote for local_name, remote in remotes.items() if local_name != MMPROJ]
    header = join_parts({Path(part.file.path): part.header for part in parts})
    first_part = parts[0].file
    texts = generate_metadata_files(Path(first_part.path), header)  # config.json and others
    hub_files = {local_name: remote.file for local_name, remote in remotes.items()}
    store.root.mkdir(parents=True, exist_ok=True)
    # The copy's directory is named after two digests of its files. To compute them, write the
    # files to a scratch directory first. The store deletes any ".*.part" that a crash leaves.
    with TemporaryDirectory(prefix=".", suffix=".part", dir=store.root) as temporary:
        scratch = Path(temporary)
        _write_files(scratch, texts, remotes)
        # The fingerprint identifies configuration and weights. No weights are here yet, so the
        # hub's digests stand for them. The files digest also covers the small files.
        fingerprint = describe_files(scratch, layout_only=True).layout
        fingerprint += contents_digest(
            {local_name: hub_files[local_name].digest for local_name in hub_files}
        )
        files_digest = digest_metadata(scratch, fingerprint)
    label = ModelLabel(name, fingerprint, files_digest, first_part.commit)
    directory = store.directory_of(name, label)
    model_store.make_directory(directory)
    for earlier in store.directories(name):
        _link_unchanged(earlier, directory, hub_files)
    _write_files(directory, texts | {ORIGIN_FILE: msgspec.json.encode(hub_files).decode()}, remotes)
    # The label file comes last, because it makes the store list the directory. An intact label is
    # kept: the same bytes in a later commit are the same revision.
    if not (directory / LABEL_FILE).exists() or find_damaged_metadata(directory):
        model_store.write_label(directory, label)
    return directory


def _write_files(
    directory: Path, texts: Mapping[str, str], remotes: Mapping[str, RemoteGguf]
) -> None:
    """Write the small files and the sparse GGUF files. Leave alone those that are already right."""
    leading_bytes: dict[MetadataFile | WeightsFile, bytes] = {}
    for local_name, text in texts.items():
        data = text.encode()
        leading_bytes[MetadataFile(local_name, len(data), hash_bytes(data))] = data
    for local_name, remote in remotes.items():
        data = remote.header_bytes
        leading_bytes[WeightsFile(local_name, remote.file.size, len(data), hash_bytes(data))] = data
    for entry, data in leading_bytes.items():
        # To the store, all of a small file is its "header".
        if not model_store.has_header(directory, entry):
            model_store.write_header(directory, entry, data)


def _link_unchanged(earlier: Path, directory: Path, hub_files: Mapping[str, HubFile]) -> None:
    """Hard-link the unchanged GGUF files of an `earlier` copy into `directory`.

    A new chat template, for example, changes only the first part. Each file's journal, which lists
    the chunks that are present, is copied along.
    """
    for local_name, hub_file in read_origin(earlier).items():
        is_same = local_name in hub_files and hub_files[local_name].digest == hub_file.digest
        if (
            is_same
            and journal_path(earlier / local_name).exists()
            and not (directory / local_name).exists()
        ):
            try:
                os.link(earlier / local_name, directory / local_name)
                shutil.copyfile(
                    journal_path(earlier / local_name), journal_path(directory / local_name)
                )
            except OSError as error:
                log.info("%s will be downloaded again: %s", hub_file.path, error)


def download_chunks(
    reader: HubReader,
    file: ChunkedFile,
    numbers: Sequence[int],
    on_received: Callable[[int], None],
    max_seconds: float,
) -> None:
    """Download chunks into `file`, and close the reader. A broken connection loses no chunk.

    Args:
        numbers: The chunks, in ascending order.
        on_received: Gets the size of each chunk. If it raises, the download stops.
        max_seconds: After this time, no further request is begun, so chunks may remain missing.
    """
    deadline = time.monotonic() + max_seconds
    with closing(reader):
        for run in group_consecutive(numbers, max_length=CHUNKS_PER_REQUEST):
            last_offset, last_size = file.span(run[-1], 1)
            run_end_offset = last_offset + last_size
            for index in range(0, len(run), CHUNKS_PER_WRITE):
                first_number = run[index]
                chunks = []
                try:
                    for number in run[index : index + CHUNKS_PER_WRITE]:
                        offset, size = file.span(number, 1)
                        # Reading ahead lets one HTTP response serve the whole run.
                        chunks.append(reader.read(offset, size, read_ahead_to=run_end_offset))
                        on_received(len(chunks[-1]))
                except HubUnavailable:
                    _write_chunks(file, first_number, chunks)
                    raise
                _write_chunks(file, first_number, chunks)
            # Without range requests, the next call would have to start at byte 0, so go on.
            if reader.supports_ranges and time.monotonic() > deadline:
                return


def _write_chunks(file: ChunkedFile, first: int, chunks: list[bytes]) -> None:
    if chunks:
        file.write(first, memoryview(b"".join(chunks)), b"".join(map(hash_bytes, chunks)))
