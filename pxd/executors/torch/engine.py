"""Runs steps on PyTorch: connects transformers' layers and their KV blocks to `PagedEngine`."""

import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

import torch

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.checkpoints import explained, read_checkpoint
from pxd.executors.kv_offload_storage import Report
from pxd.executors.paged_engine import PagedEngine
from pxd.executors.protocol import LoadSpec, Progress
from pxd.executors.stage_memory import ADVICE, DEFAULT_KV_TOKENS, kv_cache_budget
from pxd.executors.torch.checksums import checksum, weights_of
from pxd.executors.torch.device import choose_device, free_memory
from pxd.executors.torch.kv_cache import PagedAttention, TorchKVCache, elements_per_token
from pxd.executors.torch.loader import load_stage
from pxd.executors.torch.stage import TorchStage
from pxd.executors.torch.tensors import from_wire
from pxd.wire import Buffer, Row, Tensor

log = logging.getLogger("pxd.executors.torch")


class TorchEngine(PagedEngine):
    """Implements `pxd.executors.protocol.Engine`. Call everything in one thread."""

    def __init__(self, report: Report = lambda _: None) -> None:
        """`report` is called from another thread for every second-tier copy."""
        super().__init__(load_paged, log, report)


class TorchLayers:
    """A stage and its pool of blocks; implements `PagedStage`, `ByteStage` and `SkippingStage`."""

    context = sys.maxsize
    """transformers also computes positions beyond a model's trained context."""

    def __init__(self, stage: TorchStage, pool: TorchKVCache, blocks: int) -> None:
        self.first, self.last = stage.first, stage.last
        self.hidden_size, self.vocabulary = stage.hidden_size, stage.vocabulary
        self.dtype = stage.dtype
        self.blocks, self.block_bytes = blocks, pool.block_bytes
        self.layout = f"torch {stage.dtype} {dict(stage.shapes)}"
        self.own_memory = stage.device.type == "cuda"
        self._stage = stage
        self._pool = pool
        self._weights = weights_of(stage.model)

    def forward(
        self, rows: Sequence[Row], tables: Sequence[Sequence[int]], tensor: Tensor, body: Buffer
    ) -> torch.Tensor:
        inputs = from_wire(tensor, body, self._stage.device)
        batch = PagedAttention(
            self._pool,
            [(row.position, row.count, table) for row, table in zip(rows, tables, strict=True)],
        )
        wanted = torch.tensor(_drawn_places(rows), dtype=torch.long, device=self._stage.device)
        return self._stage.forward(inputs, batch.positions, batch, wanted)

    def skip_to(self, layer: int) -> None:
        self._stage.skip_to(layer)

    def repeatable(self) -> AbstractContextManager[None]:
        return self._stage.fixed_threads()

    def checksums(self) -> Iterator[tuple[str, int]]:
        return ((name, checksum(weight)) for name, weight in self._weights.items())

    def normed(self) -> torch.Tensor | None:
        return self._stage.normed

    def copy(self, blocks: Sequence[tuple[int, int]]) -> None:
        self._pool.copy(blocks)

    def read(self, blocks: Sequence[int]) -> list[memoryview]:
        return self._pool.read(blocks)

    def write(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        self._pool.write(blocks, data)


def load_paged(spec: LoadSpec, progress: Progress) -> TorchLayers:
    """Raises `ExecutorError`."""
    checkpoint = read_checkpoint(spec)
    device = choose_device()
    with explained(spec):
        stage = load_stage(Path(spec.path), checkpoint, spec.start, spec.end, device, progress)
        position = elements_per_token(stage.shapes) * stage.dtype.itemsize
        planned = spec.kv_bytes or DEFAULT_KV_TOKENS * position
        room = kv_cache_budget(planned, free_memory(device), position * BLOCK_TOKENS, ADVICE)
        blocks = room // (position * BLOCK_TOKENS)
        pool = TorchKVCache(stage.shapes, blocks + 1, stage.dtype, stage.device)
    return TorchLayers(stage, pool, blocks)


def _drawn_places(rows: Sequence[Row]) -> list[int]:
    """The indices in the step's tensor of the positions that draw a token."""
    places: list[int] = []
    begin = 0
    for row in rows:
        begin += row.count
        places += range(begin - row.num_samples, begin)
    return places
