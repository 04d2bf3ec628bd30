"""Runs batches on one rank of a tensor-parallel group.

Each rank has a slice of every layer, and sums its results with the others' over a *collective*.
MLX's own collective is part of the lazy graph; any other sums on the host. Without one, the rank
computes alone.

A runner divides a batch into forward passes by its own memory and validation. Ranks must run the
same passes, so they first agree on the smallest that any of them needs.

Ranks get the same batches and run in lockstep:
- All make the same all-reduces, in the same order and shapes; `_all_gather` is one too. So whether
  to make one may depend on the batch and on gathered values, but not on what differs among ranks:
  `batch_decodes` and the KV cache's padding. Otherwise the group breaks or hangs.
- A pass has its rows in the same order on all ranks. Otherwise the shapes still match, and values
  of different requests are summed without any error.

For that, this overrides `_run`, `_plan_passes` and `_merge_into_batch` of `MlxRunner`.
`tests/executors/mlx/test_shards.py` compares groups with one node, even if their ranks' limits
differ.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import mlx.core as mx
import numpy as np
from numpy.typing import NDArray

from pxd.executors.mlx.passes import RowChunk, split_batch
from pxd.executors.mlx.runner import MlxRunner
from pxd.executors.mlx.stage import Caches
from pxd.executors.mlx.tensor_parallel.distributed import MlxCollective
from pxd.executors.mlx.tensor_parallel.shard_group import ShardGroup
from pxd.executors.runner import ForwardBatch, ForwardOutput
from pxd.executors.tensor_parallel.collective import Collective, Messenger
from pxd.wire import CollectiveKind, LinkSpec


class MlxShardedRunner(MlxRunner):
    """Implements `pxd.executors.tensor_parallel.collective.NativeCollectiveRunner`."""

    def __init__(self, group: ShardGroup, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._group = group
        self._collective: Collective | None = None

    def open_collective(self, kind: CollectiveKind, spec: LinkSpec, link: Messenger) -> Collective:
        return MlxCollective(kind, spec, link)

    def set_collective(self, collective: Collective | None) -> None:
        self._collective = collective

    def _run(
        self, batch: ForwardBatch, inputs: mx.array, before_pass: Callable[[Caches], None]
    ) -> ForwardOutput:
        """Run the batch with `ShardGroup.all_sum` set, through which the sharded layers sum."""
        # All-reduce only here, and not in the KV cache's dry runs, which ranks make independently.
        lazy_collective = self._collective if isinstance(self._collective, MlxCollective) else None
        self._group.all_sum = lazy_collective.all_sum if lazy_collective else self._all_sum_on_host
        try:
            with lazy_collective.evaluate_on_exit() if lazy_collective else nullcontext():
                return super()._run(batch, inputs, before_pass)
        finally:
            self._group.all_sum = None

    def _all_sum_on_host(self, values: mx.array) -> mx.array:
        """All-reduce on the host. This evaluates the graph so far, and so waits for the GPU."""
        if self._collective is None:
            return values
        floats = np.ascontiguousarray(values.astype(mx.float32))
        return mx.array(self._collective.all_reduce(floats)).astype(values.dtype)

    def _all_gather(self, values: Sequence[int]) -> NDArray[np.float32]:
        """Return all ranks' values, ``(ranks, len(values))``. Those beyond 2**24 are rounded."""
        if self._collective is None:
            return np.array([values], np.float32)
        # Each rank fills only its own row, so the sum has all rows.
        rows = np.zeros((self._group.tp_size, len(values)), np.float32)
        rows[self._group.tp_rank] = values
        return self._collective.all_reduce(rows)

    def _plan_passes(self, batch: ForwardBatch) -> list[list[RowChunk]]:
        """Divide the batch as `MlxRunner` does, but with the same result on all ranks."""
        # Not `self.batch_decodes`: a rank that cannot batch must still join the exchange below.
        # Only the last pass can have several chunks, which are the decodes.
        passes = split_batch(batch, batch_decodes=True)
        if len(passes[-1]) > 1:
            decodes = passes.pop()
            passes += self._agree_on_decode_groups(decodes)
        return passes

    def _agree_on_decode_groups(self, decodes: list[RowChunk]) -> list[list[RowChunk]]:
        """Group decodes so that two share a pass only if every rank would batch them.

        If one rank would run [a, b, c], and another [a, b] and [c], their group ids are (0, 0) for
        a and b, and (0, 1) for c. So both run [a, b] and [c].
        """
        if self.batch_decodes:
            local_groups = self._group_decodes(decodes)
        else:
            local_groups = [[chunk] for chunk in decodes]
        group_ids = {chunk: index for index, group in enumerate(local_groups) for chunk in group}
        gathered_ids = self._all_gather([group_ids[chunk] for chunk in decodes])
        agreed_groups = defaultdict(list)
        for chunk, ids_on_all_ranks in zip(decodes, gathered_ids.T.tolist(), strict=True):
            agreed_groups[tuple(ids_on_all_ranks)].append(chunk)
        return list(agreed_groups.values())

    def _merge_into_batch(self, chunks: list[RowChunk]) -> tuple[list[RowChunk], Caches]:
        """Batch the chunks by request id, so that the rows have the same order on all ranks."""
        chunks = sorted(chunks, key=lambda chunk: chunk.request)
        _, caches = self.kv_cache.merge_into_batch(
            [chunk.request for chunk in chunks], in_order=True
        )
        return chunks, caches
