"""Describes a model directory from its configuration and the headers of its weights alone.

Also works with only config.json and the index; byte counts are then estimates.

The result, `ModelFiles`, says which tensors a stage (a range of layers on one device) needs, and
which of them are here. The index, model.safetensors.index.json, maps each tensor to its file, or
shard.

An MTP head is an optional extra layer that drafts tokens for speculative decoding on the last
stage. Its tensors are either numbered like layers after the last (`_is_draft_layer`), or have
"mtp." in their names. The latter may be in a separate file, `MTP_HEAD`. `_draft_tensors` says which
of them the last stage gets.
"""

import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

import msgspec

from pxd.bounds import DECODE_ERRORS
from pxd.models.config import MAX_LAYERS, ModelConfig, read_json_bytes
from pxd.models.containment import BOOKKEEPING_DIR
from pxd.models.errors import ModelError
from pxd.models.families.table import family_of
from pxd.models.formats import gguf
from pxd.models.formats.safetensors import TensorInfo
from pxd.models.gguf.directory import (
    DRAFT_FILE,
    LAZY_TABLE,
    MMPROJ,
    MTP_HEAD,
    is_gguf,
    lazy_table_bytes,
    read_model_header,
    weight_files,
)
from pxd.models.rope_scaling import Yarn
from pxd.models.shards import (
    INDEX_NAME,
    MAX_INDEX_BYTES,
    ShardIndex,
    find_missing_shards,
    is_stale_index,
    map_tensors_to_files,
    read_index,
    read_named_header,
    read_shard_headers,
)
from pxd.models.stamps import cache_until_files_change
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

log = logging.getLogger(__name__)

INCOMPLETE_TENSORS = f"{BOOKKEEPING_DIR}/incomplete"
"""In a model directory, lists the tensors whose data is not on this node."""
MAX_LISTED_FILES = 8

# Tensors that code computes itself, and scales of activations and caches, unused here.
_COMPUTED = re.compile(
    r"(inv_freq|(attn|attention)\.(masked_)?bias"
    r"|\.(input|output|activation|[kqv])_(scale|zero_point|global_scale))$"
)


