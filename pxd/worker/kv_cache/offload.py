"""KV offloading: copies a stage's blocks to disk and back, as the head decides.

A copy starts with the step that requests it. A store reads its blocks at once; loaded bytes are
written to the cache before the first step after they arrive.

The head is the pipeline's scheduler. Each `BlockCopy` from it pairs *blocks* of the cache with
*slots*, which are files on disk. A *store* copies blocks to slots, and a *load* copies them back. A
block holds either KV, or a part of a *checkpoint*: a saved copy of a request's recurrent state.

This module moves bytes in and out of the cache, and `OffloadThread` does the disk I/O. A slot that
cannot be copied is no error: it is reported as failed, and the head has its tokens computed again.

Invariants (`tests/worker/kv_cache/test_offload.py`):
- Every copy is reported, even if all of its slots fail: the head holds its blocks until then.
- Only the engine's thread touches the cache. A request may end while its blocks are read from disk,
  so `finish_loads` checks it again.
"""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pxd.executors.offload_files import SlotFiles
from pxd.executors.protocol import LoadSpec
from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHash
from pxd.wire import BlockCopy, CopyDone, Step
from pxd.worker.kv_cache.offload_thread import OffloadReporter, OffloadThread, SlotLoad
from pxd.worker.kv_cache.state_checkpoints import StateCheckpoints
from pxd.worker.request_state import RequestState
from pxd.worker.runner import CannotOffload, KVCache

log = logging.getLogger(__name__)


class _BlockToLoad(NamedTuple):
    block_index: int  # in the request's block table, or in its checkpoint
    slot: int
    block_hash: BlockHash


def open_offloader(
    spec: LoadSpec,
    cache: KVCache,
    checkpoints: StateCheckpoints,
    requests: Mapping[int, RequestState],
    report: OffloadReporter,
) -> "KVOffloader | None":
    """Open the storage that `spec` allows; or log why there is none, and return None.

    `requests` is the engine's live table of open requests. `report` is told of each finished copy.
    """
    try:
        block_format = cache.block_format()
        model_name, device = spec.offload_owner
        variant_id = spec.variant.make_id(spec.revision)
        # Stored bytes are reused only by a stage with the same key, so the key names all that they
        # depend on. `start` and `end` are the stage's layers.
        key = f"{variant_id} {spec.start} {spec.end} {device}"
        root = Path(spec.offload_directory)
        files = SlotFiles(
            root,
            model_name,
            f"{key} {block_format.layout}",
            block_format.nbytes,
            spec.offload_bytes,
            spec.pxd_version,
        )
        if not (files.slots and block_format.nbytes):
            raise CannotOffload("there is too little space for one block")
    except (CannotOffload, OSError) as error:
        log.info("no KV offloading: %s", error)
        return None
    return KVOffloader(cache, checkpoints, files, report, requests)


