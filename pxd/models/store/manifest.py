"""Lists the files of a model for other nodes, so that they can fetch any part of them.

A node that offers a model (a source) sends a `Manifest`. The receiver creates files with the names
and sizes in it, so the types here restrict both. Weights travel in numbered chunks, of which a
source may have only some. The receiver's copy gets a `ModelLabel`, which says what it is a copy of.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from math import inf
from pathlib import Path
from typing import Annotated

import msgspec

from pxd.models.errors import ModelError
from pxd.models.store.chunks import DIGEST_BYTES, SIDE_DIRECTORY
from pxd.models.template_files import NAMED
from pxd.weights.safetensors import MAX_HEADER_BYTES
from pxd.wire import DECODE_ERRORS, Count, Name

METADATA = (
    *("*.json", "*.jinja", "*.txt", "*.model", "*.tiktoken", NAMED),
    *("*_Pooling/config.json", "*_Dense/config.json", "*_Dense/model.safetensors"),
)
"""Configuration and tokenizers, in all their forms, and the small modules of sentence-transformers.
No *.py: other nodes' code never comes here."""

TOKENIZERS = ("tokenizer.*", "vocab.*", "tekken.json", "*.model", "*.tiktoken", "*.bpe")
"""Every model directory with a tokenizer has at least one of these."""

MAX_METADATA_BYTES = 256 << 20
"""The limit for all those files and all headers together."""

MAX_MODEL_BYTES = 8 << 40
MAX_FILES = 4096
MAX_RUNS = 65536
MAX_CHANGED = (1 << 62) - 1
"""The limit for a modification time, in nanoseconds."""
LABEL = f"{SIDE_DIRECTORY}/model.json"

Digest = Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
_FOLDER = r"([0-9]{1,2}_(Pooling|Dense)|additional_chat_templates)/"
_NAME = rf"({_FOLDER})?[A-Za-z0-9_][A-Za-z0-9_.-]{{0,200}}"
_DENSE = r"[0-9]{1,2}_Dense/model\.safetensors"
_WEIGHTS = r"model[A-Za-z0-9_.-]{0,200}\.(safetensors|gguf)"
FileName = Annotated[str, msgspec.Meta(pattern=rf"\A{_NAME}\Z")]
MetadataName = Annotated[
    str, msgspec.Meta(pattern=rf"\A({_NAME}\.(json|jinja|txt|model|tiktoken)|{_DENSE})\Z")
]
WeightsName = Annotated[str, msgspec.Meta(pattern=rf"\A({_WEIGHTS}|mmproj\.gguf|mtp\.head)\Z")]
Fingerprint = Annotated[str, msgspec.Meta(max_length=128)]
Run = tuple[Count, Annotated[int, msgspec.Meta(ge=1, lt=1 << 48)]]
"""Consecutive chunks: the number of the first, and their count."""


class MetadataFile(msgspec.Struct, frozen=True, array_like=True):
    """A small file, fetched whole."""

    name: MetadataName
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_METADATA_BYTES)]
    digest: Digest

    @property
    def header_size(self) -> int:
        """The whole file counts as a header, so that the same code fetches both."""
        return self.size


class WeightsFile(msgspec.Struct, frozen=True, array_like=True):
    """A safetensors or GGUF file of `size` bytes."""

    name: WeightsName
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_MODEL_BYTES)]
    header_size: Annotated[int, msgspec.Meta(ge=8, le=MAX_HEADER_BYTES + 8)]
    """Bytes before the first tensor; `digest` covers them."""
    digest: Digest
    held: Annotated[tuple[Run, ...], msgspec.Meta(max_length=MAX_RUNS)] = ()
    """The chunks that the source has, in ascending runs of (first, count)."""
    changed: Annotated[int, msgspec.Meta(ge=0, le=MAX_CHANGED)] = 0
    """When the file last changed, in nanoseconds on the source's clock."""

    def has(self, chunk: int) -> bool:
        # Find the last run that begins at or before the chunk.
        index = bisect_right(self.held, (chunk, inf)) - 1
        if index < 0:
            return False
        first, count = self.held[index]
        return chunk < first + count


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """Lists a model's files. Nodes with equal `identity` have the same ones, unless damaged."""

    fingerprint: Fingerprint
    """Identifies configuration and weights; stages compare it."""
    files_digest: Fingerprint
    """Identifies the tokenizer, too."""
    revision: Fingerprint = ""
    """The hub's commit, if the model comes from there."""
    source: Fingerprint = ""
    """The fingerprint of what a copy with a merged adapter was made from."""
    files: Annotated[tuple[MetadataFile, ...], msgspec.Meta(max_length=MAX_FILES)]
    weights: Annotated[tuple[WeightsFile, ...], msgspec.Meta(max_length=MAX_FILES)]

    @property
    def everything(self) -> tuple[MetadataFile | WeightsFile, ...]:
        return *self.files, *self.weights

    @property
    def identity(self) -> tuple[str, str]:
        return self.fingerprint, self.files_digest

    def flaw(self) -> str:
        """Return what is wrong with the manifest beyond its types; empty if nothing is."""
        names = [file.name for file in self.everything]
        if len({name.lower() for name in names}) < len(names):
            return "it names a file twice"
        if "config.json" not in names:
            return "it has no config.json"
        small = sum(file.header_size for file in self.everything)
        if small > MAX_METADATA_BYTES or sum(f.size for f in self.weights) > MAX_MODEL_BYTES:
            return "it is too large"
        if any(file.header_size > file.size for file in self.weights):
            return "a header is longer than its file"
        return ""


class ModelLabel(msgspec.Struct, frozen=True):
    """Says which model a directory holds that pxd fills. Fields mean the same as in `Manifest`."""

    name: Name
    fingerprint: Fingerprint
    files_digest: Fingerprint
    revision: Fingerprint = ""
    source: Fingerprint = ""


def read_label(directory: Path) -> ModelLabel | None:
    """Read a directory's label; None if it has none. Raises `ModelError` if it is unreadable."""
    try:
        return msgspec.json.decode((directory / LABEL).read_bytes(), type=ModelLabel)
    except FileNotFoundError:
        return None
    except (*DECODE_ERRORS, OSError) as error:
        raise ModelError(f"{directory} is damaged: {error}") from error


def one_revision(
    manifests: Mapping[str, Manifest], fingerprint: str = "", files_digest: str = ""
) -> dict[str, Manifest]:
    """Choose sources that have the same files: those of `fingerprint` and `files_digest` if given,
    else the most common ones; in a tie, those of the first source."""
    groups: dict[tuple[str, str], dict[str, Manifest]] = {}
    for source, manifest in manifests.items():
        fingerprint_matches = fingerprint in ("", manifest.fingerprint)
        if fingerprint_matches and files_digest in ("", manifest.files_digest):
            groups.setdefault(manifest.identity, {})[source] = manifest
    return max(groups.values(), key=len, default={})


def layout(manifests: Iterable[Manifest]) -> list[WeightsFile]:
    """Return the weights files of one revision, in the version that most sources have."""
    seen: defaultdict[str, Counter[WeightsFile]] = defaultdict(Counter)
    for manifest in manifests:
        for file in manifest.weights:
            # Leave out `held` and `changed`, which differ between sources of the same file.
            seen[file.name][WeightsFile(file.name, file.size, file.header_size, file.digest)] += 1
    return [counts.most_common(1)[0][0] for _, counts in sorted(seen.items())]


def metadata_files(directory: Path) -> Iterator[Path]:
    paths = {path for pattern in METADATA for path in directory.glob(pattern)}
    return (path for path in sorted(paths) if path.is_file())
