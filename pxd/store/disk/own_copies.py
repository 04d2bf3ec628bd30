"""Copies a user's weights into the store, so that the user may delete or overwrite them."""

import ctypes
import errno
import fcntl
import shutil
import sys
from contextlib import suppress
from pathlib import Path

from pxd.models.errors import ModelError
from pxd.models.stamps import stamp_of
from pxd.store.disk import space
from pxd.store.disk.disk import Disk, Imported


def copy_into_store(disk: Disk, imported: Imported) -> list[Path]:
    """End the loans of an import's files, and return those for which there is no room.

    Blocks, and raises `ModelError` and `OSError`.
    """
    in_place = []
    for sha256, hashed in imported.local.items():
        blob = disk.blobs[sha256]
        blob.verify()
        if blob.own_chunks == blob.file.all_chunks:
            blob.end_loan()
            continue
        with disk.open_scratch() as scratch:
            copy = Path(scratch, sha256)
            if not (_clone(hashed.path, copy) or _copy(hashed.path, copy)):
                in_place.append(hashed.path)
            elif stamp_of(hashed.path) == hashed.stamp:
                blob.end_loan(copy)
            else:
                raise ModelError(f"{hashed.path} has changed while it was read; try again")
    return in_place


def _clone(source: Path, target: Path) -> bool:
    """Have the file system share the blocks. Unlike a hard link, that survives an overwrite."""
    with suppress(OSError):  # Most file systems cannot, and none can across disks.
        if sys.platform == "darwin":
            if ctypes.CDLL(None).clonefile(bytes(source), bytes(target), 0):
                return False
            target.chmod(0o644)  # It has the original's mode, which may forbid a repair.
        else:
            with source.open("rb") as original, target.open("wb") as clone:
                fcntl.ioctl(clone, fcntl.FICLONE, original.fileno())
        return True
    return False


def _copy(source: Path, target: Path) -> bool:
    try:
        return source.stat().st_size <= space.room(target) and bool(shutil.copyfile(source, target))
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        return False