class ModelFiles(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a model's files. Sizes are None if the configuration leaves them to its code.

    Attributes:
        layer_prefix: What precedes the layer number in the names of decoder layers' tensors. None
            if the names do not number all layers, so that only their total size is known.
        shards: The name of each tensor's file.
        has_exact_sizes: Whether byte counts come from headers rather than estimates.
        missing: The files that the index names in vain; only with `allow_partial`.
        incomplete_tensors: The tensors whose file is here, but lacks their data.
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
    lazy_bytes: int = 0
    """See `ModelCost`."""
    vision_bytes: int
    """The size of the vision encoder's tensors; an estimate while files are missing."""
    tied: bool
    """Whether the files have no `lm_head`, so that the embedding serves as one."""
    may_tie: bool
    """Whether the model's code may use the embedding as `lm_head`, even if the files have one."""
    eos: tuple[int, ...]
    dtype: str
    """The dtype of activations. For GGUF it is float32, as in llama.cpp, whatever the weights'."""
    upcast: bool
    """Whether weights of 16 bits are loaded as float32. Sizes then count them so."""
    layer_prefix: str | None
    shards: dict[str, str]
    has_exact_sizes: bool
    present_files: tuple[str, ...]
    """The weights files that are here. The first part of a GGUF model may have no tensors."""
    missing: tuple[str, ...]
    incomplete_tensors: frozenset[str] = frozenset()
    has_draft_file: bool = False
    yarn: Yarn | None = None
    """The rope scaling that was asked for, and that `context` includes."""

    @property
    def total_bytes(self) -> int:
        """The size of the language model's weights."""
        lm_head_bytes = 0 if self.tied else self.lm_head_bytes
        return sum(self.layer_bytes) + self.embedding_bytes + lm_head_bytes + self.lazy_bytes

    @property
    def input_tensors(self) -> frozenset[str]:
        """The tensors that the first stage needs besides its layers, such as the embedding."""
        return self.tensors_for(0, 0)

    @property
    def output_tensors(self) -> frozenset[str]:
        """The tensors that the last stage needs besides its layers, such as `lm_head`."""
        return self.tensors_for(self.layers, self.layers)

    def layer_of(self, tensor: str) -> int | None:
        """Return the decoder layer that a tensor belongs to; None for everything outside the
        layers."""
        number = layer_number(tensor, self.layer_prefix)
        return number if number is not None and number < self.layers else None

    def is_ignorable(self, tensor: str) -> bool:
        """Return whether a tensor that the model's code does not know can be ignored: image and
        sound towers, layers for drafting, buffers, scales of activations."""
        return self._is_draft_layer(tensor) or bool(
            IGNORED.search(tensor) or _COMPUTED.search(tensor)
        )

    def _is_draft_layer(self, tensor: str) -> bool:
        """Return whether a tensor is numbered like a layer after the model's last."""
        number = layer_number(tensor, self.layer_prefix)
        return number is not None and number >= self.layers

    @property
    def vision_tensors(self) -> frozenset[str]:
        """Names of the tensors of the vision encoder and its projector."""
        if self.format == "gguf":
            return frozenset(tensor for tensor, file in self.shards.items() if file == MMPROJ)
        return frozenset(filter(VISION.search, self.shards))

    @property
    def mtp_tensors(self) -> frozenset[str]:
        """Names of the tensors of an MTP head that MLX runs: of draft layers, only the first."""
        if self.format == "gguf" or not family_of(self.architecture).has_mlx_drafter:
            return frozenset()
        return frozenset(
            tensor
            for tensor in self.shards
            if "mtp." in tensor or layer_number(tensor, self.layer_prefix) == self.layers
        )

    @property
    def _draft_tensors(self) -> frozenset[str]:
        """The tensors that the last stage gets for drafting, in either format."""
        if self.format == "gguf":
            return frozenset(filter(self._is_draft_layer, self.shards)) - self.vision_tensors
        return self.mtp_tensors

    @property
    def _has_mtp_head(self) -> bool:
        """Whether there is an MTP head for MLX, or one by llama.cpp's tensor names."""
        return bool(self.mtp_tensors) or f"blk.{self.layers}.nextn.eh_proj.weight" in self.shards

    def files_for(self, start: int, end: int, *, vision: bool = False) -> tuple[str, ...]:
        """Return the names of the files that a stage of layers [start, end) needs, with the
        `vision` encoder if it is the first.

        Use this where whole files are downloaded or opened, and `tensors_for` where single tensors
        are fetched or checked. A safetensors file can have gigabytes, so a stage in the middle gets
        none for the sake of a small tensor. The two results therefore differ outside the layers:

                                  files_for       tensors_for
            embedding             first and last  first; also last if `may_tie` or with an MTP head
            lm_head               first and last  last
            draft layers          last            last, if an executor can run them
            the rest (final norm) first and last  all
        """
        if self.format == "gguf":
            tensors = self.tensors_for(start, end, vision=vision)
            return tuple(sorted({self.shards[tensor] for tensor in tensors}))
        is_first = start == 0
        is_last = end == self.layers
        wanted: set[str] = set()
        if vision and is_first:
            wanted |= {self.shards[tensor] for tensor in self.vision_tensors}
        if is_last:
            wanted |= {self.shards[tensor] for tensor in self._draft_tensors}
        for tensor, file in self.shards.items():
            layer = self.layer_of(tensor)
            if layer is not None:
                needed = start <= layer < end
            elif IGNORED.search(tensor):
                needed = False  # It is not part of the language model.
            elif self._is_draft_layer(tensor):
                needed = is_last
            else:
                needed = is_first or is_last
            if needed:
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
        wanted = set(self._draft_tensors if is_last else ())
        if vision and is_first:
            wanted |= self.vision_tensors
        from_gguf = self.format == "gguf"
        # The last stage may use the embedding as `lm_head`, or to embed a drafter's input.
        last_needs_embedding = self.may_tie or self._has_mtp_head or self.has_draft_file
        for tensor, file in self.shards.items():
            layer = layer_number(tensor, self.layer_prefix)
            if file == MMPROJ:
                needed = False  # The vision encoder was added above, if it is wanted.
            elif layer is not None:
                needed = start <= layer < end
            elif not from_gguf and IGNORED.search(tensor):
                needed = False  # It is not part of the language model.
            elif tensor == LAZY_TABLE and self.lazy_bytes:
                needed = is_first
            elif EMBEDDING.search(tensor):
                needed = is_first or (is_last and last_needs_embedding)
            elif LM_HEAD.search(tensor):
                needed = is_last
            else:
                needed = True
            if needed:
                wanted.add(tensor)
        return frozenset(wanted)


@cache_until_files_change
def describe_files(directory: Path, *, allow_partial: bool = False) -> ModelFiles:
    """Describe the model in `directory`. Raises `ModelError`.

    Args:
        allow_partial: Accept a user's directory that lacks weights files.
    """
    if not directory.is_dir():
        raise ModelError(f"there is no directory {directory}")
    config = ModelConfig.read(directory)
    if is_gguf(directory):
        return _describe_gguf(directory, config)
    index = read_index(directory)
    headers = read_shard_headers(directory, index)
    if index and is_stale_index(index, headers, config.layers):
        index = None
    shards = map_tensors_to_files(directory, index, headers)
    missing = tuple(sorted(set(shards.values()) - headers.keys()))
    if missing and not allow_partial:
        raise ModelError(
            f"{directory} lacks {_format_files(missing)}: copy the rest of the model there"
        )
    tensors = {tensor: headers[file][tensor] for tensor, file in shards.items() if file in headers}
    if mtp_header := _read_mtp_head(directory):
        headers[MTP_HEAD] = mtp_header
        shards = dict.fromkeys(mtp_header, MTP_HEAD) | shards
    prefix, layers = find_layers(shards, config.layers)
    if layers is None:
        raise ModelError("neither config.json nor the tensors' names show the number of layers")
    if layers > MAX_LAYERS:
        raise ModelError(f"the tensors' names show {layers} layers, which is invalid")
    # Either this model does not number its layers, or the files with some of them are missing.
    lacks_numbered_layers = prefix is None
    if lacks_numbered_layers and (missing_shards := find_missing_shards(headers)):
        raise ModelError(
            f"{directory} lacks {_format_files(missing_shards)}: copy the rest of the model there"
        )
    _check_no_extra_layers(directory, shards, prefix, layers)
    tied = not any(LM_HEAD.search(name) for name in _tensors_outside_layers(shards, prefix))
    loaded_bytes = {name: info.loaded_bytes(upcast=config.upcast) for name, info in tensors.items()}
    if missing:
        sizes = _estimate_sizes(config, index, layers, tied)
        vision_bytes = _estimate_vision_bytes(config, shards)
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
        layer_prefix=prefix,
        shards=shards,
        has_exact_sizes=not missing,
        present_files=tuple(sorted(headers.keys() & shards.values())),
        missing=missing,
        incomplete_tensors=_read_incomplete_tensors(directory),
    )


