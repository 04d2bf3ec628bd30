"""Computes digests of a model's weights without reading all of a large file.

Files up to `WHOLE_BYTES` are read whole. From larger ones, only some pages are read: the first, the
middle and the last one of every tensor, and one in each `SAMPLES`th part of the file. Training,
merging and quantising change nearly all values, so they always show; a change of a few values in
a large file may not. The digests of chunks, which weights travel with, show that too.
"""

import hashlib
import os
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from pxd.models.chunks import tensor_spans
from pxd.models.errors import ModelError
from pxd.models.stamps import FileStamp, file_stamp

WHOLE_BYTES = 64 << 20
SAMPLES = 512
PAGE_BYTES = 4096
_AT_ONCE = 1 << 20
_DIGEST_BYTES = 16


def tensor_digests(path: Path) -> Mapping[str, bytes]:
    """A digest for each tensor of a weights file; computed again only if the file has changed.
    Blocks. Raises `ModelError`."""
    try:
        return _tensor_digests(path, file_stamp(path.stat()))
    except OSError as error:
        raise ModelError(f"cannot read {path}: {error.strerror or error}") from error


@lru_cache(maxsize=1024)
def _tensor_digests(path: Path, stamp: FileStamp) -> Mapping[str, bytes]:
    spans = tensor_spans(path).items()
    with path.open("rb", buffering=0) as file:
        return {name: _digest(file.fileno(), *span, stamp[1]) for name, span in spans}


def _digest(descriptor: int, begin: int, end: int, file_size: int) -> bytes:
    digest = hashlib.sha256()
    if file_size <= WHOLE_BYTES:
        for offset in range(begin, end, _AT_ONCE):
            digest.update(os.pread(descriptor, min(_AT_ONCE, end - offset), offset))
    else:
        last = max(0, end - begin - PAGE_BYTES)
        steps = max(2, -(-(end - begin) * SAMPLES // file_size))
        for offset in sorted({begin + last * step // steps for step in range(steps + 1)}):
            digest.update(os.pread(descriptor, min(PAGE_BYTES, end - offset), offset))
    return digest.digest()[:_DIGEST_BYTES]
