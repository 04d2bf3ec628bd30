"""Spreads a stage over several GPUs of one machine, each with its own process.

The worker is rank 0. It starts the others and sends them every order that it carries out itself;
their results meet in SGLang's collective operations. If a rank fails or dies, the others would wait
for it there, so all of them end: the daemon sees that its executor has died.
"""

import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar

import msgspec
import torch

from pxd.executors.protocol import ExecutorError
from pxd.executors.sglang.passes import Pass, passes_of
from pxd.executors.sglang.runner import RankStage
from pxd.executors.sglang.runtime import RankSpec
from pxd.process.worker_socket import FrameSocket, exit_with_parent, when_gone
from pxd.wire import Buffer, Row, Tensor

log = logging.getLogger("pxd.executors.sglang")

ResultT = TypeVar("ResultT")


class Begin(msgspec.Struct, frozen=True, tag="begin"):
    spec: RankSpec


class RunPasses(msgspec.Struct, frozen=True, tag="run"):
    """Tells a rank to run passes. The body is the input of the stage, as `tensor` describes it."""

    passes: tuple[Pass, ...]
    tensor: Tensor


class CopyBlocks(msgspec.Struct, frozen=True, tag="copy"):
    pairs: tuple[tuple[int, int], ...]


class Begun(msgspec.Struct, frozen=True, tag="begun"):
    """Reports that all layers are loaded, with room for `blocks` blocks of KV."""

    blocks: int


Order = Begin | RunPasses | CopyBlocks

order_decoder: msgspec.msgpack.Decoder[Order] = msgspec.msgpack.Decoder(Order)
begun_decoder: msgspec.msgpack.Decoder[Begun] = msgspec.msgpack.Decoder(Begun)


def _start_rank(spec: RankSpec, rank: int) -> FrameSocket[Begun]:
    command = [sys.executable, "-P", "-m", "pxd.executors.ranks"]
    ours, theirs = socket.socketpair()
    with theirs:
        subprocess.Popen(
            [*command, str(theirs.fileno())],
            pass_fds=[theirs.fileno(), spec.meeting],
            stdin=subprocess.DEVNULL,
        )
    when_gone(ours, lambda: _die(f"rank {rank} is gone"))
    frames = FrameSocket(ours, begun_decoder)
    frames.send(Begin(msgspec.structs.replace(spec, rank=rank)))
    return frames


def _die(reason: str) -> None:
    log.error("%s; the stage cannot continue", reason)
    os._exit(1)


class NodeStage:
    """A stage on one or more GPUs, seen from rank 0. Implements `paged_engine.PagedStage`."""

    def __init__(self, spec: RankSpec) -> None:
        """Load the stage on all ranks. Raises `ExecutorError`, and whatever SGLang raises; with
        several ranks, an error may end this process."""
        # Never closed: ranks may meet again when they first need another kind of connection.
        if sys.platform == "linux":  # as it must be for SGLang
            spec = msgspec.structs.replace(spec, meeting=os.memfd_create("pxd-ranks"))
        self._others = [_start_rank(spec, rank) for rank in range(1, spec.size)]
        self._rank = rank = RankStage(spec)
        self.first, self.last = rank.first, rank.last
        self.hidden_size, self.vocabulary = rank.hidden_size, rank.vocabulary
        self.context, self.dtype = rank.context, rank.dtype
        begun = [frames.receive()[0] for frames in self._others]
        self.blocks = min([rank.blocks, *(other.blocks for other in begun)])

    def forward(
        self, rows: Sequence[Row], tables: Sequence[Sequence[int]], tensor: Tensor, body: Buffer
    ) -> torch.Tensor:
        passes = passes_of(rows, tables, self._rank.most_entries)
        order = RunPasses(tuple(passes), tensor)
        return self._together(order, body, lambda: self._rank.forward(passes, tensor, body))

    def normed(self) -> None:
        """SGLang keeps them to itself, so that embeddings are refused."""

    def repeatable(self) -> AbstractContextManager[None]:
        return nullcontext()

    def checksums(self) -> Iterator[tuple[str, int]]:
        """None: SGLang's kernels may keep their workspaces among the parameters."""
        return iter(())

    def copy(self, blocks: Sequence[tuple[int, int]]) -> None:
        self._together(CopyBlocks(tuple(blocks)), b"", lambda: self._rank.copy(blocks))

    def _together(self, order: Order, body: Buffer, act: Callable[[], ResultT]) -> ResultT:
        """Carry out an order on all ranks. If only rank 0 fails, the others would wait for ever."""
        for frames in self._others:
            frames.send(order, body)
        try:
            return act()
        except Exception as error:
            if self._others:
                log.exception("a step failed on rank 0")
                raise SystemExit(1) from error
            raise


def serve(descriptor: int) -> int:
    """Serve as a rank on the socket `descriptor` until rank 0 is gone; returns the exit code."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(levelname)s %(message)s")
    connection = socket.socket(fileno=descriptor)
    exit_with_parent(connection)
    frames = FrameSocket(connection, order_decoder)
    stage: RankStage | None = None
    while True:
        try:
            order, body = frames.receive()
        except EOFError:
            return 0
        match order:
            case Begin(spec):
                stage = RankStage(spec)
                frames.send(Begun(stage.blocks))
            case RunPasses(passes, tensor) if stage is not None:
                stage.forward(passes, tensor, body)
            case CopyBlocks(pairs) if stage is not None:
                stage.copy(pairs)
            case _:
                raise ExecutorError(f"a rank without a stage cannot carry out {order}")


if __name__ == "__main__":
    sys.exit(serve(int(sys.argv[1])))
