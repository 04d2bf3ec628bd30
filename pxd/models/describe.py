"""Describes a model directory from its configuration and the headers of its weights alone.

Also works with only config.json and the index; byte counts are then estimates.

The result, `ModelFiles`, says which tensors a stage (a range of layers on one device) needs, and
which of them are here. The index, model.safetensors.index.json, maps each tensor to its file, or
shard. An MTP head is an optional extra layer that drafts tokens for speculative decoding.

Nodes compare models by fingerprint. Its first half hashes the configuration and the tensors'
layout, and its second half identifies the weights. It must not depend on which parts a node has.
"""

import hashlib
import logging
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any, Literal

import msgspec

from pxd.models.config import ModelConfig, read_json
from pxd.models.errors import ModelError
from pxd.models.families.table import family_of
from pxd.models.gguf.directory import MMPROJ, MTP_HEAD, is_gguf, read_model, weight_files
from pxd.models.rope_scaling import Yarn
from pxd.models.store.chunks import SIDE_DIRECTORY, ChunkedFile, is_sparse_copy, tensor_spans
from pxd.models.store.manifest import MAX_FILES, read_label
from pxd.models.store.stamps import cached_by_files
from pxd.models.store.weight_digests import READ_BYTES, file_digests
from pxd.planning.cost.config import cost_from_config
from pxd.planning.cost.tensors import (
    EMBEDDING,
    IGNORED,
    LM_HEAD,
    VISION,
    TensorSizes,
    find_layers,
    layer_number,
    sum_tensor_sizes,
)
from pxd.planning.cost.vision import count_vision_parameters
from pxd.units import cdiv
from pxd.weights import gguf
from pxd.weights.safetensors import TensorInfo, read_header

log = logging.getLogger("pxd.models")

INDEX_NAME = "model.safetensors.index.json"
MAX_INDEX_BYTES = 256 << 20
HALF_DIGITS = 32
"""The hex digits in each half of a fingerprint."""
LISTED_FILES = 8

Headers = Mapping[str, Mapping[str, TensorInfo]]
"""The safetensors header of each file, by the file's name."""

_SHARD_NAME = re.compile(r"model[\w.-]{0,200}\.safetensors")
_NUMBERED = re.compile(r"(model[\w.-]*-)(\d+)-of-(\d+)\.safetensors")
# Tensors that code computes itself, and scales of activations and caches, unused here.
_COMPUTED = re.compile(
    r"(inv_freq|(attn|attention)\.(masked_)?bias"
    r"|\.(input|output|activation|[kqv])_(scale|zero_point|global_scale))$"
)
# The origin of a model does not change what it computes.
_CONFIG_NOISE = frozenset({"_name_or_path", "transformers_version", "_commit_hash"})


