"""Runs batches on one GPU of a stage, through SGLang's own `ModelRunner`.

A batch is split into prefill and decode passes (`passes.py`), whose results are gathered into one
output. The first stage takes token ids and the last returns logits. Hidden states travel between
stages, and SGLang wraps them in `PPProxyTensors`.
"""

import gc
import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace
from numpy.typing import NDArray

from pxd.backends.sglang import patches, runtime
from pxd.backends.sglang.architectures import import_sglang
from pxd.backends.sglang.forward_batch import PassTensors, build_forward_batch
from pxd.backends.sglang.kv_cache import (
    CachePools,
    get_kv_buffers,
    get_state_buffers,
)
from pxd.backends.sglang.passes import SglangPass, split_batch
from pxd.backends.sglang.ranks import serve_calls
from pxd.backends.sglang.runtime import SglangStageSpec
from pxd.backends.sglang.tensor_parallel import SglangAllReduce
from pxd.backends.sglang.weights import check_all_loaded, check_all_tensors_used
from pxd.backends.sglang.window_rings import WindowRings
from pxd.backends.torch.device import free_memory
from pxd.backends.torch.tensors import from_wire
from pxd.executors.protocol import ModelRefused
from pxd.machine.process.compilers import limit_compile_jobs
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import Buffer, Row, Tensor
from pxd.worker.batch_images import BatchImages
from pxd.worker.runner import ForwardBatch, ForwardOutput, Indices

PROXY_TENSORS = frozenset({"hidden_states", "residual"})


