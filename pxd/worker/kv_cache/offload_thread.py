"""Writes and reads offloaded KV blocks in separate threads.

These never touch tensors, which are bound to the engine's thread: they exchange only bytes. Any
error with a file becomes a failed copy.

A slot is the file of one block. One thread takes the copies in order, because the scheduler relies
on the order of their reports. It spreads the slots of each copy over a thread pool.
"""

import logging
import os
import queue
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import msgspec

from pxd.executors.offload_files import SlotFiles
from pxd.scheduler.blocks import BlockHash
from pxd.wire import Buffer, CopyDone, OffloadedBlocks

log = logging.getLogger(__name__)

OffloadReporter = Callable[[CopyDone | OffloadedBlocks], None]

THREADS = 4
"""One thread decrypts more slowly than an SSD delivers the blocks."""


class SlotLoad(msgspec.Struct, frozen=True):
    """The slots to load for one request: blocks of KV, or a checkpoint."""

    request_id: int
    request_state: object  # identifies the request even if its id is used again
    num_preceding_blocks: int  # the request's blocks before the loaded KV or checkpoint
    slots: Mapping[int, BlockHash]  # in the order of the blocks
    is_checkpoint: bool = False
    is_intact: Callable[[Sequence[Buffer]], bool] = lambda _: True  # checks a checkpoint's blocks


LoadedSlots = tuple[SlotLoad, Sequence[Buffer]]


class OffloadThread:
    """Carries out copies in order in its own thread, and reports each when it is done."""

    def __init__(self, files: SlotFiles, report: OffloadReporter) -> None:
        self._files = files
        self._readers = ThreadPoolExecutor(THREADS, "kv-read")
        # Writes run beside steps, which need a core for the engine and one for the daemon.
        spare_cores = (os.process_cpu_count() or 1) - 2
        self._writers = ThreadPoolExecutor(min(max(spare_cores, 1), THREADS), "kv-write")
        self._has_warned = False
        self._report = report
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._loaded: queue.SimpleQueue[LoadedSlots] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="kv-offload", daemon=True).start()

    def report_contents(self, pipeline: str, session: int) -> None:
        """Report which blocks are offloaded."""
        self._jobs.put(lambda: self._report_contents(pipeline, session))

    def measure_room(self) -> None:
        self._jobs.put(self._files.measure_room)

    def store(self, done: CopyDone, blocks: Sequence[tuple[int, BlockHash, Buffer]]) -> None:
        """Write blocks to slots, then report `done`, which already lists earlier failures."""
        self._jobs.put(lambda: self._store(done, blocks))

    def load(self, done: CopyDone, loads: Sequence[SlotLoad]) -> None:
        """Read slots, then report `done`; by then `pop_finished_loads` returns them."""
        self._jobs.put(lambda: self._load(done, loads))

    def pop_finished_loads(self) -> list[LoadedSlots]:
        """Return what was read since the last call: all of a request's slots, or none."""
        return [self._loaded.get_nowait() for _ in range(self._loaded.qsize())]

    def _run(self) -> None:
        try:
            while True:
                self._jobs.get()()  # Wait for the next job, and run it.
        except Exception:
            # Requests would wait for reports that never come. The daemon starts another process.
            log.exception("KV offloading cannot report its copies")
            os._exit(1)

    def _report_contents(self, pipeline: str, session: int) -> None:
        blocks = self._files.contents()
        self._report(OffloadedBlocks(pipeline=pipeline, session=session, blocks=blocks))

    def _store(self, done: CopyDone, blocks: Sequence[tuple[int, BlockHash, Buffer]]) -> None:
        writes = [
            (slot, self._writers.submit(self._files.write, slot, block_hash, data))
            for slot, block_hash, data in blocks
        ]
        failed = (*done.failed, *self._wait_for_failures(writes))
        self._report(msgspec.structs.replace(done, failed=failed))

    def _load(self, done: CopyDone, loads: Sequence[SlotLoad]) -> None:
        failed = list(done.failed)
        for load in loads:
            reads = [
                (slot, self._readers.submit(self._files.read, slot, block_hash))
                for slot, block_hash in load.slots.items()
            ]
            if unreadable := self._wait_for_failures(reads):
                failed += unreadable
                continue
            data = [read.result() for _, read in reads]
            if load.is_checkpoint and not load.is_intact(data):
                failed += load.slots
            else:
                self._loaded.put((load, data))
        self._report(msgspec.structs.replace(done, failed=tuple(failed)))

    def _wait_for_failures(self, copies: Sequence[tuple[int, Future[Any]]]) -> list[int]:
        """Wait for the copies of slots, and return the slots for which they failed."""
        errors = {slot: error for slot, copy in copies if (error := copy.exception())}
        for error in errors.values():
            # A missing file is normal: other stages delete files to make room. Warn of other
            # errors only once, since a full disk fails every later copy.
            if not (self._has_warned or isinstance(error, FileNotFoundError)):
                self._has_warned = True
                log.warning("cannot copy offloaded KV: %r", error)
        return list(errors)