class ModelFiles(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a model's files. Sizes are None if the configuration leaves them to its code.

    Attributes:
        fingerprint: A digest of configuration and layout, followed by one of the weights.
        layer_prefix: What precedes the layer number in the names of decoder layers' tensors. None
            if the names do not number all layers, so that only their total size is known.
        shards: The name of each tensor's file.
        exact: Whether byte counts come from headers rather than estimates.
        missing: The files that are not fetched yet.
        absent: The tensors whose file is here, but lacks their data.
    """

    format: Literal["safetensors", "gguf"] = "safetensors"
    architecture: str
    layers: int
    hidden_size: int | None
    vocabulary: int | None
    context: int | None
    layer_bytes: tuple[int, ...]
    embedding_bytes: int
    lm_head_bytes: int
    vision_bytes: int
    """The size of the vision encoder's tensors; an estimate while files are missing."""
    tied: bool
    """Whether the files have no `lm_head`, so that the embedding serves as one."""
    may_tie: bool
    """Whether the model's code may use the embedding as `lm_head`, even if the files have one."""
    eos: tuple[int, ...]
    dtype: str
    upcast: bool
    """Whether weights of 16 bits are loaded as float32. Sizes then count them so."""
    fingerprint: str
    layer_prefix: str | None
    shards: dict[str, str]
    exact: bool
    present: tuple[str, ...]
    """The weights files that are here. The first part of a GGUF model may have no tensors."""
    missing: tuple[str, ...]
    absent: frozenset[str] = frozenset()
    yarn: Yarn | None = None
    """The rope scaling that was asked for, and that `context` includes."""

    @property
    def layout(self) -> str:
        """The part of `fingerprint` for configuration and layout."""
        return self.fingerprint[:HALF_DIGITS]

    @property
    def total_bytes(self) -> int:
        """The size of the language model's weights."""
        lm_head_bytes = 0 if self.tied else self.lm_head_bytes
        return sum(self.layer_bytes) + self.embedding_bytes + lm_head_bytes

    def layers_here(self) -> tuple[tuple[int, int], ...]:
        """Return the layers whose weights are here, in runs of [start, end). The first and the last
        one count only with the tensors outside the layers."""
        lacking = self.absent | {name for name, file in self.shards.items() if file in self.missing}
        gaps = {self.layer_of(tensor) for tensor in lacking}
        # An empty range at either edge of the model needs just the tensors outside the layers.
        for layer, edge in ((0, 0), (self.layers - 1, self.layers)):
            if lacking and lacking & self.tensors_for(edge, edge):
                gaps |= {layer} if self.layer_prefix is not None else {*range(self.layers)}
        groups = groupby(range(self.layers), key=lambda layer: layer not in gaps)
        runs = (list(run) for here, run in groups if here)
        return tuple((run[0], run[-1] + 1) for run in runs)

    def layer_of(self, tensor: str) -> int | None:
        """Return the decoder layer that a tensor belongs to; None for everything outside the
        layers."""
        number = layer_number(tensor, self.layer_prefix)
        return number if number is not None and number < self.layers else None

    def is_left_out(self, tensor: str) -> bool:
        """Return whether a tensor that the model's code does not know can be ignored: image and
        sound towers, layers for drafting, buffers, scales of activations."""
        number = layer_number(tensor, self.layer_prefix)
        beyond = number is not None and number >= self.layers
        return beyond or bool(IGNORED.search(tensor) or _COMPUTED.search(tensor))

    @property
    def vision_tensors(self) -> frozenset[str]:
        """Names of the tensors of the vision encoder and its projector."""
        if self.format == "gguf":
            return frozenset(tensor for tensor, file in self.shards.items() if file == MMPROJ)
        return frozenset(filter(VISION.search, self.shards))

    @property
    def mtp_tensors(self) -> frozenset[str]:
        """Names of the tensors of an MTP head that MLX runs."""
        if self.format == "gguf" or not family_of(self.architecture).has_mlx_drafter:
            return frozenset()
        return frozenset(
            tensor
            for tensor in self.shards
            if "mtp." in tensor or layer_number(tensor, self.layer_prefix) == self.layers
        )

    def has_data(self, tensors: frozenset[str]) -> bool:
        """Return whether all of these tensors are here."""
        files = {self.shards[tensor] for tensor in tensors}
        return not tensors & self.absent and files.isdisjoint(self.missing)

    def files_for(self, start: int, end: int, *, vision: bool = False) -> tuple[str, ...]:
        """Return the names of the files that a stage of layers [start, end) needs, with the
        `vision` encoder if it is the first.

        The first and the last stage get the files of both ends of the model.
        """
        if self.format == "gguf":
            tensors = self.tensors_for(start, end, vision=vision)
            return tuple(sorted({self.shards[tensor] for tensor in tensors}))
        is_first_or_last = start == 0 or end == self.layers
        wanted: set[str] = set()
        if vision and start == 0:
            wanted |= {self.shards[tensor] for tensor in self.vision_tensors}
        if end == self.layers:
            wanted |= {self.shards[tensor] for tensor in self.mtp_tensors}
        for tensor, file in self.shards.items():
            layer = self.layer_of(tensor)
            if layer is None:
                if is_first_or_last and not IGNORED.search(tensor):
                    wanted.add(file)
            elif start <= layer < end:
                wanted.add(file)
        return tuple(sorted(wanted))

    def tensors_for(self, start: int, end: int | None, *, vision: bool = False) -> frozenset[str]:
        """Return the names of the tensors that a stage of layers [start, end) needs, with the
        `vision` encoder if it is the first. None as `end` means to the last layer.

        Outside the layers, only the embedding and `lm_head` belong to one end; every stage gets the
        rest.
        """
        end = self.layers if end is None else end
        is_first = start == 0
        is_last = end == self.layers
        mtp = self.mtp_tensors if is_last else ()
        wanted = set(mtp)
        if vision and is_first:
            wanted |= self.vision_tensors
        from_gguf = self.format == "gguf"
        # An MTP head embeds tokens.
        has_mtp = bool(mtp) or f"blk.{self.layers}.nextn.eh_proj.weight" in self.shards
        for tensor, file in self.shards.items():
            layer = layer_number(tensor, self.layer_prefix)
            if file == MMPROJ:
                needed = False
            elif layer is not None:
                # Layers after the last one are for drafting. MLX takes only `mtp`.
                needed = start <= layer < end or (from_gguf and is_last and layer >= end)
            elif EMBEDDING.search(tensor):
                needed = is_first or (is_last and (self.may_tie or has_mtp))
            elif LM_HEAD.search(tensor):
                needed = is_last
            else:
                needed = True
            if needed and (layer is not None or from_gguf or not IGNORED.search(tensor)):
                wanted.add(tensor)
        return frozenset(wanted)


@cached_by_files
def describe_files(
    directory: Path, *, to_plan: bool = False, layout_only: bool = False
) -> ModelFiles:
    """Describe the model in `directory`. Raises `ModelError`, also if somebody copied only part of
    the weights, unless the description is only `to_plan`.

    A user's files are hashed for the fingerprint. With `layout_only` or `to_plan` they are not, and
    the fingerprint has only its first half.
    """
    layout_only = layout_only or to_plan
    if not directory.is_dir():
        raise ModelError(f"there is no directory {directory}")
    config = ModelConfig.read(directory)
    if is_gguf(directory):
        return _describe_gguf(directory, config, layout_only=layout_only)
    index = _read_index(directory)
    headers = {name: read_header(directory / name) for name in _weight_files(directory, index)}
    if index and _is_stale(index, headers, config.layers):
        index = None
    shards = _map_tensors_to_files(directory, index, headers)
    missing = tuple(sorted(set(shards.values()) - headers.keys()))
    if missing and not to_plan and not _may_be_partial(directory):
        raise ModelError(
            f"{directory} lacks {_format_files(missing)}: copy the rest of the model there"
        )
    tensors = {tensor: headers[file][tensor] for tensor, file in shards.items() if file in headers}
    # Hash before adding the MTP head: a model has the same fingerprint with and without it.
    layout = _layout_digest(config, index, tensors)
    if mtp_header := _read_mtp_head(directory):
        headers[MTP_HEAD] = mtp_header
        shards = dict.fromkeys(mtp_header, MTP_HEAD) | shards
    prefix, layers = find_layers(shards, config.layers)
    if layers is None:
        raise ModelError("neither config.json nor the tensors' names show the number of layers")
    if prefix is None and (lacking := missing_numbered(headers)):
        raise ModelError(
            f"{directory} lacks {_format_files(lacking)}: copy the rest of the model there"
        )
    _check_no_extra_layers(directory, shards, prefix, layers)
    tied = not any(LM_HEAD.search(name) for name in _tensors_outside_layers(shards, prefix))
    loaded_bytes = {name: info.loaded_bytes(upcast=config.upcast) for name, info in tensors.items()}
    if missing:
        sizes = _estimated_sizes(config, index, layers, tied)
        vision_bytes = _vision_bytes(config, shards)
    else:
        sizes = sum_tensor_sizes(loaded_bytes, layers)
        vision_bytes = sum(size for name, size in loaded_bytes.items() if VISION.search(name))
    return ModelFiles(
        architecture=config.architecture,
        layers=layers,
        hidden_size=config.hidden_size,
        vocabulary=config.vocabulary,
        context=config.context,
        layer_bytes=sizes.layers,
        embedding_bytes=sizes.embedding,
        lm_head_bytes=sizes.lm_head,
        vision_bytes=vision_bytes,
        tied=tied,
        may_tie=tied or config.may_tie,
        eos=config.eos,
        dtype=config.dtype,
        upcast=config.upcast,
        fingerprint=layout if layout_only else layout + _weights_digest(directory, headers),
        layer_prefix=prefix,
        shards=shards,
        exact=not missing,
        present=tuple(sorted(headers.keys() & shards.values())),
        missing=missing,
        absent=_absent_tensors(directory, headers),
    )


def _read_mtp_head(directory: Path) -> dict[str, TensorInfo]:
    try:
        mtp_header = read_header(directory / MTP_HEAD) if (directory / MTP_HEAD).is_file() else {}
    except ModelError as error:
        log.warning("the MTP head is left out: %s", error)
        return {}
    return mtp_header if all(name.startswith("mtp.") for name in mtp_header) else {}


def _describe_gguf(directory: Path, config: ModelConfig, *, layout_only: bool) -> ModelFiles:
    tensors = read_model(directory).tensors
    layers = config.layers
    paths = weight_files(directory)
    if layers is None:
        raise ModelError(f"{directory} has a GGUF file; name that file instead of its directory")
    headers = {path.name: gguf.read_header(path) for path in paths}
    # Reversed, so that the first file wins if two have a tensor of the same name.
    shards = {tensor: file for file in reversed(headers) for tensor in headers[file].tensors}
    sizes = sum_tensor_sizes({name: tensor.nbytes for name, tensor in tensors.items()}, layers)
    vision = headers[MMPROJ].tensors.values() if MMPROJ in headers else ()
    layout = [
        (
            header.metadata.encoded,
            {name: (tensor.shape, tensor.type) for name, tensor in header.tensors.items()},
        )
        for header in headers.values()
    ]
    tied = "output.weight" not in tensors
    return ModelFiles(
        format="gguf",
        architecture=config.architecture,
        layers=layers,
        hidden_size=config.hidden_size,
        vocabulary=config.vocabulary,
        context=config.context,
        layer_bytes=sizes.layers,
        embedding_bytes=sizes.embedding,
        lm_head_bytes=sizes.lm_head,
        vision_bytes=sum(tensor.nbytes for tensor in vision),
        tied=sizes.tied,
        may_tie=tied,
        eos=config.eos,
        dtype="float32",
        upcast=False,
        fingerprint=_half_digest(msgspec.msgpack.encode((config.raw, layout)))
        + ("" if layout_only else _weights_digest(directory, headers)),
        layer_prefix=find_layers(tensors, layers)[0],
        shards=shards,
        exact=True,
        present=tuple(headers),
        missing=(),
        absent=_absent_tensors(directory, headers),
    )


def _check_no_extra_layers(
    directory: Path, shards: Iterable[str], prefix: str | None, layers: int
) -> None:
    """Raise `ModelError` if the files have more layers than config.json says. Layers for drafting
    are allowed; they have tensors that other layers lack."""
    parts: defaultdict[int, set[str]] = defaultdict(set)
    for tensor in shards:
        if (number := layer_number(tensor, prefix)) is not None:
            parts[number].add(tensor[len(prefix or "") :].partition(".")[2])
    usual: set[str] = set()
    for number, layer_parts in parts.items():
        if number < layers:
            usual |= layer_parts
    for number in sorted(parts):
        if number >= layers and parts[number] <= usual:
            raise ModelError(
                f"{directory} has tensors of layer {number}, but layers 0 to {layers - 1} by its "
                "config.json; pull the model again"
            )


def _absent_tensors(directory: Path, files: Iterable[str]) -> frozenset[str]:
    """Return the tensors that are incomplete, in a directory that pxd fills."""
    paths = filter(is_sparse_copy, (directory / file for file in files))
    try:
        return frozenset(name for path in paths for name in ChunkedFile(path).absent())
    except OSError as error:
        raise ModelError(f"{directory} cannot be read: {error}") from error


class _Index(msgspec.Struct):
    weight_map: dict[str, str]
    metadata: dict[str, Any] = {}

    @property
    def total_size(self) -> int | None:
        value = self.metadata.get("total_size")
        # Some files store it as a float.
        return int(value) if isinstance(value, int | float) and 0 < value < 1e18 else None


def _read_index(directory: Path) -> _Index | None:
    path = directory / INDEX_NAME
    if not path.is_file():
        return None
    try:
        index = msgspec.convert(read_json(path, MAX_INDEX_BYTES), _Index)
    except msgspec.ValidationError as error:
        raise ModelError(f"{path} is damaged: {error}") from error
    for name in set(index.weight_map.values()):
        # Also keeps a hostile index from naming files outside the directory.
        if not _SHARD_NAME.fullmatch(name):
            raise ModelError(f"{path} names {name!r}, which is not a model*.safetensors file")
    if not index.weight_map:
        raise ModelError(f"{path} names no tensors")
    return index


def indexed_files(directory: Path) -> frozenset[str]:
    """Return the files that the index names; none without an index. Raises `ModelError`."""
    index = _read_index(directory)
    return frozenset(index.weight_map.values()) if index else frozenset()


def tensor_names(directory: Path) -> frozenset[str]:
    """Return the names of all tensors, also of those that are not fetched yet. Unlike
    `describe_files`, it reads no weights. Raises `ModelError`."""
    index = _read_index(directory)
    headers = {name: read_header(directory / name) for name in _weight_files(directory, index)}
    here = frozenset(tensor for header in headers.values() for tensor in header)
    if index is None or _is_stale(index, headers, ModelConfig.read(directory).layers):
        return here
    return here.union(index.weight_map)


def _weight_files(directory: Path, index: _Index | None) -> list[str]:
    """Return the weight files that are present: loaders read them all, whatever an index says."""
    files = sorted(path.name for path in directory.glob("model*.safetensors") if path.is_file())
    if files or index:
        return files
    if any(directory.glob("*.bin")) or any(directory.glob("*.pt")):
        raise ModelError(
            f"{directory} has its weights as pickle files, which can run code when loaded; "
            "convert them to safetensors first"
        )
    if any(directory.glob("*.safetensors")):
        raise ModelError(
            f"{directory} has no weights in Hugging Face layout: their files are called "
            "model*.safetensors"
        )
    raise ModelError(f"{directory} has no model*.safetensors and no {INDEX_NAME}")


def _is_stale(index: _Index, headers: Headers, layers: int | None) -> bool:
    """Return whether an index belongs to another copy: some of its files are absent, and those
    present have all of its tensors, or all layers but none of its files."""
    indexed_names = set(index.weight_map.values())
    present_tensors = {tensor for header in headers.values() for tensor in header}
    if indexed_names <= headers.keys():
        return False
    is_complete_without_index = (
        not indexed_names & headers.keys() and find_layers(present_tensors, layers)[0] is not None
    )
    return is_complete_without_index or index.weight_map.keys() <= present_tensors


def _map_tensors_to_files(
    directory: Path, index: _Index | None, headers: Headers
) -> dict[str, str]:
    """Map each tensor to a file that has it, else to the one that the index gives."""
    promised = index.weight_map if index else {}
    shards: dict[str, str] = {}
    for file, header in headers.items():
        for tensor in header:
            other = shards.get(tensor)
            if other is not None:
                _check_same(directory, tensor, other, file)
            if other is None or promised.get(tensor) == file:
                shards[tensor] = file
    for tensor, file in promised.items():
        if tensor not in shards and file in headers:
            raise ModelError(
                f"{directory / file} lacks {tensor}, which its index lists; pull it again"
            )
    return {**promised, **shards}


def _check_same(directory: Path, tensor: str, first: str, second: str) -> None:
    """Raise `ModelError` if two files have different data for a tensor: loaders may use either."""
    if (directory / SIDE_DIRECTORY).is_dir():
        return  # checked at its source; data may be missing here
    if _hash_tensor(directory / first, tensor) != _hash_tensor(directory / second, tensor):
        raise ModelError(
            f"{tensor} differs between {directory / first} and {second}: "
            "remove the file that does not belong to the model"
        )


def _hash_tensor(path: Path, tensor: str) -> bytes:
    digest = hashlib.sha256()
    try:
        begin, end = tensor_spans(path)[tensor]
        with path.open("rb") as file:
            for offset in range(begin, end, READ_BYTES):
                digest.update(os.pread(file.fileno(), min(READ_BYTES, end - offset), offset))
    except OSError as error:
        raise ModelError(f"cannot read {path}: {error.strerror or error}") from error
    return digest.digest()


def _may_be_partial(directory: Path) -> bool:
    """Return whether files arrive one by one, from the hub or from other nodes."""
    return bool(revision_of(directory)) or (directory / SIDE_DIRECTORY).is_dir()


def missing_numbered(files: Collection[str]) -> list[str]:
    """List the files that are missing from a series such as model-00001-of-00003.safetensors."""
    names = set()
    for file in files:
        if match := _NUMBERED.fullmatch(file):
            prefix, digits, total = match.groups()
            for number in range(1, min(int(total), MAX_FILES) + 1):
                names.add(f"{prefix}{number:0{len(digits)}}-of-{total}.safetensors")
    return sorted(names - {*files})


def _format_files(files: Sequence[str]) -> str:
    more = f" and {len(files) - LISTED_FILES} more" if len(files) > LISTED_FILES else ""
    return ", ".join(files[:LISTED_FILES]) + more


def _tensors_outside_layers(tensors: Iterable[str], prefix: str | None) -> list[str]:
    return [
        name for name in tensors if layer_number(name, prefix) is None and not IGNORED.search(name)
    ]


def _estimated_sizes(
    config: ModelConfig, index: _Index | None, layers: int, tied: bool
) -> TensorSizes:
    """Estimate the sizes of a model's parts from the total size in its index."""
    total = index.total_size if index else None
    if index is None or total is None:
        raise ModelError(f"{INDEX_NAME} has no total_size; pull the whole model first")
    vision = _vision_bytes(config, index.weight_map)
    if config.upcast and _has_16_bits(config, total - vision):
        total *= 2
    # The caps of 3/4 and 1/3 leave bytes for the layers even if an estimate is far too high.
    total -= min(vision, total * 3 // 4)
    elements = (config.vocabulary or 0) * (config.hidden_size or 0)
    embedding_bytes = min(int(elements * config.element_bytes), total // 3)
    all_layers_bytes = total - embedding_bytes * (1 if tied else 2)
    layer_bytes = (cdiv(all_layers_bytes, layers),) * layers
    return TensorSizes(layer_bytes, embedding_bytes, embedding_bytes, tied)


def _has_16_bits(config: ModelConfig, stored: int) -> bool:
    """Return whether the `stored` bytes are far too few for a language model in float32."""
    try:
        # Weights of 16 bits take half the size; the rest allows for errors of the estimate.
        return stored < 0.65 * cost_from_config(config.raw).total_bytes
    except ValueError:
        return False  # Only the model's own code knows its shape.


def _vision_bytes(config: ModelConfig, tensors: Iterable[str]) -> int:
    """Estimate the bytes of the vision encoder; 0 if its configuration is unusual."""
    names = [*filter(VISION.search, tensors)]
    encoder = config.raw.get("vision_config")
    if not names or not isinstance(encoder, dict) or "hidden_size" not in encoder:
        return 0
    is_packed = any(re.search(r"\.(scales|qweight|weight_scale)", name) for name in names)
    plain = 4 if config.dtype == "float32" else 2
    element_bytes = min(config.element_bytes, 1) if is_packed else plain
    return int(count_vision_parameters(config.raw, config.hidden_size or 0) * element_bytes)


def _layout_digest(
    config: ModelConfig, index: _Index | None, tensors: Mapping[str, TensorInfo]
) -> str:
    """Return a digest of the configuration and the layout of the tensors.

    If there is an index, its map counts as layout, so that nodes with different shards agree.
    """
    known = {key: value for key, value in config.raw.items() if key not in _CONFIG_NOISE}
    layout = (
        (sorted(index.weight_map.items()), index.total_size)
        if index
        else sorted((name, msgspec.to_builtins(tensor)) for name, tensor in tensors.items())
    )
    return _half_digest(msgspec.json.encode((known, layout), order="deterministic"))


def _weights_digest(directory: Path, files: Collection[str]) -> str:
    """Return a digest of the weights. If they may be incomplete, use what their source says: the
    hub's commit, or the label of a copy."""
    if commit := revision_of(directory):
        return _half_digest(commit.encode())
    if (directory / SIDE_DIRECTORY).is_dir() and all(
        is_sparse_copy(directory / file) for file in files
    ):
        label = read_label(directory)
        return label.fingerprint[HALF_DIGITS:] if label else ""
    return contents_digest({file: file_digests.of(directory / file) for file in files})


def contents_digest(digests: Mapping[str, str]) -> str:
    """Return the second half of a fingerprint, from the SHA-256 of each weights file by its
    name."""
    return _half_digest(msgspec.json.encode(sorted(digests.items())))


def _half_digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:HALF_DIGITS]


def revision_of(directory: Path) -> str:
    """Return the hub commit of a snapshot directory in the hub's cache; otherwise empty."""
    if directory.parent.name != "snapshots":
        return ""
    from huggingface_hub.constants import HF_HUB_CACHE

    # Anybody can give a directory elsewhere the name of a commit.
    repository = directory.parent.parent
    cached = os.path.realpath(Path(HF_HUB_CACHE, repository.name))
    return directory.name if cached == os.path.realpath(repository) else ""
