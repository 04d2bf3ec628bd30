"""Finds the GGUF files that OWNER/REPO:TAG means on the hub, and reads their headers.

Everything here blocks, and raises `ModelError`.

A tag is a quantization (Q4_K_M), a file name or a folder. A large model is split into several
files, its parts, and goes by the path of the first. A projector is a vision encoder.
"""

import logging
import re
from collections.abc import Collection, Iterator
from fnmatch import fnmatch
from pathlib import Path

from pxd.cluster.model_names import parse_quantization
from pxd.models.errors import HubUnavailable, ModelError, NoSuchModel
from pxd.models.formats.gguf import GgufHeader, parse_header
from pxd.models.gguf.directory import (
    MMPROJ,
    WEIGHTS,
    auxiliary_kind,
    is_projector_for,
    part_file_names,
    read_metadata_value,
)
from pxd.settings import GGUF
from pxd.store.core.manifest import Manifest
from pxd.store.importers.file_names import (
    all_part_paths,
    choose_projectors,
    first_part_name,
    is_model_name,
    is_projector_name,
    model_stem,
)
from pxd.store.importers.hub_repository import Head, Repository
from pxd.store.importers.local_models import DEFAULT_QUANTIZATION

log = logging.getLogger(__name__)

DEFAULT_TAGS = (DEFAULT_QUANTIZATION, "Q8_0")
"""What llama.cpp tries for a name without a tag, before it takes the first model."""
MAX_CANDIDATES = 8
"""How many headers are read in search of a model, or of its projector."""
_PART = re.compile(r"-\d{5}-of-\d{5}(?=\.gguf$)")


class GgufRepository:
    """The GGUF files of a repository."""

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self.name = repository.name
        self.paths = [path for path in repository.paths if path.endswith(GGUF)]
        self._heads: dict[str, Head] = {}

    def find_model(self, tag: str) -> str:
        """Return the path of the model that `tag` means, or of its first part."""
        problem = f"{self.name} has no GGUF model {tag}".rstrip()
        for path in find_files_by_tag(self.paths, tag)[:MAX_CANDIDATES]:
            kind = auxiliary_kind(self.header(path))
            if not kind:
                return path
            problem = f"{path} is {kind}, not a language model"
        tags = [self.shortest_tag(path) for path in list(filter(is_model_name, self.paths))[:30]]
        raise NoSuchModel(f"{problem}; choose one of {', '.join(tags)}" if tags else problem)

    def find_again(self, old_path: str) -> str:
        """Return the path of a model that was pulled earlier. It may have other parts by now."""
        if old_path in self.paths:
            return old_path
        for path in self.paths:
            if _PART.sub("", path) == _PART.sub("", old_path):
                return first_part_name(path)
        raise NoSuchModel(
            f"{self.name} no longer has {old_path}; to get another file, pull it by its name"
        )

    def shortest_tag(self, path: str) -> str:
        """Return the shortest tag that means this file."""
        for tag in (parse_quantization(path), Path(path).name):
            matches = find_files_by_tag(self.paths, tag)
            if matches and matches[0] == path:
                return tag
        return path

    def find_projector(self, model: str, hidden_size: int, preferred: str = "") -> Head | None:
        """Find the vision encoder in the model's folder or above it."""
        nearby = [path for path in self.paths if Path(path).parent in Path(model).parents]
        # Try the files whose names fit the model, the nearest first, then any other. The header
        # decides.
        by_name = choose_projectors(model, nearby)
        by_name.sort(key=lambda path: -path.count("/"))
        others = [path for path in nearby if model_stem(path) != model_stem(model)]
        others.sort(key=lambda path: not is_projector_name(path))
        first = [preferred] if preferred in nearby else []
        for path in list(dict.fromkeys(first + by_name + others))[:MAX_CANDIDATES]:
            try:
                candidate = self.read(path)
            except HubUnavailable:
                raise
            except ModelError as error:
                log.warning("%s is not used as a vision encoder: %s", path, error)
                continue
            if is_projector_for(self.header(path), hidden_size):
                return candidate
            self._repository.release(self._heads.pop(path))
        return None

    def read_model(self, first_part: str, preferred_projector: str = "") -> dict[str, Head]:
        """Return the parts of a model and its projector, by their names in a model directory."""
        parts = [self.read(str(path)) for path in all_part_paths(Path(first_part))]
        heads = dict(zip(part_file_names(len(parts)), parts, strict=True))
        hidden_size = read_metadata_value(self.header(first_part), ".embedding_length", int)
        if projector := self.find_projector(first_part, hidden_size, preferred_projector):
            heads[MMPROJ] = projector
        return heads

    def read(self, path: str) -> Head:
        def measure(data: bytes, size: int) -> int | None:
            if (header := parse_header(data, Path(path), size)) is None:
                return None
            # The first part of a split model may have no tensors. All of it is then the header.
            return min((tensor.offset for tensor in header.tensors.values()), default=size)

        if path not in self._heads:
            self._heads[path] = self._repository.read_header(path, measure)
        return self._heads[path]

    def header(self, path: str) -> GgufHeader:
        head = self.read(path)
        header = parse_header(head.data, Path(path), head.file.size)
        assert header is not None
        return header


def gguf_path_of(manifest: Manifest | None) -> str:
    """Return where a GGUF model, or its first part, was in its repository; else empty."""
    paths = manifest.hub_paths if manifest else {}
    return next((paths[name] for name in sorted(paths) if fnmatch(name, WEIGHTS)), "")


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
