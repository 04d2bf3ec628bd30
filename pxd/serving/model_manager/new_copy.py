"""Makes a copy of a model on this node, and stores it if that succeeds.

The copy is a model with a LoRA adapter merged in. Here, `source` is a digest of its inputs. The
copy's label file keeps that digest, which shows later whether the inputs have changed.
"""

import math
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from pxd.models.errors import ModelError
from pxd.models.store.manifest import read_label
from pxd.models.store.model_store import ModelStore

ReportStep = Callable[[str], None]
"""Called with a description of the current step."""


@asynccontextmanager
async def new_copy(store: ModelStore, name: str, source: str) -> AsyncIterator[Path]:
    """Provide a staging directory for a copy called `name`, and store it unless the block fails.
    `source` identifies what it is made from. Raises `OSError`."""
    target = store.staging_directory(name)
    # Threads run to their end even if the caller is cancelled, as they write and delete files.
    remove = partial(shutil.rmtree, target, ignore_errors=True)
    # A killed process may have left files.
    await trio.to_thread.run_sync(remove)
    try:
        yield target
        await trio.to_thread.run_sync(store.adopt, name, source)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(remove)


async def ensure_copy(
    store: ModelStore,
    name: str,
    source: str,
    original: Path,
    make: Callable[[Path], Awaitable[None]],
    *,
    instead: str,
) -> str:
    """Return the files digest of the copy called `name`; `make` it if there is none. `source`
    identifies what it is made from. `instead` is further advice for a user who has changed the
    `original`. Raises `ModelError` and `OSError`."""
    copy = await trio.to_thread.run_sync(store.find, name)
    if copy is None:
        async with new_copy(store, name, source) as target:
            await make(target)
        copy = await trio.to_thread.run_sync(store.find, name)
    label = read_label(copy) if copy else None
    if label is None or label.source != source:
        raise ModelError(
            f"this node's copy of {name} was created from a different version of {original}: "
            f"`pxd rm {name}`, then try again{instead}"
        )
    return label.files_digest


def percent(report: ReportStep, doing: str) -> Callable[[float], None]:
    """Return a callback that reports a fraction as "`doing`: N% done"."""
    return lambda done: report(f"{doing}: {math.floor(100 * done)}% done")
