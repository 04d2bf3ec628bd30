"""Presents the GPUs of a stage, of which `--tp` gives it several, as one runner."""

import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial

import torch

from pxd.backends.sglang.kv_cache import SglangKVCache, StatefulSglangKVCache
from pxd.backends.sglang.rank_runner import RankRunner
from pxd.backends.sglang.ranks import Ranks
from pxd.backends.sglang.runtime import SglangStageSpec, choose_capacity
from pxd.backends.torch.device import wait_for_stream
from pxd.backends.torch.ops import TorchOps
from pxd.backends.torch.tensors import to_wire
from pxd.executors.protocol import ExecutorError
from pxd.machine.process.scratch import ensure_directory
from pxd.wire import DType
from pxd.worker.runner import ForwardBatch, ForwardOutput, RunnerConfig


class SglangRunner:
    """Implements `pxd.worker.runner.ModelRunner`. `sglang` is SGLang's runner of rank 0."""

    def __init__(self, local: RankRunner, ranks: Ranks, spec: SglangStageSpec) -> None:
        """Allocate the caches of ranks that have loaded, and connect them. Raises `ExecutorError`,
        and whatever SGLang raises."""
        self.sglang = sglang = local.sglang
        self._local = local
        self._ranks = ranks
        self._end_layer = spec.end
        self._hidden_size: int = sglang.model_config.hidden_size
        self.config = RunnerConfig(
            first=spec.start == 0,
            last=spec.is_last,
            vocab_size=sglang.model_config.vocab_size,
            hidden_bytes=self._hidden_size * sglang.dtype.itemsize,
            max_model_len=sglang.model_config.context_len,
            takes_images=spec.vision is not None,
            wait_for_device=partial(wait_for_stream, torch.device(sglang.device)),
        )
        self.ops = TorchOps(torch.device(sglang.device))
        num_blocks, max_requests = choose_capacity(spec, self.min_free_memory())
        ranks.call(local.allocate, num_blocks, max_requests)
        self.kv_cache = (
            StatefulSglangKVCache(local.pools, ranks, num_blocks, max_requests)
            if local.pools.states
            else SglangKVCache(local.pools, ranks, num_blocks)
        )
        if ranks.count > 1:
            store_path = f"{tempfile.mkdtemp(dir=ensure_directory())}/store"
            with ranks.in_lockstep(local.connect, store_path):
                local.connect(store_path)

    def input_width(self, _dtype: DType) -> int:
        return self._hidden_size

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        slots = {}
        if isinstance(self.kv_cache, StatefulSglangKVCache):
            slots = {
                row.request_id: self.kv_cache.get_state_slot(row.request_id) for row in batch.rows
            }
        parts = batch.rows, batch.block_tables, batch.inputs, batch.body, tuple(batch.pooled)
        with self._ranks.in_lockstep(self._local.follow, *parts, batch.images, slots):
            return self._local.forward(batch, slots)

    to_wire = staticmethod(to_wire)

    def skip_to(self, _layer: int) -> None:
        raise ExecutorError("this engine cannot skip layers")

    def deterministic(self) -> AbstractContextManager[None]:
        return nullcontext()

    def min_free_memory(self) -> int:
        """Return the free bytes of the fullest GPU."""
        return min(self._ranks.call(self._local.free_memory))

    def capture_graphs(self) -> None:
        with self._ranks.in_lockstep(self._local.capture_graphs):
            self._local.capture_graphs()

    @contextmanager
    def padding_to_largest_graph(self) -> Iterator[None]:
        """Within the context, every decode batch replays the largest CUDA graph."""
        sizes = self.sglang.decode_cuda_graph_runner.capture_bs
        self._ranks.call(self._local.replay_only, sizes[-1:])
        try:
            yield
        finally:
            self._ranks.call(self._local.replay_only, sizes)

    def drop_graphs(self) -> None:
        self._ranks.call(self._local.drop_graphs)

    @contextmanager
    def stop_before_layer(self, layer: int) -> Iterator[None]:
        """Within the context, end the stage before `layer`. CUDA graphs ignore this.

        Validation uses this to see the hidden states after the first layers.
        """
        config = self.config
        self._ranks.call(self._local.set_end_layer, layer)
        self.config = config._replace(last=False)
        try:
            yield
        finally:
            self._ranks.call(self._local.set_end_layer, self._end_layer)
            self.config = config
