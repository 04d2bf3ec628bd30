"""A group in one process, for any backend: each rank is an engine in a thread of its own."""

import itertools
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from pxd.executors.backends import Backend
from pxd.executors.protocol import LoadSpec
from pxd.executors.tensor_parallel.collective import GroupBroken
from pxd.scheduler.capabilities import Capabilities
from pxd.wire import Buffer, Shard, Step
from tests.executors.scheduled import TIMEOUT_S, ScheduledPipeline


class MemoryCollective:
    """One rank's end. `shapes` are those of its all-reduces so far."""

    def __init__(self, rank: int, parts: list[Any], barrier: threading.Barrier) -> None:
        self._rank, self._parts, self.barrier = rank, parts, barrier
        self.shapes: list[tuple[int, ...]] = []

    def all_reduce(self, own: NDArray[np.float32]) -> NDArray[np.float32]:
        assert (own.dtype, own.flags.c_contiguous) == (np.float32, True)
        self.shapes.append(own.shape)
        self._parts[self._rank] = own
        try:
            self.barrier.wait()
            assert {part.shape for part in self._parts} == {own.shape}
            total: NDArray[np.float32] = sum(self._parts[1:], self._parts[0])
            self.barrier.wait()
        except threading.BrokenBarrierError as error:
            raise GroupBroken("another rank has failed") from error
        return total


class ThreadGroup:
    """Stands for an `Engine` in a `ScheduledPipeline`. All ranks get every step; rank 0 runs
    in the calling thread."""

    def __init__(self, kinds: Sequence[str], spec: LoadSpec, shares: Sequence[int]) -> None:
        """The ranks' engines are of `kinds` by turns. Raises `ExecutorError`."""
        self._threads = [ThreadPoolExecutor(1) for _ in shares[1:]]
        self.ranks: list[Any] = []
        parts, barrier = [None] * len(shares), threading.Barrier(len(shares), timeout=TIMEOUT_S)
        self.collectives = [MemoryCollective(n, parts, barrier) for n in range(len(shares))]
        infos = []
        for rank in range(len(shares)):
            engine: Any = Backend(kinds[rank % len(kinds)]).engine(lambda _: None)
            own = replace(spec, shard=Shard(rank, tuple(shares)))
            load = partial(engine.load, own, lambda _: None)
            infos.append(self._threads[rank - 1].submit(load).result() if rank else load())
            engine.runner.set_collective(self.collectives[rank])
            self.ranks.append(engine)
            engine.encoded_images = self.ranks[0].encoded_images
        self.runner, self.encoded_images = self.ranks[0].runner, self.ranks[0].encoded_images
        capabilities = Capabilities.combine([info.capabilities for info in infos])
        self.info = replace(infos[0], capabilities=capabilities)

    def step(self, step: Step, body: Buffer) -> Any:
        """Return the output of rank 0."""

        def run(engine: Any) -> Any:
            try:
                return engine.step(step, body)
            except BaseException:
                self.collectives[0].barrier.abort()
                raise

        pairs = zip(self._threads, self.ranks[1:], strict=True)
        others = [thread.submit(run, engine) for thread, engine in pairs]
        try:
            output = run(self.ranks[0])
        finally:
            for other in others:
                other.result()
        assert len({len(collective.shapes) for collective in self.collectives}) == 1
        return output


def load_groups(
    path: Path, bounds: Sequence[int], kind: str, shares: Sequence[Sequence[int]], **spec: Any
) -> ScheduledPipeline:
    """Load a stage between each two `bounds`: a group with its `shares`, or none without any."""
    engines: list[Any] = []
    infos = []
    for (start, end), own in zip(itertools.pairwise(bounds), shares, strict=True):
        whole = LoadSpec(path=str(path), start=start, end=end, **{"kv_bytes": 1 << 26} | spec)
        engines.append(ThreadGroup([kind], whole, own) if own else Backend(kind).engine(print))
        infos.append(engines[-1].info if own else engines[-1].load(whole, lambda _: None))
    return ScheduledPipeline(engines, infos)
