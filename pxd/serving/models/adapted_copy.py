"""Merges a LoRA adapter into a copy of a model, and caches the result in the model store."""

import hashlib
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from pxd.models.adapter_files import files_of
from pxd.models.model_store import Store, disk_error
from pxd.serving.models.new_copy import Look, have_copy, run_copier

log = logging.getLogger("pxd.serving.models")


async def adapted(
    store: Store,
    name: str,
    fingerprint: str,
    adapter: Path,
    fetch: Callable[[], Awaitable[Path]],
    look: Look,
) -> str:
    """Return the mark of the copy of a model that has `adapter`; make it if there is none.
    `fingerprint` is the model's, and `fetch` gets all of its files. Raises `ModelError`."""

    async def make(place: Path) -> None:
        model, doing = await fetch(), "merging its adapter"
        look(doing)
        await run_copier(
            "pxd.executors.merge_worker", model, adapter, place, doing=doing, look=look
        )
        look(f"storing {name}")
        log.info("%s is made with %s", name, adapter)

    try:
        source = await trio.to_thread.run_sync(_digest, fingerprint, adapter)
        instead = "; or use it beside the old one, with another `--name`"
        return await have_copy(store, name, source, adapter, make, instead=instead)
    except OSError as error:
        raise disk_error(name, error) from error


def _digest(fingerprint: str, adapter: Path) -> str:
    digest = hashlib.sha256(fingerprint.encode())
    for path in files_of(adapter):
        with path.open("rb") as file:
            digest.update(path.name.encode() + hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()
