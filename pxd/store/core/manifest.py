"""A file is its SHA-256, and a model is a list of files: its manifest.

Manifests come from other nodes, and files with their names and sizes are created here, so the types
restrict both.
"""

import hashlib
import re
from functools import cached_property
from typing import Annotated, NamedTuple

import msgspec

from pxd.cluster.model_entry import ModelEntry
from pxd.models.errors import ModelError
from pxd.models.file_patterns import MAX_FILES, MAX_METADATA_BYTES
from pxd.models.gguf.directory import DRAFT_FILE
from pxd.store.core.chunks import CHUNK_BYTES, Chunks, mask_of_bytes, runs_of, union
from pxd.units import cdiv

MAX_MODEL_BYTES = 4 << 40
COPIED_LINEAGE = -1
"""Marks what a user has copied into the store. No entry has it, so no earlier `rm` applies."""
OLLAMA_PREFIX = "ollama."
"""Begins the names of the files that Ollama keeps beside a GGUF file, such as ollama.system."""
HUB_ID = r"(?!.*\.\.)[A-Za-z0-9][\w.-]{0,95}/[A-Za-z0-9][\w.-]{0,95}"

_FOLDER = r"([0-9]{1,2}_(Pooling|Dense)|additional_chat_templates)/"
SMALL_FILE_NAME = re.compile(
    rf"({_FOLDER})?[A-Za-z0-9_][A-Za-z0-9_.-]{{0,200}}\.(json|jinja|txt|model|tiktoken)"
    r"|[0-9]{1,2}_Dense/model\.safetensors|ollama\.[a-z]{3,40}"
)
SHARD_NAME = re.compile(r"model[A-Za-z0-9_.-]{0,200}\.safetensors")
_WEIGHTS_NAME = re.compile(
    rf"{SHARD_NAME.pattern}|(model[0-9of-]{{0,20}}|mmproj|draft)\.gguf|mtp\.head"
)

Sha256 = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
_Size = Annotated[int, msgspec.Meta(ge=0, le=MAX_MODEL_BYTES)]


class HubPath(msgspec.Struct, frozen=True, array_like=True):
    repository: Annotated[str, msgspec.Meta(pattern=rf"\A{HUB_ID}\Z")]
    commit: Annotated[str, msgspec.Meta(pattern=r"\A\w{1,64}\Z")]
    path: Annotated[str, msgspec.Meta(pattern=r"\A(?!/|(.*/)?\.\./)[^\0\n]{1,512}\Z")]


class File(msgspec.Struct, frozen=True, omit_defaults=True):
    """One file of a model. `hub` and `path` say where it was at the pull. They are only hints: what
    is found there counts if it has the SHA-256."""

    name: str
    """Its name in the model's directory."""
    size: _Size
    sha256: Sha256
    header_size: _Size
    """The bytes before the first tensor; all of a small file."""
    hub: HubPath | None = None
    path: Annotated[str, msgspec.Meta(pattern=r"\A(/[^\0]{1,4096})?\Z")] = ""

    @property
    def is_weights(self) -> bool:
        return bool(_WEIGHTS_NAME.fullmatch(self.name))

    @property
    def num_chunks(self) -> int:
        return cdiv(self.size, CHUNK_BYTES)

    @property
    def all_chunks(self) -> int:
        return mask_of_bytes(0, self.size)

    @property
    def header_chunks(self) -> int:
        return mask_of_bytes(0, self.header_size)

    def span(self, run: range) -> tuple[int, int]:
        """Return the offset and the size of consecutive chunks, in bytes."""
        offset = run.start * CHUNK_BYTES
        return offset, min(run.stop * CHUNK_BYTES, self.size) - offset


