"""Tells a disk that is absent from one that is empty, and checks that it can hold a store.

A mount point looks the same in both cases. So the data directory has a note of where the store was
made, and it is made there only once. The note also has the disk's mount point, since an older store
may lie beneath it.
"""

import errno
import logging
import os
import shlex
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO

import psutil

from pxd import atomic_write, identity
from pxd.machine.folder_privacy import find_refusal
from pxd.models.errors import ModelError
from pxd.settings import DataFiles
from pxd.store.disk.space import used_bytes
from pxd.views.stored import DISK_MISSING

log = logging.getLogger(__name__)

PROBE_BYTES = 32 << 20


class DiskMissing(ModelError):
    """The store is not where it was made."""


class FolderRefused(ModelError):
    """macOS does not let this process open the store."""


class UnsuitableFileSystem(ModelError):
    """The file system lacks symbolic links or sparse files."""


class Mount:
    """Claims the store's directory whenever its disk is there. Methods block."""

    def __init__(self, files: DataFiles) -> None:
        self._root = files.store
        self._manifests = files.store / "manifests"
        self._note = files.store_location
        self._is_models_dir = files.store.parent != files.root
        self._claimed: tuple[int, int] | None = None
        """The device and inode of the directory of manifests."""
        self._lock: BinaryIO | None = None
        self._refusal_by_device: dict[int, str] = {}

    def has_store(self) -> bool:
        return os.path.isdir(self._manifests)

    def claim(self) -> bool:
        """Return whether the store has appeared since the last call. The first use makes it.

        Raises `DiskMissing`, or another `ModelError` if the directory cannot be used.
        """
        try:
            if self.has_store() and self._claimed == _identify(self._manifests):
                return False
            self.release()
            if refusal := find_refusal(self._root) or find_refusal(self._root.parent):
                raise FolderRefused(refusal)
            mount_point = self._find_mount_point()
            if self._is_missing(mount_point):
                self._refusal_by_device.clear()
                raise DiskMissing(self._explain_missing())
            if not self.has_store():
                self._create()
            device, inode = _identify(self._manifests)
            self._probe(device)
            if self._is_models_dir:  # Two nodes would delete each other's files.
                self._lock = identity.lock_data_dir(self._root / "lock")
        except identity.IdentityError as error:
            reason = "it is read-only, or another pxd uses it; choose another directory"
            raise _make_error(self._root, reason) from error
        except OSError as error:
            advice = "; is its disk mounted?" if self._is_models_dir else ""
            raise _make_error(self._root, f"{error.strerror}{advice}") from error
        self._claimed = device, inode
        self._write_note(mount_point)
        return True

    def release(self) -> None:
        self._claimed = None
        if self._lock:
            self._lock.close()

    def _probe(self, device: int) -> None:
        """Remember a refusal: without sparse files, each scan would write `PROBE_BYTES`."""
        if refusal := self._refusal_by_device.get(device):
            raise UnsuitableFileSystem(refusal)
        # Without sparse files a store only wastes space, so one that has models stays in use.
        is_empty = not any(self._manifests.glob("*.json"))
        try:
            check_file_system(self._root, require_sparse=self._is_models_dir and is_empty)
        except UnsuitableFileSystem as error:
            self._refusal_by_device[device] = str(error)
            raise

    def _find_mount_point(self) -> Path:
        """Return where the store's disk is mounted; "/" if it has the data directory too."""
        mount_points = {Path(disk.mountpoint) for disk in psutil.disk_partitions(all=True)}
        mount_points -= set(self._note.resolve().parents)
        parents = self._manifests.resolve().parents
        return next((parent for parent in parents if parent in mount_points), Path("/"))

    def _is_missing(self, mount_point: Path) -> bool:
        noted = self._read_note()
        # In the data directory, a disk leaves a mount point or a link. A backup leaves nothing.
        may_be_elsewhere = self._is_models_dir or os.path.lexists(self._root)
        if noted is None or not may_be_elsewhere:
            return False
        if self.has_store():
            if noted in self._note.resolve().parents:
                return False  # The data directory has moved onto that disk.
            # Unmounting the disk may have uncovered this one.
            return mount_point in noted.parents and self._root.resolve().is_relative_to(noted)
        if noted == Path("/"):
            # The data directory's disk is there, so the owner has emptied the folder, unless it
            # has since been replaced by a link to another disk.
            return self._root.is_symlink() and not self._root.exists()
        is_new_disk = noted in mount_point.parents
        return not is_new_disk

    def _explain_missing(self) -> str:
        remedy = f"`rm {shlex.quote(str(self._note))}`"
        if self._is_models_dir:  # Its mount point may be gone too, and then pxd would not start.
            remedy += ", `pxd config models-dir DIRECTORY`"
        return (
            f"{DISK_MISSING} ({self._root}). Connect or mount it, and the models return. If it is "
            f"gone for good, start over: {remedy}, then `pxd restart`"
        )

    def _read_note(self) -> Path | None:
        """Return the store's last mount point; None if no store was made at this path."""
        if not self._note.exists():
            return None
        root, _, mount_point = os.fsdecode(self._note.read_bytes()).partition("\0")
        return Path(mount_point) if root == str(self._root) else None

    def _write_note(self, mount_point: Path) -> None:
        try:
            if self._read_note() != mount_point:
                atomic_write.write_atomically(
                    self._note, os.fsencode(f"{self._root}\0{mount_point}")
                )
        except OSError as error:  # A node with a full disk still serves.
            log.info("cannot note where the models are: %s", error)

    def _create(self) -> None:
        self._refusal_by_device.clear()
        self._root.parent.mkdir(exist_ok=True)
        self._root.mkdir(exist_ok=True, mode=0o700)
        self._manifests.mkdir()


def _identify(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_dev, status.st_ino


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
