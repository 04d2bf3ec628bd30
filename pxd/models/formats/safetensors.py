"""Reads safetensors headers without trusting them. No tensor data is read.

Format: 8 bytes little-endian header length, a JSON header, then the tensors' bytes without gaps.
"""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from pxd.bounds import DECODE_ERRORS, Count
from pxd.models.formats.errors import ModelError

MAX_HEADER_BYTES = 100 << 20
MAX_JSON_VALUES = 1 << 20
MAX_NAME_LENGTH = 512
TensorName = Annotated[str, msgspec.Meta(max_length=MAX_NAME_LENGTH)]
_LENGTH_BYTES = 8
DTYPE_BITS = {
    "F64": 64, "F32": 32, "F16": 16, "BF16": 16,
    "I64": 64, "I32": 32, "I16": 16, "I8": 8,
    "U64": 64, "U32": 32, "U16": 16, "U8": 8, "BOOL": 8,
    "F8_E4M3": 8, "F8_E5M2": 8, "F8_E8M0": 8, "F4": 4, "C64": 64,
}  # fmt: skip


_LFS_POINTER_PREFIX = b"version https://git-lfs.github.com/spec/"


def reject_lfs_pointer(path: Path) -> None:
    """Raise `ModelError` for a git-lfs pointer, the small text that `git clone` leaves in place of
    a large file. A missing file is fine."""
    try:
        with path.open("rb") as file:
            is_pointer = file.read(len(_LFS_POINTER_PREFIX)) == _LFS_POINTER_PREFIX
    except FileNotFoundError:
        return
    except OSError as error:
        raise ModelError(f"cannot read {path}: {error.strerror or error}") from error
    if is_pointer:
        raise ModelError(
            f"{path} is a git-lfs pointer, not the file itself: run `git lfs pull` in "
            f"{path.parent}, or copy the file there"
        )


def check_json_size(data: bytes, source: Path | str) -> None:
    """Raise `ModelError` if a JSON text has too many values to decode.

    Each takes about 100 bytes however short its text is, a container twice that, and the decoders
    hold the GIL throughout. Punctuation within strings counts too, which errs on the safe side.
    """
    num_containers = data.count(b"[") + data.count(b"{")
    if data.count(b",") + 2 * num_containers > MAX_JSON_VALUES:
        raise ModelError(f"{source} has far more entries than a model needs; choose another model")


class TensorInfo(msgspec.Struct, frozen=True):
    """A tensor's header entry. `data_offsets` are [begin, end), counted from the header's end."""

    dtype: Annotated[str, msgspec.Meta(max_length=32)]
    shape: Annotated[tuple[Count, ...], msgspec.Meta(max_length=16)]
    data_offsets: tuple[Count, Count]

    @property
    def nbytes(self) -> int:
        return self.data_offsets[1] - self.data_offsets[0]

    def loaded_bytes(self, *, upcast: bool) -> int:
        """Return the size in memory. With `upcast`, floats of 16 bits become float32."""
        return self.nbytes * (2 if upcast and self.dtype in ("F16", "BF16") else 1)


def read_header(path: Path) -> dict[str, TensorInfo]:
    """Return the tensors of a file. Raises `ModelError` for a damaged, truncated or odd file."""
    reject_lfs_pointer(path)
    try:
        size = path.stat().st_size
        with path.open("rb") as file:
            length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
            if size < _LENGTH_BYTES or length > min(MAX_HEADER_BYTES, size - _LENGTH_BYTES):
                raise _damage_error(path, "its header does not fit into it")
            data = file.read(length)
    except OSError as error:
        raise ModelError(f"cannot read {path}: {error.strerror or error}") from error
    tensors = _decode_header(path, data)
    _check_offsets(path, tensors, size - _LENGTH_BYTES - length)
    return tensors


def data_offset(header: Mapping[str, TensorInfo], file_size: int) -> int:
    """Return where a file's tensor data begins. `read_header` checks that it fills the rest."""
    return file_size - sum(tensor.nbytes for tensor in header.values())


def _damage_error(path: Path, why: str) -> ModelError:
    return ModelError(f"{path} is damaged or incomplete ({why}); download it again")


def _decode_header(path: Path, data: bytes) -> dict[str, TensorInfo]:
    check_json_size(data, path)
    try:
        entries = msgspec.json.decode(data, type=dict[TensorName, msgspec.Raw])
        return {
            name: msgspec.json.decode(entry, type=TensorInfo)
            for name, entry in entries.items()
            if name != "__metadata__"
        }
    except DECODE_ERRORS as error:
        raise _damage_error(path, f"its header is unreadable: {error}") from error


def _check_offsets(path: Path, tensors: dict[str, TensorInfo], data_size: int) -> None:
    """Check that the tensors fill `data_size` bytes without gaps, and match their shapes."""
    position = 0
    for name, tensor in sorted(tensors.items(), key=lambda item: item[1].data_offsets):
        begin, end = tensor.data_offsets
        if begin != position or end < begin:
            raise _damage_error(path, f"tensor {name} does not follow the one before it")
        bits = DTYPE_BITS.get(tensor.dtype)
        if bits is not None and math.prod(tensor.shape) * bits != tensor.nbytes * 8:
            raise _damage_error(path, f"tensor {name} has a size that does not match its shape")
        position = end
    if position != data_size:
        raise _damage_error(path, f"it holds {data_size} bytes of tensors instead of {position}")
