"""Checks that a download or a copy fits on its disk, beside the others that are under way.

A reservation exists only in this process's memory. It shrinks as its job writes, because the disk's
own count of free bytes then includes those writes.
"""

import errno
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from pxd.models.errors import DiskFull, ModelError
from pxd.models.store.disk_usage import existing_parent

IN_DATA_DIRECTORY = "free some (see `pxd rm`), or put `--data-dir` on a larger disk"
IN_HUB_CACHE = "free some, or set HF_HOME to a larger disk"

_unwritten: dict[object, tuple[int, int]] = {}
"""For each job of this process, its device and the bytes that it has yet to write."""
_lock = threading.Lock()
"""Guards `_unwritten`, and makes checking and reserving one step."""


@contextmanager
def reserve_disk(
    name: str, directory: Path, size: int, advice: str = IN_DATA_DIRECTORY
) -> Iterator[Callable[[float], None]]:
    """Reserve `size` more bytes in `directory`, which need not exist yet, for the model `name`.
    Provides a function to call with the fraction written. Raises `DiskFull` and `OSError`."""
    existing = existing_parent(directory)
    device = existing.stat().st_dev
    job = object()
    with _lock:
        reserved = sum(
            unwritten for job_device, unwritten in _unwritten.values() if job_device == device
        )
        free = shutil.disk_usage(existing).free
        if size and size > free - reserved:
            taken = f", of which other downloads and copies will use {_format_size(reserved)}"
            raise DiskFull(
                f"no space left for {name}: it needs {_format_size(size)} more, and {existing} has "
                f"{_format_size(free)} free{taken if reserved else ''}; {advice}"
            )
        _unwritten[job] = device, size

    def written(fraction: float) -> None:
        with _lock:
            if job in _unwritten:
                _unwritten[job] = device, round(size * (1 - fraction))

    try:
        yield written
    finally:
        with _lock:
            del _unwritten[job]


def check_disk(name: str, directory: Path, size: int, advice: str = IN_DATA_DIRECTORY) -> None:
    """Raise what `reserve_disk` would raise now."""
    with reserve_disk(name, directory, size, advice):
        pass


@contextmanager
def disk_errors(name: str) -> Iterator[None]:
    """Turn disk errors into `ModelError`."""
    try:
        yield
    except OSError as error:
        raise disk_error(name, error) from error


def disk_error(name: str, error: OSError) -> ModelError:
    """Explain why the disk could not store a model."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return DiskFull(f"no space left for {name}: {IN_DATA_DIRECTORY}")
    return ModelError(f"{name} cannot be stored here: {error}")


def _format_size(size: int) -> str:
    return f"{size / (1 << 30):.2f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"
