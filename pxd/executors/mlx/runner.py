"""Runs batches on MLX, with mlx-lm's model code and caches.

A batch is split into forward *passes* (`passes.py`): one for each *chunk* of a request's tokens, or
one for many decodes together. `_run` runs them, and puts their outputs back in the batch's order.

MLX is lazy, so where arrays are evaluated decides both peak memory and waiting. Attention's
temporary memory (*scratch*) grows with a chunk's query-key *pairs*. The limit on those starts low,
and rises as prefills show how much memory they really take.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten

from pxd.executors.mlx.cache.kv_cache import MlxKVCache
from pxd.executors.mlx.cache.request_caches import grow_by_blocks
from pxd.executors.mlx.cache.state import compact, undo_token
from pxd.executors.mlx.measure import wired_limit
from pxd.executors.mlx.mtp_head import MlxMtpHead
from pxd.executors.mlx.ops import MlxOps
from pxd.executors.mlx.passes import MIN_TOKENS, RowChunk, split_batch
from pxd.executors.mlx.stage import Caches, MlxStage, PartialMlxStage
from pxd.executors.mlx.tensors import dtype_of, from_wire, mlx_dtype, to_wire
from pxd.executors.mlx.vision.image_effects import ImageEffects
from pxd.executors.mlx.vision.vision_encoder import MlxVisionEncoder
from pxd.executors.runner import ForwardBatch, ForwardOutput, RunnerConfig
from pxd.planning.cost.tensors import EMBEDDING, LM_HEAD
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import DType

CLEAR_CACHE_STEPS = BLOCK_TOKENS
"""How often MLX's freed buffers are released. KV caches outgrow their arrays at this rate."""
MAX_BORROWED = 2 << 30
"""The max bytes that attention may borrow from the unused KV budget."""


