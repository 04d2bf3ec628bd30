"""Caches models with a merged LoRA adapter in the model store, so that each is merged once."""

import hashlib
import logging
import math
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from pxd.models.errors import ModelError
from pxd.models.hub.adapter_files import list_adapter_files
from pxd.models.lora.merge_protocol import MergeJob
from pxd.models.store.disk_space import translate_disk_errors
from pxd.models.store.manifest import read_label
from pxd.models.store.model_store import ModelStore
from pxd.serving.model_manager.merge_runner import MergeRunner

log = logging.getLogger("pxd.serving.models")


async def ensure_merged_model(
    store: ModelStore,
    merge_runner: MergeRunner,
    name: str,
    base_fingerprint: str,
    adapter: Path,
    fetch_base: Callable[[], Awaitable[Path]],
    set_status: Callable[[str], None],
) -> str:
    """Merge an adapter into its base model, unless the store already has the result.

    Args:
        name: The name of the merged model.
        base_fingerprint: Identifies the base model's configuration and weights.
        fetch_base: Downloads the base model if necessary, and returns its directory.
        set_status: Gets a line of text about the current step.

    Returns:
        The digest of the merged model's files.

    Raises:
        ModelError: The merge failed, or `name` was merged earlier from different inputs.
    """
    with translate_disk_errors(name):
        inputs_digest = await trio.to_thread.run_sync(_digest_inputs, base_fingerprint, adapter)
        directory = await trio.to_thread.run_sync(store.find, name)
        if directory is None:
            async with staging_directory(store, name, inputs_digest) as output_dir:
                base_dir = await fetch_base()
                job = MergeJob(str(base_dir), str(output_dir), str(adapter))
                await _run_merge(merge_runner, job, set_status)
                set_status(f"storing {name}")
                log.info("%s is made with %s", name, adapter)
            directory = await trio.to_thread.run_sync(store.find, name)

    label = read_label(directory) if directory else None
    if label is None or label.source != inputs_digest:
        raise ModelError(
            f"this node's copy of {name} was created from a different version of {adapter}: "
            f"`pxd rm {name}`, then try again; or keep both by choosing another `--name`"
        )
    return label.files_digest


async def _run_merge(
    merge_runner: MergeRunner, job: MergeJob, set_status: Callable[[str], None]
) -> None:
    activity = "merging its adapter"

    def on_progress(fraction: float) -> None:
        set_status(f"{activity}: {math.floor(100 * fraction)}% done")

    set_status(activity)
    await merge_runner.run(job, activity, on_progress)


@asynccontextmanager
async def staging_directory(
    store: ModelStore, name: str, inputs_digest: str
) -> AsyncIterator[Path]:
    """Yield a path to write a model to. If the block succeeds, the model moves into the store;
    otherwise its files are deleted. Raises `OSError`."""
    directory = store.staging_directory(name)
    delete_files = partial(shutil.rmtree, directory, ignore_errors=True)
    # These threads write and delete files, so they must not be abandoned on cancellation.
    await trio.to_thread.run_sync(delete_files)  # A killed process may have left some.
    try:
        yield directory
        await trio.to_thread.run_sync(store.commit_staged, name, inputs_digest)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(delete_files)


def _digest_inputs(fingerprint: str, adapter: Path) -> str:
    """Hash the base model's fingerprint and the adapter's files. The store keeps this digest, so a
    later change to either is noticed."""
    digest = hashlib.sha256(fingerprint.encode())
    for path in list_adapter_files(adapter):
        with path.open("rb") as file:
            digest.update(path.name.encode() + hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()
