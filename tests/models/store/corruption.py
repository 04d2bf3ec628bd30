"""Corrupts a model's weights, and verifies its files."""

from pathlib import Path

from pxd.models.store.integrity import verify_weights
from tests.checks.fault_injection.bit_flips import tensor_in
from tests.models.files import flip

UP = "model.layers.1.mlp.weight"


def verify(directory: Path, start: int = 0, end: int | None = None) -> str:
    return verify_weights(directory, start, end, directory.parent / "digests", lambda _: None)


def flip_weight(directory: Path, *, secretly: bool = False) -> Path:
    file = min(directory.glob("*.safetensors"))
    flip(file, tensor_in(file, UP)[0], secretly=secretly)
    return file
