"""Merges a LoRA adapter into a copy of a model, and caches the result in the model store."""

import hashlib
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from pxd.models.hub.adapter_files import files_of
from pxd.models.lora.copy_jobs import CopyJob
from pxd.models.store.disk_space import disk_error
from pxd.models.store.model_store import ModelStore
from pxd.serving.model_manager.converter import Converter
from pxd.serving.model_manager.new_copy import ReportStep, ensure_copy, percent

log = logging.getLogger("pxd.serving.models")


async def adapted(
    store: ModelStore,
    converter: Converter,
    name: str,
    fingerprint: str,
    adapter: Path,
    fetch: Callable[[], Awaitable[Path]],
    report: ReportStep,
) -> str:
    """Return the files digest of the copy of a model that has `adapter`; make it if there is none.
    `fingerprint` is the model's, and `fetch` gets all of its files. Raises `ModelError`."""

    async def make(target: Path) -> None:
        model = await fetch()
        activity = "merging its adapter"
        report(activity)
        job = CopyJob(str(model), str(target), adapter=str(adapter))
        await converter.run(job, activity, percent(report, activity))
        report(f"storing {name}")
        log.info("%s is made with %s", name, adapter)

    try:
        inputs_digest = await trio.to_thread.run_sync(_digest_inputs, fingerprint, adapter)
        instead = "; or keep both by choosing another `--name`"
        return await ensure_copy(store, name, inputs_digest, adapter, make, instead=instead)
    except OSError as error:
        raise disk_error(name, error) from error


def _digest_inputs(fingerprint: str, adapter: Path) -> str:
    """Hash the base model's fingerprint and the adapter's files. The copy stores this digest, so a
    later change to either is noticed."""
    digest = hashlib.sha256(fingerprint.encode())
    for path in files_of(adapter):
        with path.open("rb") as file:
            digest.update(path.name.encode() + hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()
