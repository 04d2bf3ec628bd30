"""KV offloading: copies a stage's blocks to disk and back, as the head decides.

A copy starts with the step that requests it. A store reads its blocks at once; loaded bytes are
written to the cache before the first step after they arrive.
"""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path

import pxd
from pxd.executors.kv_cache.offload_files import SlotFiles
from pxd.executors.kv_cache.offload_thread import CopyThread, Report, SlotLoad
from pxd.executors.kv_cache.state_checkpoints import StateCheckpoints
from pxd.executors.protocol import LoadSpec
from pxd.executors.runner import CannotOffload, KVCache
from pxd.executors.worker.request_state import RequestState
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import BlockCopy, CopyDone, Step

log = logging.getLogger("pxd.executors")


def open_offloader(
    spec: LoadSpec,
    cache: KVCache,
    checkpoints: StateCheckpoints,
    requests: Mapping[int, RequestState],
    report: Report,
) -> "KVOffloader | None":
    """Open the storage that `spec` allows; or log why there is none, and return None.

    `requests` is the engine's own table.
    """
    try:
        block = cache.block_format()
        name, device = spec.offload_owner
        model = spec.variant.identify(spec.fingerprint)
        key = f"{pxd.__version__} {model} {spec.start} {spec.end} {spec.shard} {device}"
        root = Path(spec.offload_directory)
        files = SlotFiles(root, name, f"{key} {block.layout}", block.nbytes, spec.offload_bytes)
        if not (files.slots and block.nbytes):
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
        report: Report,
        requests: Mapping[int, RequestState],
    ) -> None:
        self._cache = cache
        self._checkpoints = checkpoints
        self.files = files
        self._thread = CopyThread(files, report)
        self._requests = requests

    def attach(self, cache: KVCache, checkpoints: StateCheckpoints) -> None:
        """Go on with a rebuilt cache, whose blocks have the same format."""
        self._cache = cache
        self._checkpoints = checkpoints

    def store(self, step: Step, copy: BlockCopy) -> None:
        """Read blocks now, and start to write them to their slots."""
        contents = []
        failed = []
        files = self.files
        # In reverse, since the first blocks of a copy are to be kept the longest.
        entries = list(zip(copy.blocks, copy.slots, copy.hashes, strict=True))
        to_write = []
        for block, slot, block_hash in reversed(entries):
            is_on_disk = copy.is_refresh and files.touch(slot, block_hash)
            if not is_on_disk:
                to_write.append((block, slot, block_hash))
        blocks = self._cache.read([block for block, *_ in to_write])
        for (block, slot, block_hash), kv in zip(to_write, blocks, strict=True):
            data = self._checkpoints.read(block) if kv is None else kv
            if data is not None and slot < files.slots:
                contents.append((slot, block_hash, data if len(data) else bytes(files.slot_bytes)))
            else:
                failed.append(slot)
        self._thread.store(_report_of(step, copy, sorted(failed)), contents)

    def load(self, step: Step, copy: BlockCopy) -> None:
        """Start to read slots for the requests that own the blocks."""
        by_request: dict[int, list[tuple[int, int]]] = {}  # (index of the block, slot)
        failed = []
        checkpoint_owners = self._find_checkpoint_owners()
        kv_owners = self._cache.owners(copy.blocks)
        loads_checkpoint = set()
        for block, kv_owner, slot in zip(copy.blocks, kv_owners, copy.slots, strict=True):
            request, index = checkpoint_owners.get(block, kv_owner)
            if block in checkpoint_owners:
                loads_checkpoint.add(request)
            if request is None or slot >= self.files.slots:
                failed.append(slot)
            else:
                by_request.setdefault(request, []).append((index, slot))

        loads = []
        for request, pairs in by_request.items():
            state = self._requests[request]
            indices = [index for index, _ in pairs]
            slots = tuple(slot for _, slot in pairs)
            is_checkpoint = request in loads_checkpoint
            if _can_load(state, indices, is_checkpoint=is_checkpoint):
                index = state.seq_len // BLOCK_TOKENS
                is_intact = self._checkpoints.is_intact
                loads.append(SlotLoad(request, state, index, slots, is_checkpoint, is_intact))
            else:
                failed += slots
        self._thread.load(_report_of(step, copy, failed), loads)

    def _find_checkpoint_owners(self) -> dict[int, tuple[int, int]]:
        """Map each block of an awaited checkpoint to (request, index in the checkpoint)."""
        owners = {}
        for request, state in self._requests.items():
            if not state.has_state:
                for index, block in enumerate(state.state_blocks):
                    owners[block] = request, index
        return owners

    def finish_loads(self) -> None:
        """Write loaded blocks to the cache, for the requests that are still open and need them."""
        for load, data in self._thread.loaded():
            state = self._requests.get(load.request)
            if state is None or state is not load.state:
                continue
            if state.seq_len != load.index * BLOCK_TOKENS:
                continue
            if load.is_checkpoint:
                self._checkpoints.write(state.seq_len, state.state_blocks, data)
            else:
                self._cache.write(load.request, load.index, data)
                state.seq_len += len(data) * BLOCK_TOKENS

    def report_contents(self, step: Step) -> None:
        """Report to the head of a new session which blocks are offloaded."""
        self._thread.report_contents(step.pipeline, step.session)


def _can_load(state: RequestState, indices: list[int], *, is_checkpoint: bool) -> bool:
    """Whether the blocks at `indices` are a whole checkpoint, or continue the request's KV."""
    if is_checkpoint:
        return indices == list(range(len(state.state_blocks)))
    first = indices[0]
    are_consecutive = indices == list(range(first, first + len(indices)))
    return are_consecutive and state.seq_len == first * BLOCK_TOKENS


def _report_of(step: Step, copy: BlockCopy, failed: Sequence[int]) -> CopyDone:
    return CopyDone(
        pipeline=step.pipeline, session=step.session, event=copy.event, failed=tuple(failed)
    )
