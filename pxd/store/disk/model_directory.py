"""Presents a model's files as a Hugging Face directory, which engines and tokenizers expect.

A model directory has links to the files, and for GGUF the JSON that pxd generates from the header.
That takes a second for a large model, so each run builds a model directory when it is first opened.
Until then, the node lists the model by an index from an earlier run. Functions raise `ModelError`
and `OSError`.
"""

import os
import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

import msgspec

import pxd
from pxd.bounds import DECODE_ERRORS
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.machine import own_files
from pxd.models.config import read_text
from pxd.models.containment import BOOKKEEPING_DIR
from pxd.models.describe import INCOMPLETE_TENSORS, describe_files
from pxd.models.errors import ModelError
from pxd.models.file_patterns import MAX_METADATA_BYTES
from pxd.models.formats.gguf import read_parts
from pxd.models.gguf.directory import DRAFT_FILE, MTP_HEAD, WEIGHTS
from pxd.models.gguf.metadata_files import GENERATED_FILES, generate_metadata_files
from pxd.models.shards import INDEX_NAME, name_shards, read_index_file, read_tensor_spans
from pxd.store.core.chunks import Chunks, mask_of_bytes
from pxd.store.core.manifest import OLLAMA_PREFIX, Layout, Manifest
from pxd.store.disk import writes
from pxd.text import BYTE_ORDER_MARK
from pxd.units import cdiv

INDEX = f"{BOOKKEEPING_DIR}/index"
_NEW_LINK = f"{BOOKKEEPING_DIR}/link"
MAX_LAYOUT_BYTES = 128 << 20
MAX_LAYOUT_WORK = 1 << 35
"""In tensors times the chunks of their files. A header may claim any sizes; a real model of a
terabyte needs a quarter of either limit."""


class ModelDirectory(NamedTuple):
    path: Path
    layout: Layout
    summary: ModelOnDisk
    """What the node's record says of the model, whichever parts are here."""


class _Index(msgspec.Struct, frozen=True):
    version: str
    """Another version of pxd may read the same headers differently."""
    summary: ModelOnDisk
    parts: list[dict[str, bytes]]
    """The masks of the vision encoder, and then those of each layer."""


def write_index(directory: ModelDirectory) -> None:
    parts = [
        {file: mask.to_bytes(cdiv(mask.bit_length(), 8)) for file, mask in part.masks.items()}
        for part in (directory.layout.vision, *directory.layout.layers)
    ]
    index = msgspec.json.encode(_Index(pxd.__version__, directory.summary, parts))
    _write_if_different(directory.path / INDEX, zlib.compress(index, level=1))


def read_index(directory: Path) -> ModelDirectory | None:
    """Return a model directory as an earlier run saw it; None if its index is absent, damaged or
    outdated."""
    try:
        data = zlib.decompress((directory / INDEX).read_bytes())
        index = msgspec.json.decode(data, type=_Index)
    except (OSError, zlib.error, *DECODE_ERRORS):
        return None
    if index.version != pxd.__version__:
        return None
    vision, *layers = (
        Chunks({file: int.from_bytes(mask) for file, mask in part.items()}) for part in index.parts
    )
    return ModelDirectory(directory, Layout(tuple(layers), vision), index.summary)


def generate_files(title: Path, files: Mapping[str, Path]) -> dict[str, str]:
    """Return the texts that a model directory has beside or in place of links to `files`. `title`
    is for errors."""
    # transformers and mlx-lm read these files themselves, and do not expect a byte order mark.
    unmarked = {
        name: read_text(path, MAX_METADATA_BYTES)
        for name, path in files.items()
        if name.endswith((".json", ".jinja")) and _has_byte_order_mark(path)
    }
    return unmarked | _generate_json(title, files)


def _has_byte_order_mark(path: Path) -> bool:
    mark = BYTE_ORDER_MARK.encode()
    with path.open("rb") as file:
        return file.read(len(mark)) == mark


def _generate_json(title: Path, files: Mapping[str, Path]) -> dict[str, str]:
    """Return the JSON files for a GGUF model, or the index of shards that have got other names."""
    if INDEX_NAME in files:
        index = read_index_file(files[INDEX_NAME])
        names = name_shards(set(index.weight_map.values()))
        if any(path != name for path, name in names.items()):
            index.weight_map = {tensor: names[path] for tensor, path in index.weight_map.items()}
            return {INDEX_NAME: msgspec.json.encode(index).decode()}
    parts = [files[name] for name in sorted(files) if fnmatch(name, WEIGHTS)]
    ollama_layers = {
        name.removeprefix(OLLAMA_PREFIX): path
        for name, path in files.items()
        if name.startswith(OLLAMA_PREFIX)
    }
    return generate_metadata_files(title, read_parts(parts), ollama_layers) if parts else {}


