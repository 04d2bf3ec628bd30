"""Runs batches on MLX, with mlx-lm's model code and caches.

mlx-lm cannot mix prefills and decodes, so a batch is split into several forward passes: one for
each prefill chunk, and one for each group of decodes. Their outputs are then put back in order.

MLX is lazy, so where arrays are evaluated decides both peak memory and waiting.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import NamedTuple

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten

from pxd.backends.mlx.attention import TILE_QUERIES, attend_within, estimate_pair_bytes
from pxd.backends.mlx.cache.kv_cache import MlxKVCache
from pxd.backends.mlx.cache.request_caches import align_growth_to_blocks
from pxd.backends.mlx.cache.state import compact_state, prepare_token_rollback
from pxd.backends.mlx.measure import wired_limit
from pxd.backends.mlx.mtp_head import MlxMtpHead
from pxd.backends.mlx.ops import MlxOps
from pxd.backends.mlx.partial_stage import PartialMlxStage
from pxd.backends.mlx.passes import RowChunk, split_batch
from pxd.backends.mlx.patches import attending_with
from pxd.backends.mlx.stage import Caches, MlxStage
from pxd.backends.mlx.tensors import from_wire, get_wire_dtype, mlx_dtype, to_wire
from pxd.backends.mlx.vision.image_hooks import ImageHooks
from pxd.backends.mlx.vision.vision_encoder import MlxVisionEncoder
from pxd.planning.cost.tensors import EMBEDDING, LM_HEAD
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import DType
from pxd.worker.runner import ForwardBatch, ForwardOutput, RunnerConfig

CLEAR_CACHE_STEPS = BLOCK_TOKENS
"""How often MLX's freed buffers are released. KV caches outgrow their arrays at this rate."""


class _PassGraph(NamedTuple):
    """A forward pass that is built, but not evaluated yet."""

    chunks: list[RowChunk]  # in the order of the rows of `output`
    caches: Caches
    output: mx.array  # hidden states or logits, (tokens, width)
    final_hidden: mx.array | None  # (tokens, hidden), if the batch needs it; see `_PassResults`


class _PassResults:
    """Collects the results of a batch's forward passes, in the order in which they ran."""

    def __init__(self) -> None:
        self.outputs: list[mx.array] = []
        self.token_indices: list[int] = []  # for each row of `outputs`, its token in the batch
        # For embedding requests and the multi-token prediction (MTP) head.
        self.final_hidden_by_row: defaultdict[int, list[mx.array]] = defaultdict(list)

    def add_output(self, chunks: list[RowChunk], output: mx.array) -> None:
        """Add a pass's output ``(tokens, width)``, whose rows are in the order of `chunks`."""
        self.outputs.append(output)
        for chunk in chunks:
            self.token_indices += range(chunk.start, chunk.end)


