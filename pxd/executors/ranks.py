"""Tensor parallelism: a `ModelRunner` made of several, each in its own process.

The worker is rank 0. It starts the others and repeats to them every call that it makes itself;
their results meet in the backend's collective operations. If a rank fails or dies, the others would
wait for it there, so all of them exit: the daemon sees that its executor has died.
"""

import importlib
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeVar

import msgspec

from pxd.executors.array_ops import Array
from pxd.executors.batch_images import BatchImages
from pxd.executors.paged_kv_cache import PagedKVCache
from pxd.executors.protocol import ExecutorError
from pxd.executors.runner import ForwardBatch, ForwardOutput, ModelRunner
from pxd.models.image_inputs import ImageArray
from pxd.process.worker_socket import FrameSocket, exit_with_parent, when_gone
from pxd.wire import ActivationQuant, Buffer, DType, Limits, Row, Tensor

log = logging.getLogger("pxd.executors")

ResultT = TypeVar("ResultT")

_LIMITS = Limits(header=1 << 31)
"""A header holds the embeddings of a step's image tokens."""


class RankRunner(ModelRunner, Protocol):
    """One rank's shard of a stage."""

    @property
    def kv_cache(self) -> PagedKVCache: ...


LoadRank = Callable[[bytes], RankRunner]
"""Loads a rank from its encoded options. Other processes import it by its module and name."""


class _Load(msgspec.Struct, frozen=True, tag="load"):
    module: str
    function: str
    options: bytes


class _Forward(msgspec.Struct, frozen=True, tag="forward"):
    """The arguments of `ForwardBatch.build`; the frame's body holds the inputs."""

    rows: tuple[Row, ...]
    block_tables: list[list[int]]
    tensor: Tensor  # the framing finds the size of the body under this name
    pooled: tuple[int, ...] = ()
    images: dict[str, ImageArray | None] = {}  # the fields of `BatchImages`

    @classmethod
    def of(cls, batch: ForwardBatch) -> "_Forward":
        arrays = vars(batch.images) if batch.images else {}
        images = {name: None if a is None else ImageArray.of(a) for name, a in arrays.items()}
        tables = batch.block_tables.tolist()
        return cls(batch.rows, tables, batch.inputs, tuple(batch.pooled), images)

    def batch(self, body: Buffer) -> ForwardBatch:
        arrays: dict[str, Any] = {name: a and a.numpy().copy() for name, a in self.images.items()}
        images = BatchImages(**arrays) if arrays else None
        return ForwardBatch.build(
            self.rows, self.block_tables, self.tensor, body, self.pooled, images
        )


class _CopyBlocks(msgspec.Struct, frozen=True, tag="copy"):
    pairs: tuple[tuple[int, int], ...]


class _Ready(msgspec.Struct, frozen=True, tag="ready"):
    num_blocks: int


_Call = _Load | _Forward | _CopyBlocks


class RankGroup:
    """Implements `pxd.executors.runner.ModelRunner` on all ranks. Results are those of rank 0."""

    def __init__(
        self, load_rank: LoadRank, options: Sequence[bytes], shared_fds: Sequence[int] = ()
    ) -> None:
        """Load one rank for each of `options`; all inherit `shared_fds`. Raises whatever
        `load_rank` raises; with several ranks, an error may end this process."""
        self._others = [
            _start_rank(rank, _Load(load_rank.__module__, load_rank.__name__, own), shared_fds)
            for rank, own in enumerate(options[1:], 1)
        ]
        self._local = local = load_rank(options[0])
        self.config, self.ops = local.config, local.ops
        sizes = [frames.receive()[0].num_blocks for frames in self._others]
        self.kv_cache = _ShardedKVCache(min([local.kv_cache.num_blocks, *sizes]), self._copy_blocks)

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Run a batch on all ranks; the shapes are those of `ForwardOutput`."""
        return self._on_all(_Forward.of(batch), batch.body, lambda: self._local.forward(batch))

    def input_width(self, dtype: DType) -> int:
        return self._local.input_width(dtype)

    def to_wire(self, hidden_states: Array, quant: ActivationQuant | None) -> tuple[Tensor, Buffer]:
        """Encode float ``(tokens, hidden)``."""
        return self._local.to_wire(hidden_states, quant)

    def skip_to(self, _layer: int) -> None:
        raise ExecutorError("this executor cannot skip layers")

    def deterministic(self) -> AbstractContextManager[None]:
        return self._local.deterministic()

    def checksums(self) -> Iterator[tuple[str, int]]:
        return self._local.checksums()

    def _copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        call = _CopyBlocks(tuple(pairs))
        self._on_all(call, b"", lambda: self._local.kv_cache.copy_blocks(pairs))

    def _on_all(self, call: _Call, body: Buffer, run_local: Callable[[], ResultT]) -> ResultT:
        """Run a call on all ranks. If only rank 0 failed, the others would wait for ever."""
        for frames in self._others:
            frames.send(call, body)
        try:
            return run_local()
        except Exception as error:
            if self._others:
                log.exception("a step failed on rank 0")
                raise SystemExit(1) from error
            raise


class _ShardedKVCache(PagedKVCache):
    """The block tables of a group, each of whose ranks holds a shard of every block."""

    def __init__(self, num_blocks: int, copy: Callable[[Sequence[tuple[int, int]]], None]) -> None:
        super().__init__(num_blocks)
        self._copy = copy

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        self._copy(pairs)


def _start_rank(rank: int, load: _Load, shared_fds: Sequence[int]) -> FrameSocket[_Ready]:
    ours, theirs = socket.socketpair()
    with theirs:
        subprocess.Popen(
            [sys.executable, "-P", "-m", "pxd.executors.ranks", str(theirs.fileno())],
            pass_fds=[theirs.fileno(), *shared_fds],
            stdin=subprocess.DEVNULL,
        )
    when_gone(ours, lambda: _die(f"rank {rank} is gone"))
    frames = FrameSocket(ours, msgspec.msgpack.Decoder(_Ready), _LIMITS)
    frames.send(load)
    return frames


def _die(reason: str) -> None:
    log.error("%s; the stage cannot continue", reason)
    os._exit(1)


def serve(descriptor: int) -> int:
    """Serve as a rank on the socket `descriptor` until rank 0 is gone; returns the exit code."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(levelname)s %(message)s")
    connection = socket.socket(fileno=descriptor)
    exit_with_parent(connection)
    frames: FrameSocket[_Call] = FrameSocket(connection, msgspec.msgpack.Decoder(_Call), _LIMITS)
    runner: RankRunner | None = None
    while True:
        try:
            call, body = frames.receive()
        except EOFError:
            return 0
        match call:
            case _Load(module, function, options):
                load_rank: LoadRank = getattr(importlib.import_module(module), function)
                runner = load_rank(options)
                frames.send(_Ready(runner.kv_cache.num_blocks))
            case _Forward() if runner is not None:
                runner.forward(call.batch(body))
            case _CopyBlocks(pairs) if runner is not None:
                runner.kv_cache.copy_blocks(pairs)
            case _:
                raise ExecutorError(f"a rank without a stage cannot run {call}")


if __name__ == "__main__":
    sys.exit(serve(int(sys.argv[1])))
