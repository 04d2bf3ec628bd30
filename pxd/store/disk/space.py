"""Measures disks, and what files take on them."""

import errno
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from pxd.models.errors import DiskFull, ModelError
from pxd.views.stored import format_disk_size

RESERVE_BYTES = 2 << 30
RESERVE_SHARE = 0.05
"""Weights leave `RESERVE_BYTES` of a disk free, or this share of a small one."""
ADVICE = "free some (see `pxd rm`), or put `--models-dir` on a larger disk"
_BLOCK_BYTES = 512
"""The unit of `st_blocks`, whatever the file system."""


def used_bytes(files: Iterable[Path]) -> int:
    """Return the disk space that files use. Holes, links and missing files count as nothing."""
    total = 0
    for path in files:
        with suppress(OSError):
            status = path.lstat()
            if stat.S_ISREG(status.st_mode):
                total += status.st_blocks * _BLOCK_BYTES
    return total


def room(directory: Path) -> int:
    """Return the bytes that weights may still take; negative within the reserve. Raises
    `OSError`."""
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    usage = shutil.disk_usage(existing)
    return usage.free - min(RESERVE_BYTES, round(RESERVE_SHARE * usage.total))


def no_room_error(name: str, needed: int, available: int, advice: str = ADVICE) -> DiskFull:
    return DiskFull(
        f"no space left for {name}: it needs {format_disk_size(needed)} more, and the disk has "
        f"{format_disk_size(max(0, available))} beside its reserve; {advice}"
    )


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
        return DiskFull(f"no space left for {name}: {ADVICE}")
    return ModelError(f"{name} cannot be stored here: {error}")
