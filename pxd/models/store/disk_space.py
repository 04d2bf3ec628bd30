"""Checks that a download or a copy fits on its disk, beside the others that are under way.

A reservation exists only in this process's memory. It shrinks as its job writes, because the disk's
own count of free bytes then includes those writes.
"""

import errno
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from pxd.models.errors import DiskFull, ModelError
from pxd.models.store.disk_usage import existing_parent

DATA_DIR_ADVICE = "free some (see `pxd rm`), or put `--data-dir` on a larger disk"
HUB_CACHE_ADVICE = "free some, or set HF_HOME to a larger disk"


@dataclass(eq=False)
class _Reservation:
    device: int
    total_bytes: int
    unwritten_bytes: int

    def report_written(self, fraction: float) -> None:
        with _lock:
            self.unwritten_bytes = round(self.total_bytes * (1 - fraction))


_reservations: set[_Reservation] = set()
_lock = threading.Lock()
"""Guards `_reservations`, and makes checking and reserving one step."""


@contextmanager
def reserve_disk(
    name: str, directory: Path, size: int, advice: str = DATA_DIR_ADVICE
) -> Iterator[Callable[[float], None]]:
    """Reserve `size` more bytes in `directory`, which need not exist yet, for the model `name`.
    Provides a function to call with the fraction written. Raises `DiskFull` and `OSError`."""
    existing = existing_parent(directory)
    device = existing.stat().st_dev
    reservation = _Reservation(device, total_bytes=size, unwritten_bytes=size)
    with _lock:
        reserved = sum(other.unwritten_bytes for other in _reservations if other.device == device)
        free = shutil.disk_usage(existing).free
        if size and size > free - reserved:
            taken = f", of which other downloads and copies will use {_format_size(reserved)}"
            raise DiskFull(
                f"no space left for {name}: it needs {_format_size(size)} more, and {existing} has "
                f"{_format_size(free)} free{taken if reserved else ''}; {advice}"
            )
        _reservations.add(reservation)
    try:
        yield reservation.report_written
    finally:
        with _lock:
            _reservations.remove(reservation)


def check_disk(name: str, directory: Path, size: int, advice: str = DATA_DIR_ADVICE) -> None:
    """Raise what `reserve_disk` would raise now."""
    with reserve_disk(name, directory, size, advice):
        pass


@contextmanager
def translate_disk_errors(name: str) -> Iterator[None]:
    """Turn disk errors into `ModelError`."""
    try:
        yield
    except OSError as error:
        raise disk_error(name, error) from error


def disk_error(name: str, error: OSError) -> ModelError:
    """Explain why the disk could not store a model."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return DiskFull(f"no space left for {name}: {DATA_DIR_ADVICE}")
    return ModelError(f"{name} cannot be stored here: {error}")


def _format_size(size: int) -> str:
    return f"{size / (1 << 30):.2f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"
