"""Tells a disk that is absent from one that is empty, and checks that it can hold a store.

A mount point looks the same in both cases. So the data directory has a note of where the store was
made, and it is made there only once.
"""

import errno
import logging
import os
import shlex
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO

from pxd import identity
from pxd.models.errors import ModelError
from pxd.settings import DataFiles
from pxd.store.disk.space import used_bytes
from pxd.views.stored import DISK_MISSING

log = logging.getLogger(__name__)

PROBE_BYTES = 32 << 20


class DiskMissing(ModelError):
    """The store is not where it was made."""


class UnsuitableFileSystem(ModelError):
    """The file system lacks symbolic links or sparse files."""


class Mount:
    """Claims the store's directory whenever its disk is there. Methods block."""

    def __init__(self, files: DataFiles) -> None:
        self._root = files.store
        self._note = files.store_location
        self._is_models_dir = files.store.parent != files.root
        self._claimed: tuple[int, int] | None = None
        """The device and inode of the directory of manifests."""
        self._lock: BinaryIO | None = None
        self._refusal_by_device: dict[int, str] = {}

    def claim(self) -> bool:
        """Return whether the store has appeared since the last call. The first use makes it.

        Raises `DiskMissing`, or another `ModelError` if the directory cannot be used.
        """
        manifests = self._root / "manifests"
        try:
            if not os.path.isdir(manifests):
                self.release()
                self._refusal_by_device.clear()
                self._create()
            status = manifests.stat()
            if self._claimed == (status.st_dev, status.st_ino):
                return False
            self.release()
            if not any(manifests.glob("*.json")):
                self._probe(status.st_dev)
            if self._is_models_dir:  # Two nodes would delete each other's files.
                self._lock = identity.lock_data_dir(self._root / "lock")
        except identity.IdentityError as error:
            reason = "it is read-only, or another pxd uses it; choose another directory"
            raise _make_error(self._root, reason) from error
        except OSError as error:
            advice = "; is its disk mounted?" if self._is_models_dir else ""
            raise _make_error(self._root, f"{error.strerror}{advice}") from error
        self._claimed = status.st_dev, status.st_ino
        self._write_note()
        return True

    def release(self) -> None:
        self._claimed = None
        if self._lock:
            self._lock.close()

    def _probe(self, device: int) -> None:
        """Remember a refusal: without sparse files, each scan would write `PROBE_BYTES`."""
        if refusal := self._refusal_by_device.get(device):
            raise UnsuitableFileSystem(refusal)
        try:
            check_file_system(self._root, require_sparse=self._is_models_dir)
        except UnsuitableFileSystem as error:
            self._refusal_by_device[device] = str(error)
            raise

    def _is_noted(self) -> bool:
        return self._note.exists() and self._note.read_bytes() == bytes(self._root)

    def _write_note(self) -> None:
        try:
            if not self._is_noted():
                identity.write_private(self._note, bytes(self._root))
        except OSError as error:  # A node with a full disk still serves.
            log.info("cannot note where the models are: %s", error)

    def _create(self) -> None:
        # In the data directory, a disk leaves a mount point or a link. A backup leaves nothing.
        may_be_elsewhere = self._is_models_dir or os.path.lexists(self._root)
        if may_be_elsewhere and self._is_noted():
            raise DiskMissing(
                f"{DISK_MISSING} ({self._root}). Connect or mount it, and the models return. If "
                f"it is gone for good, start over: `rm {shlex.quote(str(self._note))}`, then "
                "`pxd restart`"
            )
        self._root.parent.mkdir(exist_ok=True)
        self._root.mkdir(exist_ok=True, mode=0o700)
        (self._root / "manifests").mkdir()


def check_file_system(directory: Path, *, require_sparse: bool = True) -> None:
    """Raise `ModelError` if a directory's file system has no symbolic links or sparse files."""
    try:
        with TemporaryDirectory(dir=directory, ignore_cleanup_errors=True) as scratch:
            probe = Path(scratch, "probe")
            probe.touch()
            if not _can_link_to(probe):
                lack = "symbolic links"
            elif require_sparse and not _can_have_holes(probe):
                lack = "sparse files"
            else:
                return
    except OSError as error:  # A disk that is full or read-only says so when it is written.
        log.info("cannot test the file system of %s: %s", directory, error)
        return
    raise _make_error(
        directory,
        f"its file system does not support {lack}. exFAT, FAT32 and HFS+ cannot hold models; use "
        "APFS or ext4, or choose another disk with `pxd config models-dir DIR`",
        UnsuitableFileSystem,
    )


def _can_link_to(file: Path) -> bool:
    try:
        file.with_name("link").symlink_to(file)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP):
            raise
        return False
    return True


def _can_have_holes(empty_file: Path) -> bool:
    os.truncate(empty_file, PROBE_BYTES)
    return used_bytes([empty_file]) < PROBE_BYTES


def _make_error(directory: Path, reason: str, kind: type[ModelError] = ModelError) -> ModelError:
    return kind(f"cannot keep models in {directory}: {reason}")
