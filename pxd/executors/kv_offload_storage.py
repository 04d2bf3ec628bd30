"""Stores offloaded KV blocks in a file, in a separate thread.

The thread never touches tensors, which are bound to the engine's thread: it exchanges only bytes.
Any error with the file becomes a failed copy.
"""

import contextlib
import fcntl
import hashlib
import io
import logging
import os
import queue
import struct
import sys
import tempfile
import threading
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, NamedTuple

import msgspec

from pxd.engine.blocks import BlockHash
from pxd.wire import MAX_OFFLOADED_BLOCKS, Buffer, CopyDone, OffloadedBlocks

log = logging.getLogger("pxd.executors")

Report = Callable[[CopyDone | OffloadedBlocks], None]

_FORMAT = 2
"""Part of a file's key, so that files in an earlier format do not look damaged."""

_PAGE = 4096
_FIELDS = struct.Struct("<32s20sQ")
_ENTRY = struct.Struct(f"<{_FIELDS.size}sI")  # the fields, and their checksum
_EMPTY = bytes(_ENTRY.size)
_MAX_WRITES = 1 << 63


class _Entry(NamedTuple):
    """What the file says of a slot: its block, the digest of its bytes, and which write filled it,
    counted from 1."""

    block_hash: BlockHash
    digest: bytes
    write: int


