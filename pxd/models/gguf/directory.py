"""Finds the GGUF files in a model's directory, and reads their settings."""

from pathlib import Path
from typing import Any

import msgspec

from pxd.weights.errors import ModelError
from pxd.weights.gguf import GgufHeader, read_parts

WEIGHTS = "model*.gguf"
MMPROJ = "mmproj.gguf"
"""The vision encoder."""
MTP_HEAD = "mtp.head"
"""An MTP head from a repository of its own, in safetensors format. It changes no output, so a model
has the same fingerprint without it. Other programs would take a *.safetensors file for weights."""


def is_gguf(directory: Path) -> bool:
    """Some repositories have a GGUF file beside their safetensors, which then count."""
    return any(directory.glob(WEIGHTS)) and not any(directory.glob("model*.safetensors*"))


def weight_files(directory: Path) -> list[Path]:
    """The files with a model's tensors, in either format."""
    patterns = (WEIGHTS, MMPROJ) if is_gguf(directory) else ("model*.safetensors", MTP_HEAD)
    return [path for pattern in patterns for path in sorted(directory.glob(pattern))]


def read_model(directory: Path) -> GgufHeader:
    """The header of the language model. Raises `ModelError`."""
    return read_parts(sorted(directory.glob(WEIGHTS)))


def typed(header: GgufHeader, key: str, kind: Any, default: Any = None) -> Any:
    """A value of the metadata; a key that begins with a dot is one of the architecture's. Raises
    `ModelError` unless it is of that `kind`, or missing and has a `default`."""
    key = header.architecture + key if key.startswith(".") else key
    if key not in header.metadata:
        if default is None:
            raise ModelError(f"its metadata lacks {key[:100]!r}")
        return default
    try:
        return msgspec.convert(header.metadata[key], kind)
    except msgspec.ValidationError as error:
        raise ModelError(f"its {key[:100]!r} is invalid: {error}") from error