def write_links(directory: Path, files: Mapping[str, Path], texts: Mapping[str, str]) -> None:
    """Make `directory` hold these links and texts. A text takes the place of a link.

    What is right already is left alone: a stage may be using it, and the disk may be full.
    """
    (directory / BOOKKEEPING_DIR).mkdir(parents=True, exist_ok=True)
    names = {*files, *texts, INCOMPLETE_TENSORS, INDEX}
    for name in {*GENERATED_FILES, _NEW_LINK} - names:  # An earlier run may have left them.
        (directory / name).unlink(missing_ok=True)
    for name in names:
        (directory / name).parent.mkdir(exist_ok=True)
    for name, target in files.items():
        if name not in texts and os.path.realpath(directory / name) != os.path.realpath(target):
            link = directory / _NEW_LINK
            link.symlink_to(os.path.realpath(target))
            link.replace(directory / name)
    for name, text in texts.items():
        _write_if_different(directory / name, text.encode())


def delete(directory: Path, manifest: Manifest) -> None:
    """Delete what pxd has put into a model directory."""
    if directory.is_symlink():
        return
    names = [*GENERATED_FILES, INCOMPLETE_TENSORS, INDEX, _NEW_LINK]
    paths = [directory / name for name in (*names, *(file.name for file in manifest.files))]
    for path in paths:
        if not path.parent.is_symlink():
            writes.delete(path)
    own_files.remove_if_empty(*{path.parent for path in paths}, directory)


def _write_if_different(path: Path, data: bytes) -> None:
    if not path.is_file() or path.read_bytes() != data:
        writes.replace_file(path, data)


def _read_spans(path: Path) -> dict[str, tuple[int, int]]:
    try:
        return read_tensor_spans(path)
    except ModelError:
        if path.name != MTP_HEAD:
            raise
        return {}  # The model runs without it.


def note_incomplete_tensors(directory: Path, manifest: Manifest, present: Chunks) -> None:
    """Tell executors which tensors are holes. A draft file is listed as if it were one tensor."""
    names = []
    for file in manifest.files:
        missing = file.all_chunks & ~present[file.sha256]
        if missing and file.name == DRAFT_FILE:
            names.append(DRAFT_FILE)
        elif missing:
            spans = _read_spans(directory / file.name)
            names += [name for name, span in spans.items() if mask_of_bytes(*span) & missing]
    _write_if_different(directory / INCOMPLETE_TENSORS, msgspec.json.encode(names))


def read_layout(directory: Path, manifest: Manifest) -> Layout:
    """Find the chunks of each layer, from the headers."""
    model_files = describe_files(directory)
    spans = defaultdict(list)
    work = 0
    for file in manifest.files:
        if file.is_weights and file.name != DRAFT_FILE:
            for name, span in _read_spans(directory / file.name).items():
                spans[name].append((file.sha256, span))
                work += file.num_chunks
    layer_bytes = sum(64 + file.num_chunks // 8 for file in manifest.files)
    if model_files.layers * layer_bytes > MAX_LAYOUT_BYTES or work > MAX_LAYOUT_WORK:
        raise ModelError("it claims more layers or tensors than files of its size can have")

    def chunks_of(tensors: Iterable[str]) -> Chunks:
        masks: defaultdict[str, int] = defaultdict(int)
        for tensor in tensors:
            for sha256, span in spans[tensor]:
                masks[sha256] |= mask_of_bytes(*span)
        return Chunks(masks)

    layers: list[set[str]] = [set() for _ in range(model_files.layers)]
    for tensor in model_files.tensors_for(0, None):
        if (layer := model_files.layer_of(tensor)) is not None:
            layers[layer].add(tensor)
    layers[0] |= model_files.input_tensors
    layers[-1] |= model_files.output_tensors
    # An empty range in the middle has just the tensors that every stage needs.
    common = manifest.required_metadata | chunks_of(model_files.tensors_for(1, 1))
    chunks = [common | chunks_of(tensors) for tensors in layers]
    return Layout(tuple(chunks), chunks_of(model_files.vision_tensors))
