"""Converts a GGUF file, and caches the result in the model store."""

import hashlib
import logging
from functools import lru_cache
from pathlib import Path

import trio

from pxd.models.convert.copy_jobs import CopyJob
from pxd.models.disk_space import disk_error
from pxd.models.errors import ChecksumError
from pxd.models.integrity import is_damaged_blob
from pxd.models.local_models import layers_of, parts_of
from pxd.models.model_store import ModelStore
from pxd.serving.models.converter import Converter
from pxd.serving.models.new_copy import ReportStep, ensure_copy, percent

log = logging.getLogger("pxd.serving.models")

HEAD_BYTES, SAMPLES, SAMPLE_BYTES = 16 << 20, 64, 64 << 10


async def converted(
    store: ModelStore, converter: Converter, name: str, file: Path, report: ReportStep
) -> str:
    """Return the files digest of the copy that was made from `file`, a GGUF file or Ollama's
    manifest of one; make it if there is none. Raises `ModelError`."""

    async def make(target: Path) -> None:
        doing = "converting its GGUF file"
        report(f"{doing}: checking it")
        await trio.to_thread.run_sync(_check, file, abandon_on_cancel=True)
        report(f"{doing}: reading its settings and its tokenizer")
        await converter.run(CopyJob("gguf", str(file), str(target)), doing, percent(report, doing))
        report("storing the copy of its GGUF file")
        log.info("%s is converted from %s", name, file)

    try:
        source = await trio.to_thread.run_sync(_identify, file, abandon_on_cancel=True)
        return await ensure_copy(store, name, source, file, make)
    except OSError as error:
        raise disk_error(name, error) from error


def _check(file: Path) -> None:
    """Raises `ChecksumError` if the file is in the hub's cache and differs from its digest
    there."""
    for part in filter(is_damaged_blob, parts_of(file)):
        raise ChecksumError(
            f"{part} does not match its digest: delete {part.resolve()} and ask again"
        )


def _identify(file: Path) -> str:
    """The same weights with another Modelfile are another model."""
    layers = layers_of(file)
    weights, *_ = parts_of(layers.pop("model", file))
    found = weights.stat()
    digest = _digest(weights, found.st_size, found.st_mtime_ns)
    others = sorted(f"{kind}:{blob.name}" for kind, blob in layers.items())
    return hashlib.sha256(" ".join((digest, *others)).encode()).hexdigest() if others else digest


@lru_cache(maxsize=64)
def _digest(file: Path, size: int, _changed: int) -> str:
    """Identify a file by its size, its settings and samples of its weights."""
    digest = hashlib.sha256(str(size).encode())
    with file.open("rb") as opened:
        digest.update(opened.read(HEAD_BYTES))
        for target in range(0, size, max(SAMPLE_BYTES, size // SAMPLES)):
            opened.seek(target)
            digest.update(opened.read(SAMPLE_BYTES))
    return digest.hexdigest()
