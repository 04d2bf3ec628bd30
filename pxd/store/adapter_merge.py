"""Merges a LoRA adapter into its base model. The result is a model of its own."""

import hashlib
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from pxd.cluster.model_names import (
    is_gguf_source,
    is_same_source,
)
from pxd.models.errors import ModelError
from pxd.models.lora.adapter_files import ADAPTER_CONFIG, list_adapter_files
from pxd.models.lora.merge_protocol import MergeJob
from pxd.store.core.manifest import is_hub_id
from pxd.store.core.names import find_ignoring_case
from pxd.store.core.wants import Priority, Want
from pxd.store.disk.disk import Disk
from pxd.store.importers.hub import download_adapter
from pxd.store.importers.local import check_untrusted_directory
from pxd.store.store import Store
from pxd.store.threads import in_thread

Merge = Callable[[MergeJob, str, Callable[[float], None]], Awaitable[None]]


class AdapterMerge:
    """One merge, whose files lie in `scratch`. Methods raise `ModelError` and `OSError`."""

    def __init__(self, store: Store, merge: Merge, scratch: Path, adapter_dir: Path) -> None:
        self._store = store
        self._merge = merge
        self._scratch = scratch
        self._adapter_dir = adapter_dir

    async def digest_inputs(self, base_revision: str) -> str:
        return await in_thread(_digest_inputs, base_revision, self._adapter_dir)

    async def run(self, base: str, base_revision: str, show: Callable[[str], None]) -> Path:
        """Fetch the base model, and return the directory of the merged one."""
        output = self._scratch / "merged"
        activity = "merging its adapter"
        async with self._store.open(
            Want(Priority.PULL, base, base_revision, "all"),
            lambda _step, done, _text: show(f"{base} {done:.0%} downloaded"),
        ) as files:
            job = MergeJob(str(files.directory), str(output), str(self._adapter_dir))
            await self._merge(
                job, activity, lambda done: show(f"{activity}: {math.floor(100 * done)}% done")
            )
        return output


@asynccontextmanager
async def open_merge(store: Store, merge: Merge, adapter: str) -> AsyncIterator[AdapterMerge]:
    """Find or download an adapter. The files of the merge are deleted after the block."""
    await in_thread(store.disk.make_directories)
    with store.disk.open_scratch() as scratch:
        adapter_dir = await in_thread(_find_adapter, adapter, Path(scratch))
        yield AdapterMerge(store, merge, Path(scratch), adapter_dir)


def check_mergeable(disk: Disk, revision: str) -> None:
    if any(is_gguf_source(blob.file.name) for blob in disk.blobs_of(revision)):
        raise ModelError("--adapter needs the model's safetensors instead of a GGUF file")


def check_merged_name(source: str, custom_name: str, sources: Mapping[str, str]) -> str:
    """Return the name that the user has chosen, unless another model has it."""
    name = find_ignoring_case(custom_name, sources) or custom_name
    if not is_same_source(sources.get(name, source), source):
        raise ModelError(f"{name} is already the name of {sources[name]}")
    return name


def _find_adapter(adapter: str, scratch: Path) -> Path:
    """Return the directory of an adapter, downloaded if it is on the hub. Blocks."""
    directory = Path(adapter)
    if is_hub_id(adapter):
        directory = scratch / "adapter"
        directory.mkdir()
        download_adapter(adapter, directory)
    elif not (directory.is_absolute() and os.path.isdir(directory)):
        raise ModelError(
            f"{adapter!r} is not an adapter: it is neither a directory nor a Hugging Face ID"
        )
    check_untrusted_directory(directory)
    if not (directory / ADAPTER_CONFIG).is_file():
        raise ModelError(f"{adapter} is not an adapter: it has no {ADAPTER_CONFIG}")
    return directory


def _digest_inputs(base_revision: str, adapter: Path) -> str:
    digest = hashlib.sha256(base_revision.encode())
    for path in list_adapter_files(adapter):
        with path.open("rb") as file:
            digest.update(path.name.encode() + hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()
