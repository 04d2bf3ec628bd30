"""Lists the files of a model for other nodes, so that they can fetch any part of them.

A node that offers a model (a source) sends a `Manifest`. The receiver creates files with the names
and sizes in it, so the types here restrict both. Weights travel in numbered chunks, of which a
source may have only some. The receiver's copy gets a `ModelLabel`, which says what it is a copy of.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from math import inf
from pathlib import Path
from statistics import mode
from typing import Annotated

import msgspec

from pxd.models.errors import ModelError
from pxd.models.store.chunks import BOOKKEEPING_DIR, DIGEST_BYTES
from pxd.models.template_files import NAMED_TEMPLATES_GLOB
from pxd.weights.safetensors import MAX_HEADER_BYTES
from pxd.wire import DECODE_ERRORS, Count, Name

METADATA_PATTERNS = (
    "*.json",
    "*.jinja",
    "*.txt",
    "*.model",
    "*.tiktoken",
    NAMED_TEMPLATES_GLOB,
    "*_Pooling/config.json",
    "*_Dense/config.json",
    "*_Dense/model.safetensors",
)
"""Configuration and tokenizers, in all their forms, and the small modules of sentence-transformers.
No *.py: other nodes' code never comes here."""

TOKENIZER_PATTERNS = ("tokenizer.*", "vocab.*", "tekken.json", "*.model", "*.tiktoken", "*.bpe")
"""Every model directory with a tokenizer has at least one of these."""

MAX_METADATA_BYTES = 256 << 20
"""The limit for all those files and all headers together."""

MAX_MODEL_BYTES = 8 << 40
MAX_FILES = 4096
MAX_RUNS = 65536
MAX_MTIME_NS = (1 << 62) - 1
"""The limit for a modification time, in nanoseconds."""
LABEL_FILE = f"{BOOKKEEPING_DIR}/model.json"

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
    chunk_runs: Annotated[tuple[Run, ...], msgspec.Meta(max_length=MAX_RUNS)] = ()
    """The chunks that the source has, in ascending runs of (first, count)."""
    mtime_ns: Annotated[int, msgspec.Meta(ge=0, le=MAX_MTIME_NS)] = 0
    """When the file last changed, in nanoseconds on the source's clock."""

    def has_chunk(self, chunk: int) -> bool:
        # Find the last run that begins at or before the chunk.
        index = bisect_right(self.chunk_runs, (chunk, inf)) - 1
        if index < 0:
            return False
        first, count = self.chunk_runs[index]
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
    """For a model with a merged LoRA adapter, a digest of the base model and the adapter."""
    files: Annotated[tuple[MetadataFile, ...], msgspec.Meta(max_length=MAX_FILES)]
    weights: Annotated[tuple[WeightsFile, ...], msgspec.Meta(max_length=MAX_FILES)]

    @property
    def all_files(self) -> tuple[MetadataFile | WeightsFile, ...]:
        return *self.files, *self.weights

    @property
    def identity(self) -> tuple[str, str]:
        return self.fingerprint, self.files_digest

    def find_problem(self) -> str:
        """Return what is wrong with the manifest beyond its types; empty if nothing is."""
        names = [file.name for file in self.all_files]
        if len({name.lower() for name in names}) < len(names):
            return "it names a file twice"
        if "config.json" not in names:
            return "it has no config.json"
        metadata_bytes = sum(file.header_size for file in self.all_files)
        if (
            metadata_bytes > MAX_METADATA_BYTES
            or sum(f.size for f in self.weights) > MAX_MODEL_BYTES
        ):
            return "it is too large"
        if any(file.header_size > file.size for file in self.weights):
            return "a header is longer than its file"
        return ""


class ModelLabel(msgspec.Struct, frozen=True):
    """Identifies the model in a directory of the model store. For the fields, see `Manifest`."""

    name: Name
    fingerprint: Fingerprint
    files_digest: Fingerprint
    revision: Fingerprint = ""
    source: Fingerprint = ""

    @property
    def has_merged_adapter(self) -> bool:
        return bool(self.source)


def read_label(directory: Path) -> ModelLabel | None:
    """Read a directory's label; None if it has none. Raises `ModelError` if it is unreadable."""
    try:
        return msgspec.json.decode((directory / LABEL_FILE).read_bytes(), type=ModelLabel)
    except FileNotFoundError:
        return None
    except (*DECODE_ERRORS, OSError) as error:
        raise ModelError(f"{directory} is damaged: {error}") from error


def select_revision(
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


def majority_weights_files(manifests: Iterable[Manifest]) -> list[WeightsFile]:
    """Return the weights files of one revision, in the version that most sources have."""
    versions: defaultdict[str, list[WeightsFile]] = defaultdict(list)
    for manifest in manifests:
        for file in manifest.weights:
            # Leave out `chunk_runs` and `mtime_ns`, which differ between sources of the same file.
            versions[file.name].append(
                WeightsFile(file.name, file.size, file.header_size, file.digest)
            )
    return [mode(versions[name]) for name in sorted(versions)]


def metadata_files(directory: Path) -> Iterator[Path]:
    paths = {path for pattern in METADATA_PATTERNS for path in directory.glob(pattern)}
    return (path for path in sorted(paths) if path.is_file())