class KVOffloader:
    """Copies blocks between a `KVCache` and `files`. Call it only in the engine's thread."""

    def __init__(
        self,
        cache: KVCache,
        checkpoints: StateCheckpoints,
        files: SlotFiles,
        report: OffloadReporter,
        requests: Mapping[int, RequestState],
    ) -> None:
        self._cache = cache
        self._checkpoints = checkpoints
        self.files = files
        self._thread = OffloadThread(files, report)
        self._thread.measure_room()
        self._requests = requests

    def poll_room(self) -> int | None:
        """Return `SlotFiles.room`, and have it measured for the next call."""
        self._thread.measure_room()
        return self.files.room

    def attach(self, cache: KVCache, checkpoints: StateCheckpoints) -> None:
        """Go on with a rebuilt cache, whose blocks have the same format."""
        self._cache = cache
        self._checkpoints = checkpoints

    def store(self, step: Step, copy: BlockCopy) -> None:
        """Read blocks now, and start to write them to their slots."""
        contents = []
        failed_slots = []
        files = self.files
        # The oldest files are deleted first, and a prefix is useless without its first blocks.
        # So go in reverse, which makes those the newest.
        entries = list(zip(copy.blocks, copy.slots, copy.hashes, strict=True))
        to_write = []
        for block, slot, block_hash in reversed(entries):
            # A refresh only marks the file as just used, unless the file has gone.
            is_on_disk = copy.is_refresh and files.touch(slot, block_hash)
            if not is_on_disk:
                to_write.append((block, slot, block_hash))
        kv_contents = self._cache.read([block for block, *_ in to_write])
        for (block, slot, block_hash), kv in zip(to_write, kv_contents, strict=True):
            # A block without KV may be part of a checkpoint. If not, `data` is None too.
            data = self._checkpoints.read(block) if kv is None else kv
            if data is not None and slot < files.slots:
                contents.append((slot, block_hash, data))
            else:
                failed_slots.append(slot)
        self._thread.store(_make_report(step, copy, sorted(failed_slots)), contents)

    def load(self, step: Step, copy: BlockCopy) -> None:
        """Start to read slots for the requests that own the blocks."""
        by_request: dict[int, list[_BlockToLoad]] = {}
        failed_slots = []
        checkpoint_owners = self._find_checkpoint_owners()
        kv_owners = self._cache.owners(copy.blocks)
        loads_checkpoint = set()  # the ids of requests that load a checkpoint rather than KV
        entries = zip(copy.blocks, kv_owners, copy.slots, copy.hashes, strict=True)
        for block, kv_owner, slot, block_hash in entries:
            # The id is None if no open request owns the block.
            request_id, index = checkpoint_owners.get(block, kv_owner)
            if block in checkpoint_owners:
                loads_checkpoint.add(request_id)
            if request_id is None or slot >= self.files.slots:
                failed_slots.append(slot)
            else:
                by_request.setdefault(request_id, []).append(_BlockToLoad(index, slot, block_hash))

        loads = []
        for request_id, to_load in by_request.items():
            request = self._requests[request_id]
            indices = [entry.block_index for entry in to_load]
            slots = {entry.slot: entry.block_hash for entry in to_load}
            is_checkpoint = request_id in loads_checkpoint
            if _can_load(request, indices, is_checkpoint=is_checkpoint):
                num_cached_blocks = request.seq_len // BLOCK_TOKENS
                is_intact = self._checkpoints.is_intact
                loads.append(
                    SlotLoad(
                        request_id, request, num_cached_blocks, slots, is_checkpoint, is_intact
                    )
                )
            else:
                failed_slots += slots
        self._thread.load(_make_report(step, copy, failed_slots), loads)

    def _find_checkpoint_owners(self) -> dict[int, tuple[int, int]]:
        """Map each block of an awaited checkpoint to (request, index in the checkpoint)."""
        owners = {}
        for request_id, request in self._requests.items():
            # A request awaits its checkpoint until it has restored one, or has run.
            if not request.has_state:
                for index, block in enumerate(request.state_blocks):
                    owners[block] = request_id, index
        return owners

    def finish_loads(self) -> None:
        """Write loaded blocks to the cache, for the requests that are still open and need them."""
        for load, data in self._thread.pop_finished_loads():
            request = self._requests.get(load.request_id)
            if request is None or request is not load.request_state:
                continue  # It has ended meanwhile, or was opened anew under the same id.
            if request.seq_len != load.num_preceding_blocks * BLOCK_TOKENS:
                continue  # It is no longer at the position for which the data was loaded.
            if load.is_checkpoint:
                self._checkpoints.write(request.seq_len, request.state_blocks, data)
            else:
                self._cache.write(load.request_id, load.num_preceding_blocks, data)
                request.seq_len += len(data) * BLOCK_TOKENS

    def report_contents(self, step: Step) -> None:
        """Report to the head of a new session which blocks are offloaded."""
        self._thread.report_contents(step.pipeline, step.session)


def _can_load(request: RequestState, indices: list[int], *, is_checkpoint: bool) -> bool:
    """Whether the blocks at `indices` are a whole checkpoint, or continue the request's KV."""
    if is_checkpoint:
        return indices == list(range(len(request.state_blocks)))
    first = indices[0]
    are_consecutive = indices == list(range(first, first + len(indices)))
    return are_consecutive and request.seq_len == first * BLOCK_TOKENS


def _make_report(step: Step, copy: BlockCopy, failed_slots: Sequence[int]) -> CopyDone:
    return CopyDone(
        pipeline=step.pipeline, session=step.session, event=copy.event, failed=tuple(failed_slots)
    )
