"""Finds the GGUF files that OWNER/REPO:TAG means on the hub, and reads their headers.

Everything here blocks, and raises `ModelError`.

A tag is a quantization (Q4_K_M), a file name or a folder. A large model is split into several
files, its parts, and goes by the path of the first. A projector is a vision encoder.
"""

import logging
import re
import time
from collections.abc import Collection, Iterator
from contextlib import closing
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import msgspec

from pxd.cluster.model_names import parse_quantization
from pxd.models.errors import HubUnavailable, ModelError, NoSuchModel
from pxd.models.gguf.directory import auxiliary_kind, is_projector_for
from pxd.models.gguf.file_names import (
    all_part_paths,
    choose_projectors,
    first_part_name,
    is_model_name,
    is_projector_name,
    model_stem,
)
from pxd.models.gguf.origin import HubFile
from pxd.models.hub.hub_errors import translate_hub_errors
from pxd.models.hub.hub_reader import HubReader
from pxd.models.hub.hugging_face import API_TIMEOUT_S
from pxd.models.store.local_models import DEFAULT_QUANTIZATION
from pxd.settings import GGUF
from pxd.weights.gguf import GgufHeader, parse_header
from pxd.weights.safetensors import MAX_HEADER_BYTES

log = logging.getLogger("pxd.models")

DEFAULT_TAGS = (DEFAULT_QUANTIZATION, "Q8_0")
"""What llama.cpp tries for a name without a tag, before it takes the first model."""
MAX_CANDIDATES = 8
"""How many headers are read in search of a model, or of its projector."""
MIN_READ_BYTES = 64 << 10
MAX_READ_BYTES = 4 << 20
RETRY_PAUSES_S = (0.5, 2.0, 5.0)


class RemoteGguf(NamedTuple):
    """A GGUF file on the hub, with its header both parsed and raw."""

    file: HubFile
    header: GgufHeader
    header_bytes: bytes
    """All bytes before the first tensor."""


class GgufRepository:
    """A repository at one commit; by default, the latest."""

    def __init__(self, name: str, commit: str = "") -> None:
        from huggingface_hub import HfApi

        with translate_hub_errors(name):
            info = HfApi().model_info(
                name, revision=commit or None, files_metadata=True, timeout=API_TIMEOUT_S
            )
            self._listing = {entry.rfilename: entry for entry in info.siblings or ()}
            self.paths = sorted(path for path in self._listing if path.endswith(GGUF))
        self.name = name
        self.commit = str(info.sha)

    @property
    def has_safetensors(self) -> bool:
        return any(Path(path).match("model*.safetensors") for path in self._listing)

    def find_model(self, tag: str) -> str:
        """Return the path of the model that `tag` means, or of its first part."""
        problem = f"{self.name} has no GGUF model {tag}".rstrip()
        for path in find_files_by_tag(self.paths, tag)[:MAX_CANDIDATES]:
            kind = auxiliary_kind(self.read(path).header)
            if not kind:
                return path
            problem = f"{path} is {kind}, not a language model"
        tags = [self.shortest_tag(path) for path in list(filter(is_model_name, self.paths))[:30]]
        raise NoSuchModel(f"{problem}; choose one of {', '.join(tags)}" if tags else problem)

    def shortest_tag(self, path: str) -> str:
        """Return the shortest tag that means this file."""
        for tag in (parse_quantization(path), Path(path).name):
            matches = find_files_by_tag(self.paths, tag)
            if matches and matches[0] == path:
                return tag
        return path

    def parts_of(self, path: str) -> list[HubFile]:
        return [self._describe(str(part)) for part in all_part_paths(Path(path))]

    def find_projector(self, model: str, hidden_size: int) -> RemoteGguf | None:
        """Find the vision encoder in the model's folder or above it."""
        nearby = [path for path in self.paths if Path(path).parent in Path(model).parents]
        # Try the files whose names fit the model, the nearest first, then any other. The header
        # decides.
        by_name = choose_projectors(model, nearby)
        by_name.sort(key=lambda path: -path.count("/"))
        others = [path for path in nearby if model_stem(path) != model_stem(model)]
        others.sort(key=lambda path: not is_projector_name(path))
        for path in list(dict.fromkeys(by_name + others))[:MAX_CANDIDATES]:
            try:
                candidate = self.read(path)
            except HubUnavailable:
                raise
            except ModelError as error:
                log.warning("%s is not used as a vision encoder: %s", path, error)
                continue
            if is_projector_for(candidate.header, hidden_size):
                return candidate
        return None

    def read(self, path: str) -> RemoteGguf:
        """Download the header of a file."""
        file = self._describe(path)
        for pause in RETRY_PAUSES_S:
            try:
                return _read_header(self.name, file)
            except HubUnavailable as error:
                log.info("reading the header of %s again: %s", path, error)
                time.sleep(pause)
        return _read_header(self.name, file)

    def _describe(self, path: str) -> HubFile:
        """Look up a file's size and digest. The listing has the digest only for files in Git
        LFS."""
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        if path not in self._listing:
            raise ModelError(f"{self.name} lacks {path}; try again when its upload is complete")
        fields: dict[str, object] = {"commit": self.commit, "path": path}
        with translate_hub_errors(self.name):
            if lfs := self._listing[path].lfs:
                fields |= {"size": lfs.size, "digest": lfs.sha256}
            else:
                metadata = get_hf_file_metadata(hf_hub_url(self.name, path, revision=self.commit))
                fields |= {"size": metadata.size, "digest": metadata.etag}
            return msgspec.convert(fields, HubFile)