class MlxRunner:
    """Implements `pxd.worker.async_decode.AsyncRunner`."""

    def __init__(
        self,
        stage: MlxStage,
        dtype: mx.Dtype,
        kv_cache: MlxKVCache,
        scratch_bytes: int,
        *,
        batch_decodes: bool,
        images: ImageHooks | None = None,
        encoder: MlxVisionEncoder | None = None,
        mtp_head: MlxMtpHead | None = None,
    ) -> None:
        """Wrap a loaded stage. To take images it needs `images`, and a first stage `encoder`."""
        self._image_hooks = images
        self._mtp_head = mtp_head
        self.stage = stage
        self.kv_cache = kv_cache
        self.ops = MlxOps()
        self.config = RunnerConfig(
            first=stage.is_first,
            last=stage.is_last,
            vocab_size=stage.vocab_size,
            hidden_bytes=stage.output_width(dtype) * dtype.size,
            hidden_dtype="f32" if stage.is_first else get_wire_dtype(mx.zeros((), dtype)),
            needs_heartbeat=wired_limit() > 0,
            takes_images=images is not None,
            encode_image=encoder.encode if encoder is not None else None,
            mtp_head=mtp_head,
            keep_draft_states=self._keep_draft_states,
            pair_bytes=estimate_pair_bytes(stage, dtype),
        )
        self.batch_decodes = batch_decodes
        self._weight_bytes = _count_loaded_bytes(stage)
        self._num_steps = 0
        self._scratch_bytes = scratch_bytes
        self._draft_batch: ForwardBatch | None = None  # the latest whose states are to be kept

    def _keep_draft_states(self, batch: ForwardBatch, count: int) -> bool:
        # Other rows would need the working memory that the kept inputs take.
        can_keep = len(batch.rows) == 1 and count <= self.kv_cache.spec.capabilities.snapshots
        self._draft_batch = batch if can_keep else None
        return can_keep

    def input_width(self, dtype: DType) -> int:
        return self.stage.input_width(mlx_dtype(dtype))

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Return hidden states ``(tokens, hidden)`` or logits ``(samples, vocab)``.

        They have the model's dtype, and may not be evaluated yet.
        """
        return self._run(batch, from_wire(batch.inputs, batch.body), lambda _: None)

    def forward_async(
        self, batch: ForwardBatch, tokens: mx.array, first: Sequence[mx.array]
    ) -> tuple[ForwardOutput, Callable[[], None]]:
        """Decode int32 `tokens` ``(rows,)``, which may be lazy. Also return an undo function.

        The evaluation of `tokens` and of the arrays in `first` is started before this step's own.
        """
        # Start these separately: an array is ready only when all that were started with it are.
        mx.async_eval(tokens, *first)  # type: ignore[no-untyped-call]
        undos: list[Callable[[], None]] = []
        output = self._run(
            batch, tokens, lambda caches: undos.append(prepare_token_rollback(caches))
        )

        def undo() -> None:
            for undo_pass in undos:
                undo_pass()

        return output, undo

    def _run(
        self, batch: ForwardBatch, inputs: mx.array, before_pass: Callable[[Caches], None]
    ) -> ForwardOutput:
        """Run the batch's forward passes. `before_pass` is called with the caches of each."""
        passes = self._plan_passes(batch)
        if batch.images is not None and self._image_hooks is not None and self.stage.is_first:
            inputs = self._image_hooks.replace_image_tokens(inputs, batch.images)
        results = _PassResults()
        for chunks in passes:
            is_last_pass = chunks is passes[-1]
            self._run_pass(batch, inputs, chunks, before_pass, results, is_last_pass=is_last_pass)
        self._num_steps += 1
        had_prefill = any(chunk.is_prefill for chunks in passes for chunk in chunks)
        if had_prefill or self._num_steps % CLEAR_CACHE_STEPS == 0:
            mx.clear_cache()
        return self._assemble_output(batch, results)

    def _run_pass(
        self,
        batch: ForwardBatch,
        inputs: mx.array,
        chunks: list[RowChunk],
        before_pass: Callable[[Caches], None],
        results: _PassResults,
        *,
        is_last_pass: bool,
    ) -> None:
        """Run one chunk, or several decodes as a batch, and add the output to `results`."""
        chunk = chunks[0]  # Several chunks are all decodes of one token, so one stands for all.
        attend = partial(attend_within, self._scratch_bytes)
        with attending_with(attend) if chunk.num_tokens > TILE_QUERIES else nullcontext():
            if len(chunks) > 1:
                graph = self._build_decodes_graph(batch, inputs, chunks, before_pass)
            else:
                graph = self._build_chunk_graph(batch, inputs, chunk, before_pass)

        to_evaluate = [cache.state for cache in graph.caches]
        # The logits of a prefill are never evaluated, so `lm_head` costs nothing there.
        if chunk.needs_logits or not self.stage.is_last:
            to_evaluate.append(graph.output)
            results.add_output(graph.chunks, graph.output)
        if graph.final_hidden is not None:
            to_evaluate.append(graph.final_hidden)
            results.final_hidden_by_row[chunk.row].append(graph.final_hidden)

        if self._must_wait_for(chunk, is_last_pass=is_last_pass):
            mx.eval(to_evaluate)
        else:  # The sampler or `to_wire` waits later.
            mx.async_eval(to_evaluate)  # type: ignore[no-untyped-call]

    def _must_wait_for(self, chunk: RowChunk, *, is_last_pass: bool) -> bool:
        """Whether to wait for a chunk's pass, which frees its activations before the next one."""
        if chunk.is_prefill:
            return True
        has_few_activations = chunk.num_tokens == 1 and not self.stage.dequant_bytes_per_token
        return not (has_few_activations or is_last_pass)

    def _build_decodes_graph(
        self,
        batch: ForwardBatch,
        inputs: mx.array,
        chunks: list[RowChunk],
        before_pass: Callable[[Caches], None],
    ) -> _PassGraph:
        """Build the pass of several decodes, on their merged caches."""
        by_request = {chunk.request_id: chunk for chunk in chunks}
        request_ids, caches = self.kv_cache.merge_into_batch(list(by_request))
        chunks = [by_request[request_id] for request_id in request_ids]
        before_pass(caches)
        with self._install_image_hooks(batch, chunks):
            output = self._forward_decodes(inputs, chunks, caches)
        return _PassGraph(chunks, caches, output, final_hidden=None)

    def _build_chunk_graph(
        self,
        batch: ForwardBatch,
        inputs: mx.array,
        chunk: RowChunk,
        before_pass: Callable[[Caches], None],
    ) -> _PassGraph:
        """Build the pass of a single chunk, on its request's own caches."""
        caches = self.kv_cache.unbatch_request(chunk.request_id)
        before_pass(caches)
        keeps_states = batch is self._draft_batch and not chunk.is_prefill
        with (
            self._install_image_hooks(batch, [chunk]),
            self.kv_cache.record_draft_states(chunk.request_id) if keeps_states else nullcontext(),
        ):
            output, final_hidden = self._forward_chunk(inputs, chunk, caches, batch)
        compact_state(caches)
        return _PassGraph([chunk], caches, output, final_hidden)

    def _install_image_hooks(
        self, batch: ForwardBatch, chunks: list[RowChunk]
    ) -> AbstractContextManager[None]:
        if batch.images is None:
            return nullcontext()
        if self._image_hooks is None:
            raise ValueError("this stage does not accept images")
        return self._image_hooks.install(batch.images, chunks)

    def _forward_chunk(
        self, inputs: mx.array, chunk: RowChunk, caches: Caches, batch: ForwardBatch
    ) -> tuple[mx.array, mx.array | None]:
        """Return the output ``(tokens, width)``, and float32 hidden states for pooling or MTP.

        On a CPU, MLX 0.32.4 gave the same bits for draft tokens as for single steps, in bfloat16
        and float32. Other kernels may sum in another order, which can decide a near tie.
        """
        pass_inputs = inputs[chunk.start : chunk.end][None]
        align_growth_to_blocks(caches, chunk.num_tokens)
        if batch.for_mtp and self._mtp_head is not None:
            output, final_hidden = self._mtp_head.forward_stage(self.stage, pass_inputs, caches)
        elif chunk.request_id in batch.pooled:
            output, final_hidden = self.stage.forward_with_final_hidden(pass_inputs, caches)
        else:
            return self.stage.forward(pass_inputs, caches)[0], None
        return output[0], None if final_hidden is None else final_hidden[0].astype(mx.float32)

    def _forward_decodes(
        self, inputs: mx.array, chunks: list[RowChunk], caches: Caches
    ) -> mx.array:
        """Return the output ``(requests, width)``."""
        align_growth_to_blocks(caches, 1)
        pass_inputs = inputs[mx.array([chunk.start for chunk in chunks])][:, None]
        return self.stage.forward(pass_inputs, caches)[:, -1]

    def _assemble_output(self, batch: ForwardBatch, results: _PassResults) -> ForwardOutput:
        values = _concat_in_token_order(results.outputs, results.token_indices)
        if self.stage.is_last and values is not None and len(values) > len(batch.logits_indices):
            # A sampled token lies within an image, so the whole image got logits. Drop the extras.
            rows = np.searchsorted(sorted(results.token_indices), batch.logits_indices)
            values = values[mx.array(rows)]
        hidden_by_row = results.final_hidden_by_row
        if batch.for_mtp:  # Such a batch has only row 0.
            mtp_hidden = mx.concatenate(hidden_by_row[0]) if hidden_by_row else None
            return ForwardOutput(values, mtp_hidden=mtp_hidden)
        hidden_on_host = {
            row: np.concatenate([np.array(part) for part in parts])
            for row, parts in hidden_by_row.items()
        }
        return ForwardOutput(values, hidden_on_host)

    def _plan_passes(self, batch: ForwardBatch) -> list[list[RowChunk]]:
        passes = split_batch(batch, batch_decodes=self.batch_decodes)
        # Only the last pass can have several chunks: all decodes that may be batched.
        if len(passes[-1]) > 1:
            decodes = passes.pop()
            passes += self._group_decodes(decodes)
        return passes

    def _group_decodes(self, decodes: list[RowChunk]) -> list[list[RowChunk]]:
        """Divide decodes into passes of similar lengths, whose temporary arrays fit into scratch.

        The KV cache makes room for their padding, and dissolves the batches that this splits.
        """
        by_request = {chunk.request_id: chunk for chunk in decodes}
        lengths = {chunk.request_id: chunk.position for chunk in decodes}
        groups = self.kv_cache.plan_decode_batches(lengths, self._weight_bytes)
        # Usually 0: only quantized KV and some indexers make copies that grow with the context.
        token_bytes = self.stage.dequant_bytes_per_token
        token_bytes += getattr(self.stage.model, "decode_bytes_per_token", 0)
        passes = []
        for group in groups:
            padded_length = max(lengths[request_id] for request_id in group)
            row_bytes = token_bytes * padded_length
            max_rows = max(1, self._scratch_bytes // row_bytes) if row_bytes else len(group)
            chunks = [by_request[request_id] for request_id in group]
            passes += [
                chunks[first : first + max_rows] for first in range(0, len(chunks), max_rows)
            ]
        return passes

    to_wire = staticmethod(to_wire)

    def skip_to(self, layer: int) -> None:
        self.stage.skip_to(layer)

    def deterministic(self) -> AbstractContextManager[None]:
        return nullcontext()


def _count_loaded_bytes(stage: MlxStage) -> int:
    """Return the size of the weights that a stage has read."""
    weights: dict[str, mx.array] = dict(tree_flatten(stage.model.parameters()))
    if not isinstance(stage, PartialMlxStage):
        return sum(array.nbytes for array in weights.values())
    # Of the weights outside the layers, a partial stage reads only those that it uses.
    non_layer_weights = {
        name: array for name, array in weights.items() if not name.startswith(stage.layer_prefix)
    }
    is_tied = not any(map(LM_HEAD.search, non_layer_weights))
    loaded = []
    for name, array in non_layer_weights.items():
        if EMBEDDING.search(name):
            is_used = stage.is_first or (stage.is_last and is_tied)
        else:
            is_used = stage.is_last and LM_HEAD.search(name) is not None
        is_final_norm = stage.is_last and array.ndim == 1
        if is_used or is_final_norm:
            loaded.append(array)
    for layer in stage.active_layers:
        loaded += dict(tree_flatten(layer.parameters())).values()
    return sum(array.nbytes for array in loaded)


def _concat_in_token_order(outputs: list[mx.array], token_indices: list[int]) -> mx.array | None:
    """Concatenate the passes' outputs, with their rows sorted by `token_indices`."""
    if not outputs:
        return None
    joined = outputs[0] if len(outputs) == 1 else mx.concatenate(outputs)
    if token_indices == sorted(token_indices):
        return joined
    return joined[mx.array(np.argsort(token_indices))]