class RankRunner:
    """Holds one GPU's share of a stage. `ranks.py` decodes arguments by their annotations."""

    def __init__(self, rank: int) -> None:
        self.pools = CachePools(rank)
        self._rank = rank
        self._all_reduce = SglangAllReduce()
        self._rings: WindowRings | None = None

    def load(self, spec: SglangStageSpec, host_weight_bytes: int) -> None:
        """Start SGLang, and load the weights. Raises `ExecutorError`, and whatever SGLang
        raises."""
        self._spec = replace(spec, rank=self._rank)
        limit_compile_jobs(host_weight_bytes)
        import_sglang()
        with check_all_tensors_used(Path(spec.source), spec.start, spec.end):
            self.sglang = runtime.open_runner(self._spec, self._all_reduce)
            check_all_loaded(self.sglang.model)
        if spec.model_type == "gemma4_text":
            patches.ignore_ids_beside_embeddings(self.sglang.model.model)
        patches.disable_fixed_layer_list(self.sglang.model.model)
        self._device = torch.device(self.sglang.device)
        self._is_first = spec.start == 0
        self._is_last = self._spec.is_last

    def free_memory(self) -> int:
        gc.collect()
        torch.cuda.empty_cache()
        return free_memory(self._device)

    def allocate(self, num_blocks: int, max_requests: int) -> None:
        ring_tokens = self._spec.ring_tokens
        runtime.allocate_pools(self.sglang, num_blocks, max_requests, ring_tokens)
        # A short stage of a hybrid model may have only layers with state, or only those with KV.
        states = []
        if self._spec.sizes.state_bytes and ring_tokens:
            self._rings = WindowRings(self.sglang, ring_tokens)
            states = self._rings.get_states()
        elif self._spec.sizes.state_bytes:
            states = get_state_buffers(self.sglang.req_to_token_pool)
        buffers = get_kv_buffers(self.sglang.token_to_kv_pool) or [self._make_unused_kv_buffer()]
        self.pools.attach(buffers, states)
        limit_compile_jobs()  # The pools may have taken the host's memory.

    def _make_unused_kv_buffer(self) -> torch.Tensor:
        """Return uint8 ``(slots, bytes)`` for a stage without KV, whose checkpoints of state still
        need blocks of some size; see `CacheSizes.block_bytes`."""
        num_slots = self.sglang.token_to_kv_pool.size + BLOCK_TOKENS  # with the page for padding
        slot_bytes = self._spec.sizes.block_bytes // BLOCK_TOKENS // self._spec.num_ranks
        return torch.zeros((num_slots, slot_bytes), dtype=torch.uint8, device=self._device)

    def connect(self, store_path: str) -> None:
        self._all_reduce.connect(store_path, self._rank, self._spec.num_ranks, self._device)

    def capture_graphs(self) -> None:
        try:
            runtime.capture_graphs(self.sglang)
        finally:
            gc.freeze()  # Capturing has undone the freeze of `import_quickly`.

    def replay_only(self, sizes: list[int]) -> None:
        """Pad each decode batch to the next of these `graph_sizes`."""
        self.sglang.decode_cuda_graph_runner.capture_bs = sizes

    def drop_graphs(self) -> None:
        gc.unfreeze()
        runtime.drop_graphs(self.sglang)
        gc.freeze()

    def set_end_layer(self, layer: int) -> None:
        body = self.sglang.model.model
        # SGLang's models store their last layer under either name.
        setattr(body, "end_layer" if "end_layer" in vars(body) else "_end_layer", layer)
        self._is_last = self._spec.is_last and layer == self._spec.end
        self.sglang.pp_group.is_last_rank = self._is_last

    def follow(
        self,
        rows: tuple[Row, ...],
        block_tables: Indices,
        inputs: Tensor,
        body: Buffer,
        pooled: tuple[int, ...],
        images: BatchImages | None,
        state_slots: dict[int, int],
    ) -> None:
        """Run the batch that rank 0 runs."""
        batch = ForwardBatch.build(rows, block_tables.tolist(), inputs, body, pooled, images)
        self.forward(batch, state_slots)

    @torch.no_grad()
    def forward(self, batch: ForwardBatch, state_slots: dict[int, int]) -> ForwardOutput:
        """Return hidden states ``(tokens, hidden)`` in the model's dtype, or float32 logits
        ``(samples, vocab)``. Both stay on the device. `state_slots` is by request, if there is
        state."""
        model_config = self.sglang.model_config
        inputs = from_wire(batch.inputs, batch.body, self._device)
        inputs = inputs.long() if self._is_first else inputs.to(self.sglang.dtype)
        if self._is_last:
            shape = (len(batch.logits_indices), model_config.vocab_size)
            dtype = torch.float32
        else:
            shape = (len(inputs), model_config.hidden_size)
            dtype = self.sglang.dtype
        # A CUDA graph's output is padded, and its next replay overwrites it.
        output = torch.empty(shape, dtype=dtype, device=self._device)
        final_hidden: dict[int, NDArray[np.float32]] = {}
        max_seqs = self.sglang.req_to_token_pool.size
        for model_pass in split_batch(batch, max_seqs, recurrent=bool(state_slots)):
            tensors = self._prepare_pass(model_pass, state_slots)
            pass_inputs = inputs[tensors.token_indices]
            if not self._is_last:
                hidden = _extract_hidden_states(
                    self._run_pass(model_pass, tensors, pass_inputs, batch.images)
                )
                output[tensors.token_indices] = hidden[: len(pass_inputs)]
                continue
            with self._select_logits(tensors.sample_indices) as lm_head_inputs:
                logits = self._run_pass(
                    model_pass, tensors, pass_inputs, batch.images
                ).next_token_logits
            # Drop any padding of the batch and of the vocabulary.
            logits = logits[: len(model_pass.sample_indices), : model_config.vocab_size]
            output[tensors.logits_rows] = logits.float()
            # Requests for embeddings (`pooled`) also need the hidden states after the final norm.
            if batch.pooled and not model_pass.is_decode:
                final_hidden |= _split_hidden_by_row(batch, model_pass, lm_head_inputs[0])
        return ForwardOutput(output, final_hidden)

    def _prepare_pass(self, model_pass: SglangPass, slots: dict[int, int]) -> PassTensors:
        """Upload a pass's index arrays, and clear the KV pages that it begins to fill."""
        state_slots = [slots[request_id] for request_id in model_pass.request_ids] if slots else []
        tensors = PassTensors.upload(model_pass, state_slots, self._device)
        if len(tensors.new_pages):
            self.pools.zero_pages(tensors.new_pages)
        return tensors

    def _run_pass(
        self,
        model_pass: SglangPass,
        tensors: PassTensors,
        inputs: torch.Tensor,
        images: BatchImages | None,
    ) -> Any:
        """Run int64 ids ``(tokens,)`` or hidden states ``(tokens, hidden)``; returns SGLang's
        `LogitsProcessorOutput` or `PPProxyTensors`."""
        from sglang.srt.model_executor.forward_batch_info import PPProxyTensors

        input_ids = inputs
        proxy = None
        if not self._is_first:
            # SGLang's batch needs token ids, though a later stage does not embed them.
            input_ids = torch.zeros_like(tensors.positions)
            # `hidden_states` already include the residual.
            proxy = PPProxyTensors({"hidden_states": inputs, "residual": torch.zeros_like(inputs)})
        batch = build_forward_batch(self.sglang, model_pass, tensors, input_ids, images)
        with ExitStack() as stack:
            if self._rings is not None:
                rings = self._rings.use_for_pass(model_pass, batch, tensors.state_slots, images)
                stack.enter_context(rings)
            return self.sglang.forward(batch, pp_proxy_tensors=proxy).logits_output

    @contextmanager
    def _select_logits(self, sample_indices: torch.Tensor) -> Iterator[list[torch.Tensor]]:
        """Make a pass without a CUDA graph compute logits at `sample_indices`, int64 ``(n,)``.

        SGLang would compute them only for each sequence's last token. Yields a list that receives
        the input of `lm_head`, ``(tokens, hidden)``.
        """
        from sglang.srt.layers.logits_processor import LogitsMetadata
        from sglang.srt.model_executor.forward_batch_info import ForwardMode

        lm_head_inputs: list[torch.Tensor] = []

        def select(_processor: Any, args: tuple[Any, ...]) -> tuple[Any, ...]:
            input_ids, hidden, lm_head, *_ = args
            lm_head_inputs.append(hidden)
            # Kernels may refuse an empty input, so keep one row even if nothing is sampled.
            rows = sample_indices if len(sample_indices) else slice(1)
            # In decode mode, SGLang computes logits for every row that it gets.
            return input_ids[rows], hidden[rows], lm_head, LogitsMetadata(ForwardMode.DECODE)

        with self.sglang.model.logits_processor.register_forward_pre_hook(select):
            yield lm_head_inputs