def _read_mtp_head(directory: Path) -> dict[str, TensorInfo]:
    try:
        return read_named_header(directory / MTP_HEAD) if (directory / MTP_HEAD).is_file() else {}
    except ModelError as error:
        log.warning("the MTP head is left out: %s", error)
        return {}


def _describe_gguf(directory: Path, config: ModelConfig) -> ModelFiles:
    header = read_model_header(directory)
    tensors = header.tensors
    layers = config.layers
    paths = weight_files(directory)
    if layers is None:
        raise ModelError(f"{directory} has a GGUF file; name that file instead of its directory")
    headers = {path.name: gguf.read_header(path) for path in paths}
    # Reversed, so that the first file wins if two have a tensor of the same name.
    shards = {tensor: file for file in reversed(headers) for tensor in headers[file].tensors}
    loaded_bytes = {name: tensor.nbytes for name, tensor in tensors.items()}
    if lazy_bytes := lazy_table_bytes(header):
        del loaded_bytes[LAZY_TABLE]
    sizes = sum_tensor_sizes(loaded_bytes, layers)
    vision = headers[MMPROJ].tensors.values() if MMPROJ in headers else ()
    layer_prefix, _ = find_layers(tensors, layers)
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
        lazy_bytes=lazy_bytes,
        vision_bytes=sum(tensor.nbytes for tensor in vision),
        tied=sizes.tied,
        may_tie="output.weight" not in tensors,
        eos=config.eos,
        dtype="float32",
        upcast=False,
        layer_prefix=layer_prefix,
        shards=shards,
        has_exact_sizes=True,
        present_files=tuple(headers),
        missing=(),
        has_draft_file=(directory / DRAFT_FILE).is_symlink(),
        incomplete_tensors=_read_incomplete_tensors(directory),
    )