class Manifest(msgspec.Struct, frozen=True, dict=True, omit_defaults=True):
    """The files that a publisher or a user made, chosen once, at the pull."""

    files: Annotated[tuple[File, ...], msgspec.Meta(max_length=MAX_FILES)]
    merged_from: Annotated[str, msgspec.Meta(max_length=64)] = ""
    """A digest of the base model and the adapter, which saves merging them again."""

    @cached_property
    def revision(self) -> str:
        files = sorted((file.name, file.size, file.sha256, file.header_size) for file in self.files)
        return hashlib.sha256(msgspec.json.encode(files)).hexdigest()[:32]

    @cached_property
    def weights(self) -> str:
        """Is the same for all revisions that one load can serve, whatever their Modelfiles."""
        others = (OLLAMA_PREFIX, DRAFT_FILE)
        return Manifest(
            tuple(file for file in self.files if not file.name.startswith(others))
        ).revision

    @cached_property
    def all_chunks(self) -> Chunks:
        return Chunks({file.sha256: file.all_chunks for file in self.files})

    @cached_property
    def metadata(self) -> Chunks:
        """The small files, and the headers of the weights."""
        return Chunks({file.sha256: file.header_chunks for file in self.files})

    @cached_property
    def draft(self) -> Chunks:
        """The draft file. It is in no `Layout`, as the model is complete without it."""
        others = {file.sha256: file.all_chunks for file in self.files if file.name != DRAFT_FILE}
        return self.all_chunks - Chunks(others)

    @property
    def required_metadata(self) -> Chunks:
        return self.metadata - self.draft

    @property
    def hub_paths(self) -> dict[str, str]:
        """The path in its repository of each file that came from the hub, by the file's name."""
        return {file.name: file.hub.path for file in self.files if file.hub}

    def size_of(self, chunks: Chunks) -> int:
        """Return the exact bytes of some of the model's chunks."""
        files = {file.sha256: file for file in self.files}.values()
        spans = (file.span(run) for file in files for run in runs_of(chunks[file.sha256]))
        return sum(size for _, size in spans)

    def check(self) -> None:
        """Raise `ModelError` unless any node may store these files."""
        try:
            msgspec.json.decode(msgspec.json.encode(self), type=Manifest)
        except (msgspec.ValidationError, UnicodeError) as error:
            raise ModelError(f"its list of files is invalid: {error}") from error
        for file in self.files:
            is_small = SMALL_FILE_NAME.fullmatch(file.name) and file.header_size == file.size
            if not (is_small or file.is_weights) or file.header_size > file.size:
                raise ModelError(f"{file.name[:200]!r} cannot be a file of a model")
        if len({file.name.lower() for file in self.files}) < len(self.files):
            raise ModelError("it has two files of the same name")
        if sum(file.size for file in self.files) > MAX_MODEL_BYTES:
            raise ModelError(f"it has over {MAX_MODEL_BYTES >> 40} TiB")
        check_metadata_size(sum(file.header_size for file in self.files))


def check_metadata_size(num_bytes: int) -> None:
    if num_bytes > MAX_METADATA_BYTES:
        raise ModelError(f"it has over {MAX_METADATA_BYTES >> 20} MiB of small files and headers")


def is_hub_id(name: str) -> bool:
    """Return whether a name has the form OWNER/REPO."""
    return re.fullmatch(HUB_ID, name) is not None


class Layout(NamedTuple):
    """The chunks that each part of a model needs. They overlap: each layer includes the metadata
    and the tensors that all stages have, the first the embedding, and the last `lm_head`."""

    layers: tuple[Chunks, ...]
    vision: Chunks

    def parts(self, start: int, end: int, *, vision: bool) -> list[Chunks]:
        """Return what a stage of layers [start, end) needs. Only the first has `vision`."""
        return [*self.layers[start:end], *([self.vision] if vision and start == 0 else [])]

    def chunks(self, start: int, end: int, *, vision: bool) -> Chunks:
        return union(self.parts(start, end, vision=vision))

    def layer_ranges(self, present: Chunks) -> tuple[tuple[int, int], ...]:
        """Return the ranges [start, end) of the layers that lie wholly in `present`."""
        mask = sum(1 << index for index, layer in enumerate(self.layers) if layer <= present)
        return tuple((run.start, run.stop) for run in runs_of(mask))


class Copy(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one node notes about a revision that it knows."""

    manifest: Manifest
    name: str = ""
    """The last name that pointed to it."""
    source: str = ""
    lineage: int | None = None
    """The lineage of the last entry whose `current` it was; None if it never was one."""
    local_source: str = ""
    """The path that a user gave for it on this machine."""
    is_whole: bool = False
    """Whether its model was pulled here, so that this node keeps all of it. The model's next
    revision inherits this, however long the node was away."""
    models: dict[str, int] = {}
    """The `model_id` of each name that has pointed to it, unless it has failed its test there."""

    def belongs_to(self, entry: ModelEntry) -> bool:
        """Whether it is a revision of the model that a name means now, perhaps an earlier one."""
        is_noted = self.models.get(entry.name) == entry.model_id
        # Earlier versions of pxd do not write `models`. Their models all have a source.
        is_same_name = self.name == entry.name and self.lineage == entry.lineage
        was_current = is_same_name and bool(entry.source) and self.source == entry.source
        is_earlier = bool(entry.current) and (is_noted or was_current)
        return is_earlier or self.manifest.revision in entry.revisions