class SlotFile:
    """Stores blocks of KV in `slots` slots of `slot_bytes` bytes. Only written slots take space.

    The file begins with an `_Entry` for each slot, so a later process finds what is in it.
    `damaged` counts the entries and blocks that were not as they had been written.
    """

    def __init__(
        self, file: IO[bytes], slots: int, slot_bytes: int, path: Path | None = None
    ) -> None:
        """`file` is unbuffered, and at `path` if it has one. Raises `OSError`."""
        self._file, self._path = file, path
        self._slot_bytes = slot_bytes
        self._begin = -(-slots * _ENTRY.size // _PAGE) * _PAGE
        table = os.pread(file.fileno(), slots * _ENTRY.size, 0).ljust(slots * _ENTRY.size, b"\0")
        written, self.damaged = [], 0
        for slot, (fields, checksum) in enumerate(_ENTRY.iter_unpack(table)):
            entry = _Entry._make(_FIELDS.unpack(fields))
            if checksum == zlib.crc32(fields, slot) and 0 < entry.write < _MAX_WRITES:
                written.append((slot, entry))
            elif checksum or any(fields):
                self.damaged += 1
                self._put(_EMPTY, slot * _ENTRY.size)
        # In the order of writing.
        self._written = dict(sorted(written, key=lambda pair: pair[1].write))
        self._writes = max((entry.write for _, entry in written), default=0)

    @classmethod
    def on_disk(cls, directory: Path, key: str, slots: int, slot_bytes: int) -> "SlotFile":
        """Open the file for `key`, which says all that the meaning of its bytes depends on.

        If another process has it open, this one gets a file without a name, which disappears with
        it. Files of other keys that nobody uses are deleted, the oldest first, until they take no
        more than this one may. Raises `OSError`.
        """
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        key = f"{_FORMAT} {key} {slots} {slot_bytes}"
        path = directory / hashlib.sha256(key.encode()).hexdigest()
        file: IO[bytes] = io.FileIO(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+")
        if not (is_locked := _lock(file)):
            file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115
        # Stages that start at the same time delete the same files.
        with contextlib.suppress(FileNotFoundError):
            _delete_unused(directory, slots * slot_bytes)
        return cls(file, slots, slot_bytes, path if is_locked else None)

    @classmethod
    def in_memory(cls, slots: int, slot_bytes: int) -> "SlotFile":
        """Keep the slots in the host's memory. Raises `OSError` if that is not possible."""
        if sys.platform == "linux":
            return cls(io.FileIO(os.memfd_create("pxd-kv-offload"), "r+"), slots, slot_bytes)
        raise OSError("files in memory need Linux")

    def __del__(self) -> None:
        self._file.close()

    @property
    def blocks(self) -> dict[int, BlockHash]:
        """The blocks in the slots, the least recently written first."""
        return {slot: entry.block_hash for slot, entry in self._written.items()}

    def write(self, slot: int, block_hash: BlockHash, data: Buffer) -> None:
        """Write a slot. Raises `OSError`, after which the slot is empty."""
        self._written.pop(slot, None)
        view = memoryview(data).cast("B")
        if len(view) != self._slot_bytes:
            raise OSError(f"{len(view)} bytes for a slot of {self._slot_bytes}")
        self._put(_EMPTY, slot * _ENTRY.size)
        self._put(view, self._begin + slot * self._slot_bytes)
        self._writes += 1
        entry = _Entry(block_hash, _digest(view), self._writes)
        fields = _FIELDS.pack(*entry)
        self._put(_ENTRY.pack(fields, zlib.crc32(fields, slot)), slot * _ENTRY.size)
        self._written[slot] = entry

    def delete(self) -> None:
        """Keep later processes from finding its blocks. Any thread may call this."""
        if self._path is not None:
            try:
                self._path.unlink(missing_ok=True)
            except OSError as error:
                log.warning("cannot delete offloaded KV: %r", error)

    def read(self, slot: int) -> bytearray:
        """Read a slot. Raises `OSError`, also if it is empty or its bytes have changed."""
        entry = self._written.get(slot)
        if entry is None:
            raise OSError(f"nothing has been written to slot {slot}")
        data = bytearray(self._slot_bytes)
        view, done, begin = memoryview(data), 0, self._begin + slot * self._slot_bytes
        while done < len(data):
            count = os.preadv(self._file.fileno(), [view[done:]], begin + done)
            if count == 0:
                break
            done += count
        if _digest(view) != entry.digest:
            self.damaged += 1
            del self._written[slot]
            self._put(_EMPTY, slot * _ENTRY.size)
            raise OSError(f"slot {slot} does not hold what was written")
        return data

    def _put(self, data: Buffer, offset: int) -> None:
        done = 0
        while done < len(data):
            done += os.pwrite(self._file.fileno(), memoryview(data)[done:], offset + done)


def _digest(data: Buffer) -> bytes:
    return hashlib.sha256(data).digest()[:20]


def _lock(file: IO[bytes]) -> bool:
    """Lock a file for as long as it is open; returns False if somebody else has."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _delete_unused(directory: Path, max_bytes: int) -> None:
    """Delete the oldest files that nobody has locked, until the others take `max_bytes` bytes."""
    with os.scandir(directory) as found:
        files = sorted(found, key=lambda file: file.stat().st_mtime, reverse=True)
    for each in files:
        with open(each.path, "rb") as file:
            if _lock(file):
                max_bytes -= each.stat().st_blocks * 512
                if max_bytes < 0:
                    os.unlink(each.path)


class SlotLoad(msgspec.Struct, frozen=True):
    """Slots to load into a request's blocks, from `index` in its table on. `state` identifies the
    request even if its id is used again. A checkpoint follows the first `index` blocks instead."""

    request: int
    state: object
    index: int
    slots: tuple[int, ...]
    is_checkpoint: bool = False


LoadedSlots = tuple[SlotLoad, Sequence[Buffer]]


class CopyThread:
    """Carries out copies in order in its own thread, and reports each when it is done."""

    def __init__(self, file: SlotFile, report: Report) -> None:
        self._file = file
        self._report = report
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._loaded: queue.SimpleQueue[LoadedSlots] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="kv-offload", daemon=True).start()

    def report_contents(self, pipeline: str, session: int) -> None:
        """Report which blocks are offloaded."""
        self._jobs.put(lambda: self._report_contents(pipeline, session))

    def store(self, done: CopyDone, blocks: Sequence[tuple[int, BlockHash, Buffer]]) -> None:
        """Write blocks to slots, then report `done`, which already lists earlier failures."""
        self._jobs.put(lambda: self._store(done, blocks))

    def load(self, done: CopyDone, loads: Sequence[SlotLoad]) -> None:
        """Read slots, then report `done`; by then `loaded` returns them."""
        self._jobs.put(lambda: self._load(done, loads))

    def loaded(self) -> list[LoadedSlots]:
        """Return what was read since the last call: all of a request's slots, or none."""
        found = []
        while True:
            try:
                found.append(self._loaded.get_nowait())
            except queue.Empty:
                return found

    def _run(self) -> None:
        try:
            while True:
                self._jobs.get()()
        except Exception:
            # Requests would wait for reports that never come. The daemon starts another process.
            log.exception("KV offloading cannot report its copies")
            os._exit(1)

    def _report_contents(self, pipeline: str, session: int) -> None:
        newest = dict(list(self._file.blocks.items())[-MAX_OFFLOADED_BLOCKS:])
        self._report(OffloadedBlocks(pipeline=pipeline, session=session, blocks=newest))

    def _store(self, done: CopyDone, blocks: Sequence[tuple[int, BlockHash, Buffer]]) -> None:
        failed = list(done.failed)
        for slot, block_hash, data in blocks:
            try:
                self._file.write(slot, block_hash, data)
            except Exception as error:  # noqa: BLE001 - any error is a failed copy
                log.warning("cannot write offloaded KV: %r", error)
                failed.append(slot)
        self._report(msgspec.structs.replace(done, failed=tuple(failed)))

    def _load(self, done: CopyDone, loads: Sequence[SlotLoad]) -> None:
        failed = list(done.failed)
        for load in loads:
            try:
                data = [self._read(slot) for slot in load.slots]
            except _Unreadable as error:
                failed.append(error.slot)
            else:
                self._loaded.put((load, data))
        self._report(msgspec.structs.replace(done, failed=tuple(failed)))

    def _read(self, slot: int) -> bytearray:
        try:
            return self._file.read(slot)
        except Exception as error:
            log.warning("cannot read offloaded KV: %r", error)
            raise _Unreadable(slot) from error


class _Unreadable(Exception):
    def __init__(self, slot: int) -> None:
        super().__init__(slot)
        self.slot = slot