def _check_no_extra_layers(
    directory: Path, shards: Iterable[str], prefix: str | None, layers: int
) -> None:
    """Raise `ModelError` if the files have more layers than config.json says. Layers for drafting
    are allowed; they have tensors that other layers lack."""
    names_by_layer: defaultdict[int, set[str]] = defaultdict(set)
    for tensor in shards:
        if (number := layer_number(tensor, prefix)) is not None:
            # "model.layers.7.mlp.up_proj.weight" becomes "mlp.up_proj.weight".
            _, _, name_in_layer = tensor[len(prefix or "") :].partition(".")
            names_by_layer[number].add(name_in_layer)
    regular_names: set[str] = set()
    for number, names in names_by_layer.items():
        if number < layers:
            regular_names |= names
    for number in sorted(names_by_layer):
        if number >= layers and names_by_layer[number] <= regular_names:
            raise ModelError(
                f"{directory} has tensors of layer {number}, but layers 0 to {layers - 1} by its "
                "config.json; pull the model again"
            )


def _read_incomplete_tensors(directory: Path) -> frozenset[str]:
    if not (directory / INCOMPLETE_TENSORS).is_file():
        return frozenset()
    data = read_json_bytes(directory / INCOMPLETE_TENSORS, MAX_INDEX_BYTES)
    try:
        return msgspec.json.decode(data, type=frozenset[str])
    except DECODE_ERRORS as error:
        raise ModelError(f"{directory} cannot be read: {error}") from error


def _format_files(files: Sequence[str]) -> str:
    more = f" and {len(files) - MAX_LISTED_FILES} more" if len(files) > MAX_LISTED_FILES else ""
    return ", ".join(files[:MAX_LISTED_FILES]) + more


def _tensors_outside_layers(tensors: Iterable[str], prefix: str | None) -> list[str]:
    return [
        name for name in tensors if layer_number(name, prefix) is None and not IGNORED.search(name)
    ]


def _estimate_sizes(
    config: ModelConfig, index: ShardIndex | None, layers: int, tied: bool
) -> TensorSizes:
    """Estimate the sizes of a model's parts from the total size in its index."""
    total = index.total_size if index else None
    if index is None or total is None:
        raise ModelError(f"{INDEX_NAME} has no total_size; pull the whole model first")
    vision = _estimate_vision_bytes(config, index.weight_map)
    if config.upcast and _is_stored_in_16_bits(config, total - vision):
        total *= 2
    # The caps of 3/4 and 1/3 leave bytes for the layers even if an estimate is far too high.
    total -= min(vision, total * 3 // 4)
    elements = (config.vocabulary or 0) * (config.hidden_size or 0)
    embedding_bytes = min(int(elements * config.element_bytes), total // 3)
    all_layers_bytes = total - embedding_bytes * (1 if tied else 2)
    layer_bytes = (cdiv(all_layers_bytes, layers),) * layers
    return TensorSizes(layer_bytes, embedding_bytes, embedding_bytes, tied)


def _is_stored_in_16_bits(config: ModelConfig, stored_bytes: int) -> bool:
    """Return whether the `stored_bytes` bytes are far too few for a language model in float32."""
    try:
        # Weights of 16 bits take half the size; the rest allows for errors of the estimate.
        return stored_bytes < 0.65 * cost_from_config(config.raw).total_bytes
    except ValueError:
        return False  # Only the model's own code knows its shape.


def _estimate_vision_bytes(config: ModelConfig, tensors: Iterable[str]) -> int:
    """Estimate the bytes of the vision encoder; 0 if its configuration is unusual."""
    names = [*filter(VISION.search, tensors)]
    encoder = config.raw.get("vision_config")
    if not names or not isinstance(encoder, dict) or "hidden_size" not in encoder:
        return 0
    is_packed = any(re.search(r"\.(scales|qweight|weight_scale)", name) for name in names)
    dtype_bytes = 4 if config.dtype == "float32" else 2
    element_bytes = min(config.element_bytes, 1) if is_packed else dtype_bytes
    return int(count_vision_parameters(config.raw, config.hidden_size or 0) * element_bytes)
