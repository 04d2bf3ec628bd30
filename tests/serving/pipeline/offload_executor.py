"""A fake executor that offloads KV blocks."""

from collections import deque
from collections.abc import Callable

import trio

from pxd.executors.mlx.cache.block_mirror import BlockMirror
from pxd.executors.protocol import LoadSpec, StageInfo
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import BlockCopy, CopyDone, OffloadedBlocks, Step
from tests.scheduler.configs import with_capabilities
from tests.serving.harness import ArithmeticExecutor, ServingCluster, ServingNode
from tests.serving.prompts import NAMES

BLOCKS = 7
SLOTS = 32


class OffloadExecutor(ArithmeticExecutor):
    """Begins requests with what others have left, and copies when `finish_copies` says so."""

    def __init__(self, node: ServingNode) -> None:
        super().__init__(node)
        self.session = -1
        self.slots: dict[int, list[float]] = {}
        self.names: dict[int, bytes] = {}
        self.jobs: deque[tuple[Step, BlockCopy, Callable[[BlockCopy], None]]] = deque()
        self.loaded = 0
        self._forget()

    def _forget(self) -> None:
        self.mirror = BlockMirror()
        self.pieces: dict[int, list[float]] = {}

    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        info = await super().load(spec, progress)
        return with_capabilities(
            info, prefix_cache=True, offload_slots=SLOTS, kv_tokens=BLOCKS * BLOCK_TOKENS
        )

    async def release(self, requests: tuple[int, ...]) -> None:
        for piece in self.mirror.release(requests):
            del self.pieces[piece]
        await super().release(requests)

    def open(self, step: Step) -> None:
        super().open(step)
        if step.session != self.session:
            self._forget()
            self.session = step.session
            self.report_slots(
                OffloadedBlocks(pipeline=step.pipeline, session=step.session, blocks=self.names)
            )
        for new_request in step.new_requests:
            runs = self.mirror.open(new_request)
            piece: list[float] = []
            for run in runs:
                end = (run.first + run.count) * BLOCK_TOKENS
                piece += self.pieces[run.segment][run.first * BLOCK_TOKENS : end]
            del piece[new_request.num_cached_tokens :]
            self.caches[new_request.request_id] = piece
            self.pieces[self.mirror.segment_of(new_request.request_id)] = piece
        for piece_number in self.mirror.assign(step.new_blocks):
            del self.pieces[piece_number]
        for copy, work in ((step.store, self._store), (step.load, self._load)):
            if copy is not None:
                self.jobs.append((step, copy, work))

    def report_slots(self, report: OffloadedBlocks) -> None:
        self.send_tier.send_nowait(report)

    def _store(self, copy: BlockCopy) -> None:
        for block, slot, name in zip(copy.blocks, copy.slots, copy.hashes, strict=True):
            piece, place = self.mirror.locate(block) or (-1, -1)
            begin = place * BLOCK_TOKENS
            self.names[slot] = name
            self.slots[slot] = self.pieces[piece][begin : begin + BLOCK_TOKENS]

    def _load(self, copy: BlockCopy) -> None:
        for block, slot in zip(copy.blocks, copy.slots, strict=True):
            piece, place = self.mirror.locate(block) or (-1, -1)
            assert len(self.pieces[piece]) == place * BLOCK_TOKENS
            self.pieces[piece] += self.slots[slot]
            self.loaded += 1

    def finish_copies(self) -> None:
        while self.jobs:
            step, copy, work = self.jobs.popleft()
            if step.session == self.session:
                work(copy)
            self.send_tier.send_nowait(
                CopyDone(pipeline=step.pipeline, session=step.session, event=copy.event)
            )


def executors(cluster: ServingCluster, size: int) -> list[OffloadExecutor]:
    return [cluster.nodes[name].executors[-1] for name in NAMES[:size]]  # type: ignore[misc]


async def copy_all_the_time(cluster: ServingCluster, size: int) -> None:
    while True:
        for executor in executors(cluster, size):
            executor.finish_copies()
        await trio.sleep(0.01)
