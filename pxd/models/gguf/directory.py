"""Finds the GGUF files in a model's directory, and reads their settings."""

from itertools import islice
from pathlib import Path
from typing import Any

import msgspec

from pxd.models.formats.errors import ModelError
from pxd.models.formats.gguf import GgufHeader, read_parts

WEIGHTS = "model*.gguf"
MMPROJ = "mmproj.gguf"
"""The vision encoder."""
MTP_HEAD = "mtp.head"
"""A multi-token prediction (MTP) head, which drafts tokens for speculative decoding. It is in
safetensors format, but other programs would take a *.safetensors file for the model's weights."""
DRAFT_FILE = "draft.gguf"
"""A GGUF model's drafter: an MTP head, or a model of the architecture `DFLASH`."""
DFLASH = "dflash"
"""The architecture of DFlash and DSpark."""

_AUXILIARY_TYPES = {
    "adapter": "an adapter",
    "imatrix": "an importance matrix",
    "mmproj": "a vision encoder",
}
_DRAFT_ARCHITECTURES = (DFLASH, "dspark", "eagle3", "gemma4-assistant")
LAZY_TABLE = "per_layer_token_embd.weight"
_LAZY_ARCHITECTURES = ("deepseek41", "gemma4", "qwen4exp")
_MIN_LAZY_BYTES = 4 << 30
"""llama.cpp reads `LAZY_TABLE` lazily in these architectures, if it is larger than this."""
_MAX_EXPORTED_KEYS = 1000
_MAX_SHORT_ARRAY = 5


def is_gguf(directory: Path) -> bool:
    """Return whether a directory holds a GGUF model. Safetensors take precedence if it has both."""
    return any(directory.glob(WEIGHTS)) and not any(directory.glob("model*.safetensors*"))


def weight_files(directory: Path) -> list[Path]:
    """Return the files with a model's tensors, in either format."""
    patterns = (WEIGHTS, MMPROJ) if is_gguf(directory) else ("model*.safetensors", MTP_HEAD)
    return [path for pattern in patterns for path in sorted(directory.glob(pattern))]


def read_model_header(directory: Path) -> GgufHeader:
    """Return the header of the language model. Raises `ModelError`."""
    return read_parts(sorted(directory.glob(WEIGHTS)))


def read_metadata_value(header: GgufHeader, key: str, kind: Any, default: Any = None) -> Any:
    """Return a metadata value as the type `kind`. A key that begins with a dot gets the
    architecture as its prefix. Raises `ModelError` if the value has another type, or is missing
    without a `default`."""
    key = header.architecture + key if key.startswith(".") else key
    if key not in header.metadata:
        if default is None:
            raise ModelError(f"its metadata lacks {key[:100]!r}")
        return default
    try:
        return msgspec.convert(header.metadata[key], kind)
    except msgspec.ValidationError as error:
        raise ModelError(f"its {key[:100]!r} is invalid: {error}") from error


def export_metadata(header: GgufHeader, *, with_arrays: bool) -> dict[str, Any]:
    """Return the metadata as Ollama shows it: without the chat template, and with long arrays
    emptied unless they are asked for. A value that cannot be read is None."""
    metadata: dict[str, Any] = {}
    for key in islice(header.metadata, _MAX_EXPORTED_KEYS):
        is_long = (header.metadata.array_length(key) or 0) > _MAX_SHORT_ARRAY
        try:
            metadata[key] = [] if is_long and not with_arrays else header.metadata[key]
        except ModelError:
            metadata[key] = None
    metadata.pop("tokenizer.chat_template", None)
    return metadata


def lazy_table_bytes(header: GgufHeader) -> int:
    """Return the size of the table that llama.cpp can leave on the disk; see `ModelCost`."""
    table = header.tensors.get(LAZY_TABLE)
    if table is None or header.architecture not in _LAZY_ARCHITECTURES:
        return 0
    return table.nbytes if table.nbytes > _MIN_LAZY_BYTES else 0


def part_file_names(count: int) -> list[str]:
    """Return the names of a model's parts in its directory. llama.cpp finds later parts by such
    names."""
    if count == 1:
        return ["model.gguf"]
    return [f"model-{number:05}-of-{count:05}.gguf" for number in range(1, count + 1)]


def auxiliary_kind(header: GgufHeader) -> str:
    """Return what a file is if it only accompanies a model, such as "a draft head"; else empty."""
    kind = (
        "mmproj"
        if header.architecture == "clip"
        else read_metadata_value(header, "general.type", str, "")
    )
    if kind in _AUXILIARY_TYPES:
        return _AUXILIARY_TYPES[kind]
    has_first_layer = any(name.startswith("blk.0.") for name in header.tensors)
    # A file with MTP layers but no layer 0 is only the head, unless layer 0 is in another part.
    is_mtp_head = (
        header.setting("nextn_predict_layers")
        and not has_first_layer
        and read_metadata_value(header, "split.count", int, 1) <= 1
    )
    if (
        is_mtp_head
        or header.architecture in _DRAFT_ARCHITECTURES
        or header.setting("target_layers")
    ):
        return "a draft head"
    return ""


def is_projector_for(header: GgufHeader, hidden_size: int) -> bool:
    """Return whether a file is a vision encoder whose embeddings have `hidden_size` values."""
    declared = header.metadata.get("clip.vision.projection_dim")
    if declared is None:
        return False
    # Older files declare another size. Then look for it in the shapes of the projection's tensors,
    # which are those without the vision tower's prefix "v.".
    shapes = (tensor.shape for name, tensor in header.tensors.items() if not name.startswith("v."))
    return declared == hidden_size or any(hidden_size in shape for shape in shapes)
