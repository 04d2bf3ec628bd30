"""A worker with the toy backend, which also loads shards, takes images and offloads blocks:
`python -m tests.executors.toy.group_worker FD`. Some tokens make it fail."""

import os
import sys
import time
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.executors.backends import Backend
from pxd.executors.protocol import ExecutorError, LoadSpec, Progress
from pxd.executors.runner import BlockFormat, ForwardBatch
from pxd.executors.sampling.numpy_ops import Array
from pxd.executors.tensor_parallel.collective import Collective, GroupBroken, Messenger
from pxd.executors.worker import __main__ as worker
from pxd.models.image_inputs import ImageInputs
from pxd.wire import Buffer, CollectiveKind, LinkSpec, Shard
from tests.executors import toy
from tests.executors.toy.loader import load_runner
from tests.executors.toy.runner import ToyKVCache, ToyRunner

NAN, GREEDY = 1, 2
"""Tokens. The first has NaN as its embedding. With the second, rank 1 runs out of memory once."""
BLOCKS = 24

_ROWWISE = ("o_proj", "down_proj")


class _OffloadingCache(ToyKVCache):
    def block_format(self) -> BlockFormat:
        return BlockFormat(self.kv[0].nbytes, "toy")

    def read_blocks(self, blocks: Sequence[int]) -> list[Buffer]:
        return [self.kv[block].tobytes() for block in blocks]

    def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        for block, each in zip(blocks, data, strict=True):
            self.kv[block].flat = np.frombuffer(each, "f4")


class _NeverEnds:
    """Like the collectives of MLX and NCCL, it does not notice that a rank is gone."""

    def __init__(self, link: Any) -> None:
        self._link = link

    def all_reduce(self, own: Array) -> Array:
        try:
            return self._link.all_reduce(own)
        except GroupBroken:
            time.sleep(600)
            raise


class ToyShard(ToyRunner):
    """Without a shard it is the whole stage, to compare groups with."""

    def __init__(self, whole: ToyRunner, shard: Shard | None) -> None:
        self._rank, shares = (shard.rank, shard.shares) if shard else (0, (1,))
        weights, hf = dict(whole._weights), whole._hf
        for name, weight in weights.items():
            if "_proj" in name:
                axis = int(any(part in name for part in _ROWWISE))
                cuts = np.cumsum(shares) * weight.shape[axis] // sum(shares)
                weights[name] = np.split(weight, cuts, axis)[self._rank].copy()
        heads = hf.num_key_value_heads * shares[self._rank] // sum(shares)
        narrow = SimpleNamespace(**vars(hf) | {"num_key_value_heads": heads})
        super().__init__(narrow, weights, whole._loaded, 0)
        self.kv_cache = _OffloadingCache(BLOCKS, len(whole._loaded), heads, hf.head_dim)
        self.config = self.config._replace(
            last=self.config.last and not self._rank,
            takes_images=True,
            encode_image=self._encode if self.config.first and not self._rank else None,
        )
        self._collective: Collective | None = None
        self._starved = False

    def set_collective(self, collective: Collective | None) -> None:
        self._collective = collective

    def open_collective(self, kind: CollectiveKind, spec: LinkSpec, link: Messenger) -> Collective:
        if kind == "jaccl" and self._rank:
            raise ExecutorError("it has no RDMA")
        if kind == "jaccl":
            time.sleep(600)
        return _NeverEnds(link)

    def _encode(self, inputs: ImageInputs) -> Array:
        """An image's bytes stand for tokens, so that a text says what it must give."""
        return self._weights["model.embed_tokens.weight"][list(inputs.arrays[""].data)][None]

    def _inputs(self, batch: ForwardBatch) -> Array:
        x = super()._inputs(batch)
        if self.config.first:
            tokens = np.frombuffer(batch.body, "<i4")
            x[tokens == NAN] = np.nan
            if self._collective and self._rank and GREEDY in tokens and not self._starved:
                self._starved = True
                raise MemoryError
        if batch.images is not None and batch.images.embeddings is not None:
            x[batch.images.indices] = batch.images.embeddings[0]
        return x

    def _linear(self, x: Array, name: str) -> Array:
        own = super()._linear(x, name)
        if self._collective is None or not name.endswith(_ROWWISE):
            return own
        return self._collective.all_reduce(own)


def load_shard(spec: LoadSpec, progress: Progress) -> ToyShard:
    return ToyShard(load_runner(spec, progress), spec.shard)


class _ToyBackend(Backend):
    def _import_from(self, module: str, name: str) -> Any:
        return load_shard if name == "load_runner" else super()._import_from(module, name)


if __name__ == "__main__":
    EXECUTOR_KINDS["toy"] = toy.KIND
    os._exit(worker.serve(int(sys.argv[1]), _ToyBackend("toy")))
