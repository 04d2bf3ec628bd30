"""Finds the GGUF files in a model's directory."""

from pathlib import Path

from pxd.weights.gguf import GgufHeader, read_parts

WEIGHTS = "model*.gguf"
MMPROJ = "mmproj.gguf"
"""The vision encoder."""


def is_gguf(directory: Path) -> bool:
    return any(directory.glob(WEIGHTS))


def read_model(directory: Path) -> GgufHeader:
    """The header of the language model. Raises `ModelError`."""
    return read_parts(sorted(directory.glob(WEIGHTS)))
