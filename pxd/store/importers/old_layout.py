"""Reads the models of the versions before the content-addressed store.

Those versions kept the names and sources in `state.json`. The files are at the user's path, in the
hub's cache, or in a *copy*: a model directory below `cache/models`. A copy's weights may have
holes. Its journals have a digest for each chunk, which is all zeros for a hole.

Everything here blocks.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS
from pxd.models.containment import BOOKKEEPING_DIR
from pxd.models.gguf.directory import MMPROJ, MTP_HEAD, is_gguf, weight_files
from pxd.settings import DEMO_MODEL, DataFiles
from pxd.store.importers.local import cache_directory
from pxd.store.importers.local_models import HUB, local_models

_DIGEST_BYTES = 32
_LABEL = f"{BOOKKEEPING_DIR}/model.json"
_RECEIPTS = ".pxd-receipts"
"""Marks a repository in the hub's cache as downloaded by pxd."""


class OldModel(msgspec.Struct, frozen=True):
    source: str
    is_reported: bool = False
    """Whether the status has already said that it cannot be imported."""


class _OldState(msgspec.Struct):
    sources: tuple[tuple[str, str], ...] = ()
    local_sources: dict[str, str] = {}
    added: tuple[str, ...] = ()


class _Label(msgspec.Struct):
    name: str


def note_old_models(files: DataFiles) -> None:
    """List the models to import, once. Call this before `state.json` is written again, which
    drops their names. Raises `OSError`."""
    if files.old_models.exists():
        return
    state = _OldState()
    with suppress(FileNotFoundError, *DECODE_ERRORS):  # `read_state` reports damage.
        state = msgspec.json.decode(files.state.read_bytes(), type=_OldState)
    names = *state.added, *(name for name, _ in _list_copies(files))
    sources = {name: name for name in names} | dict(state.sources) | state.local_sources
    if files.old_cache.is_dir():
        # A version in between may have dropped the names already.
        known = {source.lower() for source in sources.values()}
        sources = {name: name for name in _list_downloads() if name.lower() not in known} | sources
    sources.pop(DEMO_MODEL, None)
    if sources or files.old_cache.is_dir():
        write_old_models(files, {name: OldModel(source) for name, source in sources.items()})


def read_old_models(files: DataFiles) -> dict[str, OldModel]:
    """Return the models that have yet to be imported. Raises `OSError` and `DECODE_ERRORS`."""
    try:
        return msgspec.json.decode(files.old_models.read_bytes(), type=dict[str, OldModel])
    except FileNotFoundError:
        return {}


def write_old_models(files: DataFiles, models: dict[str, OldModel]) -> None:
    write_atomically(files.old_models, msgspec.json.format(msgspec.json.encode(models)))


def _list_downloads() -> list[str]:
    cached = (model.name for model in local_models() if model.program == HUB)
    return [name for name in cached if (cache_directory(name) / _RECEIPTS).is_dir()]


def _list_copies(files: DataFiles) -> Iterator[tuple[str, Path]]:
    """Yield each copy's model and directory, the latest first."""
    labels = files.old_cache.glob(f"models/[!.]*/{_LABEL}")
    for path in sorted(labels, key=lambda path: -path.stat().st_mtime_ns):
        with suppress(*DECODE_ERRORS):  # Those versions skipped such a copy, too.
            yield msgspec.json.decode(path.read_bytes(), type=_Label).name, path.parents[1]


def find_copies(files: DataFiles, name: str) -> list[Path]:
    return [directory for model, directory in _list_copies(files) if model == name]


def is_complete_copy(directory: Path) -> bool:
    required = [path for path in weight_files(directory) if path.name not in (MMPROJ, MTP_HEAD)]
    return bool(required) and all(map(_has_all_chunks, required))


def _has_all_chunks(weights: Path) -> bool:
    path = weights.parent / BOOKKEEPING_DIR / f"{weights.name}.chunks"
    journal = path.read_bytes() if path.exists() else b""
    starts = range(0, len(journal), _DIGEST_BYTES)
    return bool(journal) and all(any(journal[start : start + _DIGEST_BYTES]) for start in starts)


def link_copy(directory: Path, target: Path) -> Path:
    """Make `target` an ordinary model with a complete copy's files, and return what to import."""
    with_holes = [path.name for path in weight_files(directory) if not _has_all_chunks(path)]
    ignore = shutil.ignore_patterns(BOOKKEEPING_DIR, *with_holes)
    shutil.copytree(directory, target, ignore=ignore, copy_function=_link_or_copy)
    return weight_files(target)[0] if is_gguf(target) else target


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # `--models-dir` is on another disk.
        shutil.copyfile(source, target)
