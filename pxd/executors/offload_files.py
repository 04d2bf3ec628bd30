"""Keeps offloaded KV on disk: a directory for each stage, and in it a file for each block.

All stages of a node, loaded or not, share one limit. A stage that needs space deletes the least
recently used files, even those of other stages. A block without a file is computed again.

The layout is ROOT/MODEL-VERSIONKEY/SLOT-LABEL, where MODEL, VERSION and KEY are hashed. A slot is a
number that the scheduler assigns, and a label is a one-way function of the block's hash. The file
is encrypted (`block_cipher.py`). Its modification time is its last use.

No lock spans processes, so any file may vanish at any time. `read` must return exactly what was
written for that block, or raise. `tests/executors/test_offload_files.py` tests misplaced
files and the shared limit.
"""

import hashlib
import logging
import math
import os
import re
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pxd
from pxd.executors import block_cipher
from pxd.machine import own_files
from pxd.scheduler.blocks import BlockHash
from pxd.scheduler.slot_pool import BlockLabel, label_block
from pxd.units import cdiv
from pxd.wire import MAX_OFFLOADED_BLOCKS, Buffer

log = logging.getLogger(__name__)

DISK_RESERVE = 1 << 30
"""The files take at most half of the available disk space beyond this many bytes."""
QUOTA_SHARES = 128
"""A stage checks the total size only after it has written 1 / `QUOTA_SHARES` of the capacity."""
MAX_CONCURRENT_WRITERS = 8
"""This many shares stay free, so that as many stages can write at once without a check."""
FREE_DISK_TOLERANCE = 0.02
MAX_UNUSED_S = 7 * 86400
"""The daemon deletes files that have been unused for this long, and at its start those of other
versions of pxd."""

_FILE_NAME = re.compile(r"(?P<slot>[0-9]{1,9})-(?P<label>[0-9a-f]{64})")
_OWN_FILE = re.compile(rf"{_FILE_NAME.pattern}(\.[0-9]+)?")  # also while it is written
_SHORT_HASH = "[0-9a-f]{32}"
_PAGE = 4096


class _File(NamedTuple):
    """A block's file. Files sort from least to most recently used."""

    used_at_ns: int
    disk_bytes: int
    path: str


def delete_model(root: Path, model: str) -> int:
    """Delete what any stage of the model with this name has offloaded; returns its bytes."""
    return sum(map(_delete_stage, _list_stages(root, _short_hash(model))))


def delete_all(root: Path) -> None:
    for directory in _list_stages(root):
        _delete_stage(directory)
    own_files.remove_if_empty(root)


def delete_other_versions(root: Path) -> None:
    """Delete what other versions of pxd have offloaded: a fix may have changed the values."""
    usable = own_files.find(root, f"{_SHORT_HASH}-{_half_hash(pxd.__version__)}.*")
    for directory in set(_list_stages(root)) - set(usable):
        _delete_stage(directory)


def delete_first_layout(directory: Path) -> None:
    """Delete the unencrypted files in which the first versions kept all blocks of a stage."""
    _delete_matching(directory, "[0-9a-f]{64}")


def delete_unused(root: Path) -> None:
    """Delete the blocks that were last used more than `MAX_UNUSED_S` ago. Raises `OSError`."""
    cutoff_ns = time.time_ns() - MAX_UNUSED_S * 10**9
    for directory in _list_stages(root):
        for file in _list_files(directory):
            if file.used_at_ns < cutoff_ns:
                _delete_file(file)


def count_bytes(root: Path) -> int:
    """Return the disk space that the blocks of all stages take, loaded or not."""
    total = 0
    for directory in _list_stages(root):
        # A stage's blocks have one size, so one `stat` does for tens of thousands of files.
        with suppress(OSError):  # The directory was deleted meanwhile.
            num_files = sum(1 for name in os.listdir(directory) if _FILE_NAME.fullmatch(name))
            sizes = (
                file.disk_bytes
                for file in _list_files(directory)
                if _FILE_NAME.fullmatch(os.path.basename(file.path))
            )
            total += num_files * next(sizes, 0)
    return total


