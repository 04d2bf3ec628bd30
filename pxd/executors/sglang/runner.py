"""Runs batches on a stage, through SGLang's own `ModelRunner`.

A batch is split into prefill and decode passes (`passes.py`), whose results are gathered into one
output. The first stage takes token ids and the last returns logits. Hidden states travel between
stages, and SGLang wraps them in `PPProxyTensors`.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from pxd.executors.batch_images import BatchImages
from pxd.executors.protocol import ExecutorError, ModelRefused
from pxd.executors.runner import ForwardBatch, ForwardOutput, RunnerConfig
from pxd.executors.sglang.forward_batch import PassTensors, build_forward_batch
from pxd.executors.sglang.kv_cache import (
    SglangKVCache,
    StatefulSglangKVCache,
    get_kv_buffers,
    get_state_buffers,
)
from pxd.executors.sglang.passes import SglangPass, split_batch
from pxd.executors.sglang.runtime import SglangStageSpec, allocate_pools
from pxd.executors.torch.ops import TorchOps
from pxd.executors.torch.tensors import from_wire, to_wire
from pxd.wire import DType

PROXY_TENSORS = frozenset({"hidden_states", "residual"})


class SglangRunner:
    """Implements `pxd.executors.runner.ModelRunner`. `sglang` is SGLang's runner."""

    def __init__(self, sglang: Any, spec: SglangStageSpec) -> None:
        """Allocate the caches for a loaded model. Raises `ExecutorError`, and whatever SGLang
        raises."""
        self.sglang = sglang
        self._device = torch.device(sglang.device)
        self._dtype: torch.dtype = sglang.dtype
        self._hidden_size: int = sglang.model_config.hidden_size
        self.config = RunnerConfig(
            first=spec.start == 0,
            last=spec.is_last,
            vocab_size=sglang.model_config.vocab_size,
            hidden_bytes=self._hidden_size * self._dtype.itemsize,
            max_model_len=sglang.model_config.context_len,
            takes_images=spec.vision is not None,
        )
        self.ops = TorchOps(self._device)
        num_blocks, max_requests = allocate_pools(sglang, spec)
        buffers = get_kv_buffers(sglang.token_to_kv_pool)
        states = get_state_buffers(sglang.req_to_token_pool)
        self.kv_cache = (
            StatefulSglangKVCache(buffers, num_blocks, states, max_requests)
            if states
            else SglangKVCache(buffers, num_blocks)
        )

    def input_width(self, _dtype: DType) -> int:
        return self._hidden_size

    @torch.no_grad()
    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Return hidden states ``(tokens, hidden)`` in the model's dtype, or float32 logits
        ``(samples, vocab)``. Both stay on the device."""
        inputs = from_wire(batch.inputs, batch.body, self._device)
        inputs = inputs.long() if self.config.first else inputs.to(self._dtype)
        if self.config.last:
            shape = (len(batch.logits_indices), self.config.vocab_size)
            dtype = torch.float32
        else:
            shape = (len(inputs), self._hidden_size)
            dtype = self._dtype
        # A CUDA graph's output is padded, and its next replay overwrites it.
        output = torch.empty(shape, dtype=dtype, device=self._device)
        final_hidden: dict[int, NDArray[np.float32]] = {}
        max_seqs = self.sglang.req_to_token_pool.size
        is_recurrent = isinstance(self.kv_cache, StatefulSglangKVCache)
        for model_pass in split_batch(batch, max_seqs, recurrent=is_recurrent):
            tensors = self._prepare_pass(model_pass)
            pass_inputs = inputs[tensors.token_indices]
            if not self.config.last:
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
            logits = logits[: len(model_pass.sample_indices), : self.config.vocab_size]
            output[tensors.logits_rows] = logits.float()
            # Requests for embeddings (`pooled`) also need the hidden states after the final norm.
            if batch.pooled and not model_pass.is_decode:
                final_hidden |= _split_hidden_by_row(batch, model_pass, lm_head_inputs[0])
        return ForwardOutput(output, final_hidden)

    to_wire = staticmethod(to_wire)

    def skip_to(self, _layer: int) -> None:
        raise ExecutorError("this engine cannot skip layers")

    def deterministic(self) -> AbstractContextManager[None]:
        return nullcontext()

    @contextmanager
    def stop_before_layer(self, layer: int) -> Iterator[None]:
        """Within the context, end the stage before `layer`. CUDA graphs ignore this.

        Validation uses this to see the hidden states after the first layers.
        """
        body = self.sglang.model.model
        group = self.sglang.pp_group
        config = self.config
        # SGLang's models store their last layer under either name.
        attribute = "end_layer" if "end_layer" in vars(body) else "_end_layer"
        original_end = getattr(body, attribute)
        setattr(body, attribute, layer)
        group.is_last_rank = False
        self.config = config._replace(last=False)
        try:
            yield
        finally:
            setattr(body, attribute, original_end)
            group.is_last_rank = config.last
            self.config = config

    def _prepare_pass(self, model_pass: SglangPass) -> PassTensors:
        """Upload a pass's index arrays, and clear the KV pages that it begins to fill."""
        state_slots = []
        if isinstance(self.kv_cache, StatefulSglangKVCache):
            state_slots = [self.kv_cache.get_state_slot(request) for request in model_pass.requests]
        tensors = PassTensors.upload(model_pass, state_slots, self._device)
        if len(tensors.new_pages):
            self.kv_cache.zero_pages(tensors.new_pages)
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
        if not self.config.first:
            # SGLang's batch needs token ids, though a later stage does not embed them.
            input_ids = torch.zeros_like(tensors.positions)
            # `hidden_states` already include the residual.
            proxy = PPProxyTensors({"hidden_states": inputs, "residual": torch.zeros_like(inputs)})
        batch = build_forward_batch(self.sglang, model_pass, tensors, input_ids, images)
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
    pooled = (row for row in set(rows.tolist()) if batch.rows[row].request in batch.pooled)
    return {row: values[rows == row] for row in pooled}
