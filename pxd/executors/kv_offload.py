"""KV offloading: copies a stage's blocks to disk and back, as the head decides.

A copy starts with the step that requests it. A store reads its blocks at once; loaded bytes are
written to the cache before the first step after they arrive.
"""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path

import pxd
from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.kv_offload_files import SlotFiles
from pxd.executors.kv_offload_thread import CopyThread, Report, SlotLoad
from pxd.executors.protocol import LoadSpec
from pxd.executors.request_state import RequestState
from pxd.executors.runner import CannotOffload, KVCache
from pxd.executors.state_checkpoints import StateCheckpoints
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
        (name, device), model = spec.offload_owner, spec.variant.identify(spec.fingerprint)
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
        contents, failed, files = [], [], self.files
        # In reverse, since the first blocks of a copy are to be kept the longest.
        given = reversed([*zip(copy.blocks, copy.slots, copy.hashes, strict=True)])
        new = [each for each in given if not (copy.is_refresh and files.touch(*each[1:]))]
        blocks = self._cache.read([block for block, *_ in new])
        for (block, slot, block_hash), kv in zip(new, blocks, strict=True):
            data = self._checkpoints.read(block) if kv is None else kv
            if data is not None and slot < files.slots:
                contents.append((slot, block_hash, data if len(data) else bytes(files.slot_bytes)))
            else:
                failed.append(slot)
        self._thread.store(_report_of(step, copy, sorted(failed)), contents)

    def load(self, step: Step, copy: BlockCopy) -> None:
        """Start to read slots for the requests that own the blocks."""
        by_request: dict[int, list[tuple[int, int]]] = {}
        failed = []
        for_state = {
            block: (request, index)
            for request, state in self._requests.items()
            if not state.has_state
            for index, block in enumerate(state.state_blocks)
        }
        owners = self._cache.owners(copy.blocks)
        loads_state = set()
        for block, owner, slot in zip(copy.blocks, owners, copy.slots, strict=True):
            request, index = for_state.get(block, owner)
            if block in for_state:
                loads_state.add(request)
            if request is None or slot >= self.files.slots:
                failed.append(slot)
            else:
                by_request.setdefault(request, []).append((index, slot))
        loads = []
        for request, pairs in by_request.items():
            state, first = self._requests[request], pairs[0][0]
            slots = tuple(slot for _, slot in pairs)
            in_order = [index for index, _ in pairs] == list(range(first, first + len(pairs)))
            is_state = request in loads_state
            whole = first == 0 and len(slots) == len(state.state_blocks)
            if in_order and (whole if is_state else state.seq_len == first * BLOCK_TOKENS):
                index = state.seq_len // BLOCK_TOKENS
                loads.append(
                    SlotLoad(request, state, index, slots, is_state, self._checkpoints.is_intact)
                )
            else:
                failed += slots
        self._thread.load(_report_of(step, copy, failed), loads)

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


def _report_of(step: Step, copy: BlockCopy, failed: Sequence[int]) -> CopyDone:
    return CopyDone(
        pipeline=step.pipeline, session=step.session, event=copy.event, failed=tuple(failed)
    )