class MlxRunner:
    """Implements `pxd.executors.worker.async_decode.AsyncRunner`."""

    def __init__(
        self,
        stage: MlxStage,
        dtype: mx.Dtype,
        kv_cache: MlxKVCache,
        scratch_bytes: int,
        *,
        batch_decodes: bool,
        images: ImageEffects | None = None,
        encoder: MlxVisionEncoder | None = None,
        mtp_head: MlxMtpHead | None = None,
    ) -> None:
        """Wrap a loaded stage. To take images it needs `images`, and a first stage `encoder`."""
        self._images = images
        self._encoder = encoder
        self._mtp_head = mtp_head
        self.stage = stage
        self.kv_cache = kv_cache
        self.ops = MlxOps()
        self.config = RunnerConfig(
            first=stage.first,
            last=stage.last,
            vocab_size=stage.vocab_size,
            hidden_bytes=stage.width(dtype, incoming=False) * dtype.size,
            hidden_dtype="f32" if stage.first else dtype_of(mx.zeros((), dtype)),
            needs_heartbeat=wired_limit() > 0,
            takes_images=images is not None,
            encode_image=encoder.encode if encoder is not None else None,
            mtp_head=mtp_head,
        )
        self.batch_decodes = batch_decodes
        self._weight_bytes = _weight_bytes(stage)
        self._steps = 0
        self._scratch_bytes = scratch_bytes
        # Whether attention keeps its scores depends on the device and the model. Until passes show
        # otherwise, assume that it does: 16 bytes for each query-key pair and head of 64 values.
        # That makes hidden_size / 4 bytes per pair.
        self._max_pairs = 4 * scratch_bytes // max(1, stage.hidden_size)

    def input_width(self, dtype: DType) -> int:
        return self.stage.width(mlx_dtype(dtype), incoming=True)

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
        output = self._run(batch, tokens, lambda caches: undos.append(undo_token(caches)))

        def undo() -> None:
            for undo_pass in undos:
                undo_pass()

        return output, undo

    def _run(
        self, batch: ForwardBatch, inputs: mx.array, before_pass: Callable[[Caches], None]
    ) -> ForwardOutput:
        """Run the batch's forward passes. `before_pass` is called with the caches of each."""
        passes = self._passes(batch)
        if batch.images is not None and self._images is not None and self.stage.first:
            inputs = self._images.without_placeholders(inputs, batch.images)
        outputs: list[mx.array] = []
        token_indices: list[int] = []  # of the rows of `outputs`
        # The final hidden states, for embedding requests and the multi-token prediction (MTP) head.
        normed_by_row: defaultdict[int, list[mx.array]] = defaultdict(list)
        for chunks in passes:
            first_chunk = chunks[0]
            pass_normed = None
            num_tokens = first_chunk.end - first_chunk.start
            measures_memory = num_tokens >= MIN_TOKENS and not first_chunk.sampled
            if measures_memory:
                mx.reset_peak_memory()
            num_encoded = self._encoder.finished if self._encoder is not None else 0
            if len(chunks) > 1:
                chunks_run, caches = self._merge_into_batch(chunks)
                before_pass(caches)
                with self._with_images(batch, chunks_run):
                    output = self._run_decodes(inputs, chunks_run, caches)
            else:
                chunks_run = chunks
                caches = self.kv_cache.caches_of(first_chunk.request)
                before_pass(caches)
                with self._with_images(batch, chunks):
                    output, pass_normed = self._run_alone(inputs, first_chunk, caches, batch)
                compact(caches)
            to_evaluate = [cache.state for cache in caches]
            # The logits of a prefill are never evaluated, so `lm_head` costs nothing there.
            if first_chunk.sampled or not self.stage.last:
                outputs.append(output)
                token_indices += (i for chunk in chunks_run for i in range(chunk.start, chunk.end))
                to_evaluate.append(output)
            if pass_normed is not None:
                normed_by_row[first_chunk.row].append(pass_normed)
                to_evaluate.append(pass_normed)
            # The sampler or `to_wire` waits for these. Decodes take little memory, unless they
            # dequantize their KV.
            is_small = num_tokens == 1 and not self.stage.unpack_bytes
            if first_chunk.sampled and (is_small or chunks is passes[-1]):
                mx.async_eval(to_evaluate)  # type: ignore[no-untyped-call]
            else:
                mx.eval(to_evaluate)  # which frees the activations before the next pass
                # The memory of an image that was encoded meanwhile would count, too.
                encoder_was_idle = self._encoder is None or self._encoder.started == num_encoded
                if measures_memory and encoder_was_idle:
                    self._update_max_pairs(first_chunk)
        self._steps += 1
        had_prefill = not passes[0][0].sampled  # Prefills come first.
        if had_prefill or self._steps % CLEAR_CACHE_STEPS == 0:
            mx.clear_cache()
        values = _in_token_order(outputs, token_indices)
        if self.stage.last and values is not None and len(values) > len(batch.logits_indices):
            # Samples began within an image, which ran as a whole.
            values = values[mx.array(np.searchsorted(sorted(token_indices), batch.logits_indices))]
        if batch.for_mtp:  # Such a batch has only row 0.
            return ForwardOutput(
                values, mtp_hidden=mx.concatenate(normed_by_row[0]) if normed_by_row else None
            )
        return ForwardOutput(
            values,
            {row: np.concatenate([*map(np.array, parts)]) for row, parts in normed_by_row.items()},
        )

    def _update_max_pairs(self, chunk: RowChunk) -> None:
        """Allow larger chunks, if the peak memory of the one that has just run leaves room."""
        peak_bytes = mx.get_peak_memory() - mx.get_active_memory()
        if peak_bytes > 0:
            fitting_pairs = chunk.pairs * self._scratch_bytes // peak_bytes
            self._max_pairs = max(self._max_pairs, fitting_pairs)

    def _pairs_now(self) -> int:
        """Return the max query-key pairs of a pass, which may borrow half of the unused KV."""
        spec = self.kv_cache.spec
        unused_blocks = max(spec.num_blocks - sum(self.kv_cache.usage()), 0)
        borrowed_bytes = (
            min(unused_blocks * spec.sizes.block_bytes // 2, MAX_BORROWED) if spec.sizes else 0
        )
        return self._max_pairs + self._max_pairs * borrowed_bytes // max(self._scratch_bytes, 1)

    def _passes(self, batch: ForwardBatch) -> list[list[RowChunk]]:
        passes = split_batch(batch, self._pairs_now(), batch_decodes=self.batch_decodes)
        # Only the last pass can have several chunks: all decodes that may be batched.
        if len(passes[-1]) > 1:
            passes[-1:] = self._grouped(passes[-1])
        return passes

    def _with_images(
        self, batch: ForwardBatch, chunks: list[RowChunk]
    ) -> AbstractContextManager[None]:
        if batch.images is None:
            return nullcontext()
        if self._images is None:
            raise ValueError("this stage does not accept images")
        return self._images.applied(batch.images, chunks)

    def _grouped(self, decodes: list[RowChunk]) -> list[list[RowChunk]]:
        """Divide decodes into passes of similar lengths, whose dequantized KV fits into scratch."""
        by_request = {chunk.request: chunk for chunk in decodes}
        lengths = {chunk.request: chunk.position for chunk in decodes}
        groups = self.kv_cache.group(lengths, self._weight_bytes)
        passes = []
        for group in groups:
            # 0 unless the KV is quantized.
            row_bytes = self.stage.unpack_bytes * max(lengths[request] for request in group)
            max_rows = max(1, self._scratch_bytes // row_bytes) if row_bytes else len(group)
            chunks = [by_request[request] for request in group]
            passes += [
                chunks[first : first + max_rows] for first in range(0, len(chunks), max_rows)
            ]
        return passes

    def _run_alone(
        self, inputs: mx.array, chunk: RowChunk, caches: Caches, batch: ForwardBatch
    ) -> tuple[mx.array, mx.array | None]:
        """Return the output ``(tokens, width)``, and float32 hidden states for pooling or MTP.

        On a CPU, MLX 0.32.4 gave the same bits for draft tokens as for single steps, in bfloat16
        and float32. Other kernels may sum in another order, which can decide a near tie.
        """
        pass_inputs = inputs[chunk.start : chunk.end][None]
        grow_by_blocks(caches, chunk.end - chunk.start)
        if batch.for_mtp and self._mtp_head is not None:
            output, normed = self._mtp_head.forward_stage(self.stage, pass_inputs, caches)
        elif chunk.request in batch.pooled:
            output, normed = self.stage.forward_normed(pass_inputs, caches)
        else:
            return self.stage.forward(pass_inputs, caches)[0], None
        return output[0], None if normed is None else normed[0].astype(mx.float32)

    def _merge_into_batch(self, chunks: list[RowChunk]) -> tuple[list[RowChunk], Caches]:
        """Return the chunks in the order of their batch, and its caches."""
        by_request = {chunk.request: chunk for chunk in chunks}
        requests, caches = self.kv_cache.merge_into_batch(list(by_request))
        return [by_request[request] for request in requests], caches

    def _run_decodes(self, inputs: mx.array, chunks: list[RowChunk], caches: Caches) -> mx.array:
        """Return the output ``(requests, width)``."""
        grow_by_blocks(caches, 1)
        pass_inputs = inputs[mx.array([chunk.start for chunk in chunks])][:, None]
        return self.stage.forward(pass_inputs, caches)[:, -1]

    to_wire = staticmethod(to_wire)

    def skip_to(self, layer: int) -> None:
        self.stage.skip_to(layer)

    def deterministic(self) -> AbstractContextManager[None]:
        return nullcontext()


def _weight_bytes(stage: MlxStage) -> int:
    """Return the size of the weights that a stage has read."""
    weights: dict[str, mx.array] = dict(tree_flatten(stage.model.parameters()))
    if not isinstance(stage, PartialMlxStage):
        return sum(array.nbytes for array in weights.values())
    # Of the weights outside the layers, a partial stage reads only those that it uses.
    ends = {
        name: array for name, array in weights.items() if not name.startswith(stage.layer_prefix)
    }
    is_tied = not any(map(LM_HEAD.search, ends))
    loaded = []
    for name, array in ends.items():
        if EMBEDDING.search(name):
            is_used = stage.first or (stage.last and is_tied)
        else:
            is_used = stage.last and LM_HEAD.search(name) is not None
        is_final_norm = stage.last and array.ndim == 1
        if is_used or is_final_norm:
            loaded.append(array)
    for layer in stage.own_layers:
        loaded += dict(tree_flatten(layer.parameters())).values()
    return sum(array.nbytes for array in loaded)


def _in_token_order(outputs: list[mx.array], token_indices: list[int]) -> mx.array | None:
    """Concatenate the passes' outputs, with their rows sorted by `token_indices`."""
    if not outputs:
        return None
    joined = outputs[0] if len(outputs) == 1 else mx.concatenate(outputs)
    if token_indices == sorted(token_indices):
        return joined
    return joined[mx.array(np.argsort(token_indices))]