def resolve_hub_source(requested: str) -> str:
    """Return a GGUF model's canonical name: OWNER/REPO:x-Q8_0.gguf becomes OWNER/REPO:Q8_0. A name
    without a tag stays as it is unless the repository has only GGUF weights."""
    name, _, tag = requested.partition(":")
    repository = GgufRepository(name)
    if not tag and (repository.has_safetensors or not repository.paths):
        return requested
    return f"{name}:{repository.shortest_tag(repository.find_model(tag))}"


def find_files_by_tag(paths: Collection[str], tag: str) -> list[str]:
    """List the files that a quantization, a file name or a folder may mean, in llama.cpp's order.

    Files that are named like draft heads or projectors come last. Only their headers tell for sure.
    """
    first_parts = sorted(path for path in paths if path == first_part_name(path))
    if tag:
        matches = list(_filter_by_tag(first_parts, tag))
    else:
        matches = [
            path for default in DEFAULT_TAGS for path in _filter_by_tag(first_parts, default)
        ] + first_parts
    return sorted(dict.fromkeys(matches), key=lambda path: not is_model_name(path))


def _filter_by_tag(paths: list[str], tag: str) -> Iterator[str]:
    """Yield the paths that match `tag`, exact matches first: Q4_K_M also matches UD-Q4_K_M."""
    tag = first_part_name(tag).lower()
    yield from (path for path in paths if tag in (path.lower(), parse_quantization(path).lower()))
    token = re.compile(rf"(^|[-./]){re.escape(tag)}([-./]|$)")
    yield from (path for path in paths if token.search(path.lower()))


@lru_cache(maxsize=1)  # A model's header is read to resolve its name, and then to store it.
def _read_header(repository: str, file: HubFile) -> RemoteGguf:
    """Download a header. GGUF does not state its length, so read in doubling steps until it
    parses."""
    limit = min(file.size, MAX_HEADER_BYTES)
    data = b""
    header = None
    with closing(HubReader(repository, file)) as reader:
        while header is None and len(data) < limit:
            step = min(max(MIN_READ_BYTES, len(data)), MAX_READ_BYTES, limit - len(data))
            data += reader.read(len(data), step)
            header = parse_header(data, Path(file.path), file.size)
        # The first part of a split model may have no tensors. All of it is then the header.
        size = header.size if header and header.tensors else file.size
        if header is None or size > limit:
            raise ModelError(f"{file.path} on Hugging Face is damaged; choose another quantization")
        # The padding before the first tensor may still be missing.
        data += reader.read(len(data), max(0, size - len(data)))
    return RemoteGguf(file, header, data[:size])
