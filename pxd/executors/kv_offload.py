"""Copies a stage's KV blocks to the second, slower tier and back, as the head decides.

A copy starts with the step that requests it. A store takes its bytes at once; loaded bytes are put
in place before the first step after they arrive.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Generic, Protocol, TypeVar, cast

import pxd
from pxd import hardware
from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.kv_offload_storage import Copier, Report, SlotFile, Wanted
from pxd.executors.protocol import LoadSpec
from pxd.executors.request_state import Request
from pxd.executors.stage_memory import RESERVE
from pxd.wire import BlockCopy, Buffer, CopyDone, Step

log = logging.getLogger("pxd.executors")


RequestT = TypeVar("RequestT", bound=Request)


class KvBlocks(Protocol[RequestT]):
    """An engine's KV in blocks, each of `block_bytes` bytes. `layout` says what they mean."""

    block_bytes: int
    layout: str

    def owners(self, blocks: Sequence[int]) -> Sequence[tuple[RequestT | None, int]]:
        """The open request that each block belongs to, and the block's index in it."""

    def read(self, blocks: Sequence[int]) -> Sequence[Buffer | None]:
        """Return the bytes of each block; None for one that is missing or not full."""

    def write(self, request: RequestT, place: int, data: Sequence[Buffer]) -> None:
        """Fill the request's blocks from index `place` on, where its positions end."""


def open_offload(
    spec: LoadSpec,
    blocks: KvBlocks[RequestT],
    requests: Mapping[int, RequestT],
    report: Report,
    *,
    own_memory: bool,
) -> "KVOffloader[RequestT] | None":
    """Open the tier that `spec` allows; or log why there is none, and return None.

    `requests` is the engine's own table. `own_memory` says that the device does not share the
    host's memory, which then holds the tier.
    """
    size = spec.offload_bytes
    if own_memory:
        size = min(size, max(0, hardware.memory_available() - RESERVE))
    slots = size // blocks.block_bytes if blocks.block_bytes else 0
    if not slots:
        log.warning("no KV tier: %d bytes are too few for one block", size)
        return None
    if size < spec.offload_bytes:
        log.warning("the KV tier gets only %d bytes: the host has no more free memory", size)
    try:
        if own_memory:
            file = SlotFile.in_memory(slots, blocks.block_bytes)
        else:
            key = f"{pxd.__version__} {spec.fingerprint} {spec.start} {spec.end} {blocks.layout}"
            file = SlotFile.on_disk(Path(spec.offload_directory), key, slots, blocks.block_bytes)
    except OSError as error:
        log.warning("no KV tier: %s", error)
        return None
    return KVOffloader(slots, blocks, Copier(file, report), requests)


class KVOffloader(Generic[RequestT]):
    """Copies KV blocks to the second tier and back. Call it only in the engine's thread."""

    def __init__(
        self,
        slots: int,
        blocks: KvBlocks[RequestT],
        copier: Copier,
        requests: Mapping[int, RequestT],
    ) -> None:
        self.slots = slots
        self._blocks = blocks
        self._copier = copier
        self._requests = requests

    def store(self, step: Step, copy: BlockCopy) -> None:
        found, failed = [], []
        stored = self._blocks.read(copy.blocks)
        for slot, name, data in zip(copy.slots, copy.hashes, stored, strict=True):
            if data is not None and slot < self.slots:
                found.append((slot, name, data))
            else:
                failed.append(slot)
        self._copier.store(_report_of(step, copy, failed), found)

    def load(self, step: Step, copy: BlockCopy) -> None:
        """Start to read blocks from the second tier for the requests that need them."""
        places: dict[int, list[tuple[int, int]]] = {}
        failed = []
        owners = self._blocks.owners(copy.blocks)
        for (request, place), slot in zip(owners, copy.slots, strict=True):
            if request is None or slot >= self.slots:
                failed.append(slot)
            else:
                places.setdefault(request.number, []).append((place, slot))
        wanted = []
        for number, pairs in places.items():
            request, first = self._requests[number], pairs[0][0]
            slots = tuple(slot for _, slot in pairs)
            in_order = [place for place, _ in pairs] == list(range(first, first + len(pairs)))
            if in_order and request.length == first * BLOCK_TOKENS:
                wanted.append(Wanted(request, first, slots))
            else:
                failed += slots
        self._copier.load(_report_of(step, copy, failed), wanted)

    def put_in_place(self) -> None:
        """Write loaded blocks to the KV of the requests that are still open and need them."""
        for loaded in self._copier.loaded():
            request, place = cast(RequestT, loaded.wanted.owner), loaded.wanted.place
            if self._requests.get(request.number) is not request:
                continue
            if request.length == place * BLOCK_TOKENS:
                self._blocks.write(request, place, loaded.data)
                request.length += len(loaded.data) * BLOCK_TOKENS

    def prepare_commit(self) -> Callable[[], int]:
        """See `Engine.prepare_commit`."""
        return self._copier.prepare_commit()

    def begin(self, step: Step) -> None:
        """Report to the head of a new session what the tier holds."""
        self._copier.tell(step.pipeline, step.session)


def _report_of(step: Step, copy: BlockCopy, failed: Sequence[int]) -> CopyDone:
    return CopyDone(
        pipeline=step.pipeline, session=step.session, event=copy.event, failed=tuple(failed)
    )