def _extract_hidden_states(output: Any) -> torch.Tensor:
    """Return float ``(tokens, hidden)`` from SGLang's `PPProxyTensors`, with the residual added."""
    tensors = output.tensors
    if not tensors.keys() <= PROXY_TENSORS:
        names = ", ".join(sorted(tensors.keys() - PROXY_TENSORS))
        raise ModelRefused(f"its stages pass on more than a hidden state: {names}")
    hidden: torch.Tensor = tensors["hidden_states"]
    return hidden + tensors["residual"] if "residual" in tensors else hidden


def _split_hidden_by_row(
    batch: ForwardBatch, model_pass: SglangPass, final_hidden: torch.Tensor
) -> dict[int, NDArray[np.float32]]:
    """Return the slice of `final_hidden` ``(tokens, hidden)`` for each embedding request's row."""
    rows = batch.row_indices[model_pass.token_indices]
    values = final_hidden.float().cpu().numpy()
    pooled = (row for row in set(rows.tolist()) if batch.rows[row].request_id in batch.pooled)
    return {row: values[rows == row] for row in pooled}


def main() -> None:
    """Run a rank other than 0."""
    rank, descriptor = map(int, sys.argv[1:])
    logging.basicConfig(level=logging.INFO, format=f"%(levelname)s rank {rank}: %(message)s")
    runner = RankRunner(rank)
    serve_calls(descriptor, runner, runner.pools)


if __name__ == "__main__":
    main()
