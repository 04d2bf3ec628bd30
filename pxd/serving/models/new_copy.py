"""Makes a copy of a model on this node, in a process of its own, and stores it if that succeeds."""

import math
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from pxd.models.errors import ModelError
from pxd.models.manifest import read_label
from pxd.models.model_store import ModelStore
from pxd.process.child_process import worker_environment

ReportStep = Callable[[str], None]
"""Called with a description of the current step."""

STALL_TIMEOUT_S = 1800.0
"""The longest wait for progress; the process limits its processor time, as machines may be busy."""
LINE_BYTES = 4096
_PROGRESS = re.compile(rb"[01]\.\d{3}")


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
    instead: str = "",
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
            f"this node's copy of {name} was made from something else than {original} is now: "
            f"`pxd models remove {name}` on all nodes that have it, then ask again{instead}"
        )
    return label.files_digest


async def run_converter(module: str, *paths: Path, doing: str, report: ReportStep) -> None:
    """Run `module` with `paths`; it uses `pxd.models.convert.copy_process`. Raises `ModelError`
    with its reason."""
    # -P keeps the daemon's working directory out of the module search path.
    command = [sys.executable, "-P", "-m", module, *map(str, paths)]
    run = partial(
        trio.run_process,
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
        env=worker_environment(),
    )
    last_line, rest = b"", b""
    with trio.CancelScope(deadline=trio.current_time() + STALL_TIMEOUT_S) as scope:
        async with trio.open_nursery() as nursery:
            process = await nursery.start(run)
            async for data in process.stdout:
                *lines, rest = (rest + data).split(b"\n")
                rest = rest[-LINE_BYTES:]
                for line in lines:
                    if _PROGRESS.fullmatch(line):
                        scope.deadline = trio.current_time() + STALL_TIMEOUT_S
                        report(f"{doing}: {math.floor(100 * float(line))}% done")
                    elif line.strip():
                        last_line = line[-LINE_BYTES:]
    if scope.cancelled_caught:
        raise ModelError(f"{doing} failed: nothing happened for {STALL_TIMEOUT_S:g} s")
    if process.returncode:
        reason = last_line.decode(errors="replace") if process.returncode > 0 else ""
        limits = f"it took too much time or memory (signal {-process.returncode})"
        raise ModelError(f"{doing} failed: {reason or limits}")
