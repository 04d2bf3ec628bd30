"""Runs batches on one GPU's shard of a stage, through SGLang's own `ModelRunner`."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import msgspec
import torch
from torch import nn

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.checkpoints import listed
from pxd.executors.protocol import ExecutorError
from pxd.executors.runner import ForwardBatch, ForwardOutput, RunnerConfig
from pxd.executors.sglang.kv_cache import SglangKVCache
from pxd.executors.sglang.passes import SglangPass, split_batch
from pxd.executors.sglang.runtime import RankSpec, open_runner
from pxd.executors.torch.ops import TorchOps
from pxd.executors.torch.tensors import from_wire, to_wire
from pxd.wire import ActivationQuant, Buffer, DType, Row, Tensor

MAX_ROWS_LOST = 0.01
"""The share of a parameter's rows that may be missing. Some are composed of several tensors."""
PROXY_TENSORS = frozenset({"hidden_states", "residual"})
TRIAL_TOKENS = 3


def load_rank(options: bytes) -> "SglangRunner":
    """Load the rank that an encoded `RankSpec` describes, for `RankGroup`."""
    return SglangRunner(msgspec.msgpack.decode(options, type=RankSpec))


class SglangRunner:
    """Implements `pxd.executors.runner.ModelRunner` for one rank."""

    def __init__(self, spec: RankSpec) -> None:
        """Raises `ExecutorError`, and whatever SGLang raises."""
        last = spec.end == spec.layers
        self._runner = runner = open_runner(spec)
        _drop_unused_lm_head(runner.model, last)
        _check_weights(runner.model)
        self._device = torch.device(runner.device)
        self._dtype: torch.dtype = runner.dtype
        self._hidden_size: int = runner.model_config.hidden_size
        self.config = RunnerConfig(
            first=spec.start == 0,
            last=last,
            vocab_size=runner.model_config.vocab_size,
            hidden_bytes=self._hidden_size * self._dtype.itemsize,
            max_model_len=runner.model_config.context_len,
        )
        self.kv_cache = SglangKVCache(runner.token_to_kv_pool, runner.max_total_num_tokens)
        self.ops = TorchOps(self._device)
        self._warm_up()

    def input_width(self, _dtype: DType) -> int:
        return self._hidden_size

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Return hidden states ``(tokens, hidden)`` in the model's dtype, or float logits
        ``(samples, vocab)``. SGLang does not expose normed hidden states, so embeddings fail."""
        inputs = from_wire(batch.inputs, batch.body, self._device)
        inputs = inputs.long() if self.config.first else inputs.to(self._dtype)
        passes = split_batch(batch, self._runner.req_to_token_pool.size)
        if self.config.last:
            outputs = [(part, self._run(part, inputs[self._indices(part)])) for part in passes]
            # Decodes are in the order of `logits_indices`.
            logits = [output for part, output in outputs if part.is_decode]
            return ForwardOutput(torch.cat(logits) if logits else None)
        shape = len(inputs), self._hidden_size
        hidden_states = torch.empty(shape, dtype=self._dtype, device=self._device)
        for part in passes:
            indices = self._indices(part)
            hidden_states[indices] = self._run(part, inputs[indices])
        return ForwardOutput(hidden_states)

    def to_wire(
        self, hidden_states: torch.Tensor, quant: ActivationQuant | None
    ) -> tuple[Tensor, Buffer]:
        """Encode float ``(tokens, hidden)``."""
        return to_wire(hidden_states, quant)

    def skip_to(self, _layer: int) -> None:
        raise ExecutorError("this executor cannot skip layers")

    def deterministic(self) -> AbstractContextManager[None]:
        return nullcontext()

    def checksums(self) -> Iterator[tuple[str, int]]:
        """None: SGLang's kernels may keep their workspaces among the parameters."""
        return iter(())

    def _indices(self, part: SglangPass) -> torch.Tensor:
        return torch.from_numpy(part.token_indices).to(self._device)

    def _run(self, part: SglangPass, inputs: torch.Tensor) -> torch.Tensor:
        """Return hidden states ``(tokens, hidden)``, or logits ``(seqs, vocab)``."""
        from sglang.srt.model_executor.forward_batch_info import PPProxyTensors

        proxy = None
        if not self.config.first:
            # `hidden_states` already include the residual.
            proxy = PPProxyTensors({"hidden_states": inputs, "residual": torch.zeros_like(inputs)})
        with torch.no_grad():
            forward_batch = self._forward_batch(part, inputs)
            output = self._runner.forward(forward_batch, pp_proxy_tensors=proxy).logits_output
        if self.config.last:
            logits: torch.Tensor = output.next_token_logits
            return logits[:, : self.config.vocab_size]
        tensors = output.tensors
        if not tensors.keys() <= PROXY_TENSORS:
            names = ", ".join(sorted(tensors.keys() - PROXY_TENSORS))
            raise ExecutorError(f"its stages pass on more than a hidden state: {names}")
        hidden: torch.Tensor = tensors["hidden_states"]
        return hidden + tensors["residual"] if "residual" in tensors else hidden

    def _forward_batch(self, part: SglangPass, inputs: torch.Tensor) -> Any:
        """SGLang's own `ForwardBatch`, made without the requests of SGLang's scheduler."""
        from sglang.srt.model_executor import forward_batch_info as info
        from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

        runner, device, count = self._runner, self._device, len(part.seq_lens)
        seq_lens = torch.from_numpy(part.seq_lens)
        if not self.config.first:
            inputs = torch.zeros(len(inputs), dtype=torch.long, device=device)
        batch = info.ForwardBatch(
            forward_mode=info.ForwardMode.DECODE if part.is_decode else info.ForwardMode.EXTEND,
            batch_size=count,
            input_ids=inputs,
            req_pool_indices=self._write_req_to_token(part),
            seq_lens=seq_lens.to(device),
            out_cache_loc=torch.from_numpy(part.slot_mapping).to(device),
            seq_lens_sum=int(part.seq_lens.sum()),
            seq_lens_cpu=seq_lens,
            orig_seq_lens=seq_lens.to(device, torch.int32),
            spec_algorithm=SpeculativeAlgorithm.NONE,
            capture_hidden_mode=info.CaptureHiddenMode.NULL,
            rids=[str(row) for row in range(count)],
            lora_ids=[None] * count,
        )
        runner.kv_index_translator.own_plan(batch).bind(batch, runner.kv_index_translator)
        batch._init_num_token_non_padded(device=device, is_draft_worker=False)
        if part.is_decode:
            batch.positions = batch.seq_lens - 1
        else:
            self._prepare_extend(batch, part)
        return batch

    def _prepare_extend(self, batch: Any, part: SglangPass) -> None:
        from sglang.srt.model_executor.forward_batch_info import compute_position

        query_lens = part.query_lens.tolist()
        prefix_lens = (part.seq_lens - part.query_lens).tolist()
        batch.extend_seq_lens = torch.tensor(query_lens, dtype=torch.int32, device=self._device)
        batch.extend_prefix_lens = torch.tensor(prefix_lens, dtype=torch.int32, device=self._device)
        batch.extend_seq_lens_cpu, batch.extend_prefix_lens_cpu = query_lens, prefix_lens
        batch.extend_num_tokens = sum(query_lens)
        batch.extend_logprob_start_lens_cpu = [0] * len(query_lens)
        batch.positions, batch.extend_start_loc = compute_position(
            self._runner.prefill_attention_backend_str,
            batch.extend_prefix_lens,
            batch.extend_seq_lens,
            sum(query_lens),
        )

    def _write_req_to_token(self, part: SglangPass) -> torch.Tensor:
        """Write the slots of all tokens to SGLang's table; returns each sequence's row in it."""
        rows, pages = part.page_tables.shape
        table = self._runner.req_to_token_pool.req_to_token
        offsets = torch.arange(BLOCK_TOKENS, dtype=torch.int32, device=self._device)
        first = torch.from_numpy(part.page_tables).to(self._device, torch.int32) * BLOCK_TOKENS
        slots = (first[:, :, None] + offsets).flatten(1)
        # The context may end within a page. Row 0 is for padding.
        width = min(pages * BLOCK_TOKENS, table.shape[1])
        table[1 : rows + 1, :width] = slots[:, :width]
        return torch.arange(1, rows + 1, device=self._device)

    def _warm_up(self) -> None:
        """Prefill and decode in the first block, which no request has yet.

        Raises `ExecutorError` unless the output has the right shape.
        """
        count = TRIAL_TOKENS
        if self.config.first:
            inputs, body = Tensor("i32", (count,)), bytes(4 * count)
        else:
            ones = torch.ones(count, self._hidden_size)
            inputs, body = Tensor("f32", tuple(ones.shape)), ones.numpy().tobytes()
        output = self.forward(ForwardBatch.build([Row(0, 0, count, 1)], [[0]], inputs, body)).values
        shape = (1, self.config.vocab_size) if self.config.last else (count, self._hidden_size)
        if tuple(output.shape) != shape:
            raise ExecutorError(f"a trial gave output of shape {tuple(output.shape)}, not {shape}")


def _drop_unused_lm_head(model: nn.Module, last: bool) -> None:
    """Drop the `lm_head` that some models make on every stage; only the last has its weights."""
    from sglang.srt.layers.utils import PPMissingLayer

    if not last and isinstance(getattr(model, "lm_head", None), nn.Module):
        model.lm_head = PPMissingLayer()


def _check_weights(model: nn.Module) -> None:
    """Raises `ExecutorError` if the checkpoint lacks tensors, whose parameters are still NaN."""
    lacking = [name for name, value in model.named_parameters() if _is_lacking(value)]
    if lacking:
        raise ExecutorError(f"the checkpoint lacks all or parts of {listed(lacking)}")


def _is_lacking(value: torch.Tensor) -> bool:
    if value.dtype not in (torch.float32, torch.bfloat16, torch.float16) or not value.numel():
        return False
    empty = torch.isnan(value) if value.ndim < 2 else torch.isnan(value).flatten(1).all(dim=1)
    # Stacked experts come from separate tensors, so not even one may be missing.
    max_lost = 0.0 if value.ndim > 2 else MAX_ROWS_LOST
    return bool(empty.float().mean() > max_lost)