def _list_stages(root: Path, model_hash: str = _SHORT_HASH) -> list[Path]:
    return own_files.find(root, f"{model_hash}-{_SHORT_HASH}")


def _delete_file(file: _File) -> None:
    Path(file.path).unlink(missing_ok=True)
    own_files.remove_if_empty(Path(file.path).parent)


def _delete_stage(directory: Path) -> int:
    freed = sum(file.disk_bytes for file in _list_files(directory))
    _delete_matching(directory, _OWN_FILE.pattern)
    return freed


def _delete_matching(directory: Path, pattern: str) -> None:
    try:
        own_files.delete_files(directory, pattern)
    except OSError as error:
        log.warning("cannot delete the KV cache in %s: %s", directory, error)
    own_files.remove_if_empty(directory)


class SlotFiles:
    """Stores one stage's blocks in `slots` slots of `slot_bytes` bytes. Threads may work on
    different slots at once. `num_damaged` counts the blocks that were not as they had been
    written."""

    def __init__(
        self, root: Path, model: str, key: str, slot_bytes: int, limit: int, version: str = ""
    ) -> None:
        """Open the stage's directory in `root`. Raises `OSError`.

        `key` and pxd's `version` must cover everything that the meaning of the stored bytes depends
        on. `limit` is in bytes, for all stages' files together.
        """
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._root = root
        self._limit = limit
        stage = _half_hash(version) + _half_hash(f"{key} {slot_bytes}")
        self._directory = root / f"{_short_hash(model)}-{stage}"
        self.slot_bytes = slot_bytes
        self._file_bytes = _size_on_disk(slot_bytes + block_cipher.OVERHEAD_BYTES)
        self.slots = self._count_slots(limit)
        self.room: int | None = None
        """How many slots fit into the free disk, as of `measure_room`; None if all do."""
        self._measured_free = -math.inf
        self.num_damaged = 0
        self._labels: dict[int, BlockLabel] = {}
        self._bytes_until_quota_check = 0  # what may be written before the next check, in bytes
        self._is_deleted = False
        # Guards `_bytes_until_quota_check` and `_is_deleted`, and keeps this stage's threads from
        # removing the directory while one creates a file. Data is written outside the lock.
        self._lock = threading.Lock()

    def _count_slots(self, capacity: int) -> int:
        usable = capacity - capacity * MAX_CONCURRENT_WRITERS // QUOTA_SHARES
        return min(usable // self._file_bytes, MAX_OFFLOADED_BLOCKS)

    def measure_room(self) -> None:
        """Update `room`, if the free disk has changed much."""
        with suppress(OSError):  # The next write reports it.
            free = shutil.disk_usage(self._root).free - DISK_RESERVE
            if math.isclose(free, self._measured_free, rel_tol=FREE_DISK_TOLERANCE):
                return
            used = sum(file.disk_bytes for file in self._list_all_files())
            room = self._count_slots(self._compute_quota(used))
            self.room = room if room < self.slots else None
            self._measured_free = free

    def contents(self) -> dict[int, BlockLabel]:
        """Rebuild the index of slots from disk, and return it, least recently used first."""
        labels = {}
        for file in sorted(_list_files(self._directory)):
            match = _FILE_NAME.fullmatch(os.path.basename(file.path))
            if match is None:
                continue  # for example, an unfinished write
            slot = int(match["slot"])
            if slot < self.slots:
                labels[slot] = bytes.fromhex(match["label"])
        self._labels = labels
        return dict(self._labels)

    def touch(self, slot: int, block_hash: BlockHash) -> bool:
        """Mark a block as just used; returns False unless the slot has it."""
        label = label_block(block_hash)
        if self._labels.get(slot) != label:
            return False
        try:
            # Pass the time explicitly: the file system's clock is too coarse to order blocks.
            now_ns = time.time_ns()
            os.utime(self._path(slot, label), ns=(now_ns, now_ns))
        except OSError:
            return False
        return True

    def write(self, slot: int, block_hash: BlockHash, data: Buffer) -> None:
        """Write a slot. Raises `OSError`, after which the slot is empty."""
        view = memoryview(data).cast("B")
        label = label_block(block_hash)
        path = self._path(slot, label)
        self._delete_slot(slot)
        if len(view) != self.slot_bytes:
            raise OSError(f"{len(view)} bytes for a slot of {self.slot_bytes}")
        # A process that is killed meanwhile leaves nothing that looks damaged.
        temporary_path = path.with_suffix(f".{os.getpid()}")
        with self._lock:
            if self._is_deleted:
                raise OSError("this stage is faulty")
            self._reserve_space()
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            with open(descriptor, "wb") as file:
                block_cipher.write_encrypted(file, self._derive_key(block_hash), view)
            temporary_path.replace(path)
        finally:
            temporary_path.unlink(missing_ok=True)
        self._labels[slot] = label

    def read(self, slot: int, block_hash: BlockHash) -> bytearray:
        """Read a block. Raises `OSError`, also if the slot lacks it. A damaged file is deleted."""
        with self._path(slot, label_block(block_hash)).open("rb") as file:
            data = block_cipher.read_decrypted(file, self._derive_key(block_hash), self.slot_bytes)
        if data is None:
            self.num_damaged += 1
            self._delete_slot(slot)
            raise OSError(f"slot {slot} does not hold what was written")
        return data

    def delete(self) -> None:
        """Delete all blocks, and write no more."""
        with self._lock:
            self._is_deleted = True
            _delete_stage(self._directory)

    def _path(self, slot: int, label: BlockLabel) -> Path:
        return self._directory / f"{slot}-{label.hex()}"

    def _derive_key(self, block_hash: BlockHash) -> bytes:
        return block_cipher.derive_key(block_hash, self._directory.name)

    def _delete_slot(self, slot: int) -> None:
        if (label := self._labels.pop(slot, None)) is not None:
            self._path(slot, label).unlink(missing_ok=True)

    def _compute_quota(self, used: int) -> int:
        """The bytes that all files may take, if they take `used` now."""
        available = used + shutil.disk_usage(self._root).free - DISK_RESERVE
        return max(0, min(self._limit, available // 2))

    def _list_all_files(self) -> list[_File]:
        return [file for directory in _list_stages(self._root) for file in _list_files(directory)]

    def _reserve_space(self) -> None:
        """Reserve space for one file, deleting the oldest of any stage. Raises `OSError`."""
        if self._bytes_until_quota_check < self._file_bytes:
            files = sorted(self._list_all_files(), reverse=True)
            used = sum(file.disk_bytes for file in files)
            capacity = self._compute_quota(used)
            headroom = max(capacity * MAX_CONCURRENT_WRITERS // QUOTA_SHARES, self._file_bytes)
            while files and used > capacity - headroom:
                oldest = files.pop()
                used -= oldest.disk_bytes
                _delete_file(oldest)
            if capacity < self._file_bytes:
                raise OSError("the disk is almost full")
            self._bytes_until_quota_check = max(capacity // QUOTA_SHARES, self._file_bytes)
        self._bytes_until_quota_check -= self._file_bytes


def _list_files(directory: Path) -> Iterator[_File]:
    """Yield pxd's files in `directory`. Other stages may delete them meanwhile."""
    with suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            if not _OWN_FILE.fullmatch(entry.name):
                continue
            with suppress(FileNotFoundError):
                status = entry.stat()
                yield _File(status.st_mtime_ns, _size_on_disk(status.st_size), entry.path)


def _size_on_disk(size: int) -> int:
    return cdiv(size, _PAGE) * _PAGE


def _short_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def _half_hash(text: str) -> str:
    return _short_hash(text)[:16]
