"""Runs batches on MLX, with mlx-lm's model code and caches."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.mlx.image_effects import ImageEffects
from pxd.executors.mlx.kv_cache import MlxKVCache
from pxd.executors.mlx.measure import wired_limit
from pxd.executors.mlx.mtp_head import MlxMtpHead
from pxd.executors.mlx.ops import MlxOps
from pxd.executors.mlx.passes import MIN_TOKENS, RowChunk, split_batch
from pxd.executors.mlx.request_caches import grow_by_blocks
from pxd.executors.mlx.stage import Caches, MlxStage, PartialMlxStage
from pxd.executors.mlx.state import compact, undo_token
from pxd.executors.mlx.tensors import dtype_of, from_wire, mlx_dtype, to_wire
from pxd.executors.mlx.vision_encoder import MlxVisionEncoder
from pxd.executors.runner import ForwardBatch, ForwardOutput, RunnerConfig
from pxd.planning.cost.tensors import EMBEDDING, LM_HEAD
from pxd.wire import DType

CLEAR_CACHE_STEPS = BLOCK_TOKENS
"""Caches grow this often, and MLX would keep their old arrays."""
MAX_BORROWED = 2 << 30


class MlxRunner:
    """Implements `pxd.executors.async_decode.AsyncRunner`."""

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
        """A stage that takes images has `images`, and if it is the first, an `encoder`."""
        self._images, self._encoder, self._mtp_head = images, encoder, mtp_head
        self.stage, self.kv_cache, self.ops = stage, kv_cache, MlxOps()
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
        # Whether attention keeps its scores depends on the device and the model. Until passes show
        # otherwise, take it that it does: 16 bytes for each pair and each head of 64 values.
        self._scratch_bytes = scratch_bytes
        self._max_pairs = 4 * scratch_bytes // max(1, stage.hidden_size)

    def input_width(self, dtype: DType) -> int:
        return self.stage.width(mlx_dtype(dtype), incoming=True)

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Return hidden states ``(tokens, hidden)`` or logits ``(samples, vocab)`` in the model's
        dtype. They may not be ready yet."""
        return self._run(batch, from_wire(batch.inputs, batch.body), lambda _: None)

    def forward_async(
        self, batch: ForwardBatch, tokens: mx.array, first: Sequence[mx.array]
    ) -> tuple[ForwardOutput, Callable[[], None]]:
        """Decode int32 `tokens` ``(rows,)``, which need not be ready."""
        # An array is ready when all that was started together with it is.
        mx.async_eval(tokens, *first)  # type: ignore[no-untyped-call]
        undos: list[Callable[[], None]] = []
        output = self._run(batch, tokens, lambda caches: undos.append(undo_token(caches)))

        def undo() -> None:
            for each in undos:
                each()

        return output, undo

    def _run(
        self, batch: ForwardBatch, inputs: mx.array, before_pass: Callable[[Caches], None]
    ) -> ForwardOutput:
        passes = self._passes(batch)
        if batch.images is not None and self._images is not None and self.stage.first:
            inputs = self._images.without_placeholders(inputs, batch.images)
        outputs: list[mx.array] = []
        token_indices: list[int] = []  # of the rows of `outputs`
        normed: defaultdict[int, list[mx.array]] = defaultdict(list)
        for chunks in passes:
            first, pooled = chunks[0], None
            if measured := first.end - first.start >= MIN_TOKENS and not first.sampled:
                mx.reset_peak_memory()
            encoded = self._encoder.finished if self._encoder is not None else 0
            if len(chunks) > 1:
                chunks_run, caches = self._batch_of(chunks)
                before_pass(caches)
                with self._with_images(batch, chunks_run):
                    output = self._run_decodes(inputs, chunks_run, caches)
            else:
                chunks_run, caches = chunks, self.kv_cache.caches_of(first.request)
                before_pass(caches)
                with self._with_images(batch, chunks):
                    output, pooled = self._run_alone(inputs, first, caches, batch)
                compact(caches)
            to_evaluate = [cache.state for cache in caches]
            # The logits of a prefill are never evaluated, so `lm_head` costs nothing there.
            if first.sampled or not self.stage.last:
                outputs.append(output)
                token_indices += (i for chunk in chunks_run for i in range(chunk.start, chunk.end))
                to_evaluate.append(output)
            if pooled is not None:
                normed[first.row].append(pooled)
                to_evaluate.append(pooled)
            # The sampler or `to_wire` waits for these. Decodes take little memory, unless they
            # dequantise their KV.
            is_small = first.end - first.start == 1 and not self.stage.unpack_bytes
            if first.sampled and (is_small or chunks is passes[-1]):
                mx.async_eval(to_evaluate)  # type: ignore[no-untyped-call]
            else:
                mx.eval(to_evaluate)  # which frees the activations before the next pass
                # The memory of an image that was encoded meanwhile would count, too.
                measured = measured and (self._encoder is None or self._encoder.started == encoded)
                if measured and (peak := mx.get_peak_memory() - mx.get_active_memory()) > 0:
                    fitting = first.pairs * self._scratch_bytes // peak
                    self._max_pairs = max(self._max_pairs, fitting)
        self._steps += 1
        if not passes[0][0].sampled or self._steps % CLEAR_CACHE_STEPS == 0:
            mx.clear_cache()
        values = _in_token_order(outputs, token_indices)
        if self.stage.last and values is not None and len(values) > len(batch.logits_indices):
            # Samples began within an image, which ran as a whole.
            values = values[mx.array(np.searchsorted(sorted(token_indices), batch.logits_indices))]
        if batch.for_mtp:
            return ForwardOutput(values, mtp_hidden=mx.concatenate(normed[0]) if normed else None)
        return ForwardOutput(
            values, {row: np.concatenate([*map(np.array, parts)]) for row, parts in normed.items()}
        )

    def _pairs_now(self) -> int:
        """Attention over a long context may also take half of the KV budget that is unused."""
        spec = self.kv_cache.spec
        unused = max(spec.num_blocks - sum(self.kv_cache.usage()), 0)
        borrowed = min(unused * spec.sizes.block_bytes // 2, MAX_BORROWED) if spec.sizes else 0
        return self._max_pairs + self._max_pairs * borrowed // max(self._scratch_bytes, 1)

    def _passes(self, batch: ForwardBatch) -> list[list[RowChunk]]:
        passes = split_batch(batch, self._pairs_now(), batch_decodes=self.batch_decodes)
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
        by_request = {chunk.request: chunk for chunk in decodes}
        lengths = {chunk.request: chunk.position for chunk in decodes}
        groups = self.kv_cache.group(lengths, self._weight_bytes)
        passes = []
        for group in groups:
            each = self.stage.unpack_bytes * max(lengths[request] for request in group)
            size = max(1, self._scratch_bytes // each) if each else len(group)
            chunks = [by_request[request] for request in group]
            passes += [chunks[first : first + size] for first in range(0, len(chunks), size)]
        return passes

    def _run_alone(
        self, inputs: mx.array, chunk: RowChunk, caches: Caches, batch: ForwardBatch
    ) -> tuple[mx.array, mx.array | None]:
        """Return the output ``(tokens, width)``, and float32 hidden states for pooling or MTP.

        On a CPU, MLX 0.32.4 gave the same bits for draft tokens as for single steps, in bfloat16
        and float32. Other kernels may sum in another order, which can decide a near tie.
        """
        own = inputs[chunk.start : chunk.end][None]
        grow_by_blocks(caches, chunk.end - chunk.start)
        if batch.for_mtp and self._mtp_head is not None:
            output, normed = self._mtp_head.forward_stage(self.stage, own, caches)
        elif chunk.request in batch.pooled:
            output, normed = self.stage.forward_normed(own, caches)
        else:
            return self.stage.forward(own, caches)[0], None
        return output[0], None if normed is None else normed[0].astype(mx.float32)

    def _batch_of(self, chunks: list[RowChunk]) -> tuple[list[RowChunk], Caches]:
        """Return the chunks in the order of their batch, and its caches."""
        by_request = {chunk.request: chunk for chunk in chunks}
        requests, caches = self.kv_cache.batch_of(list(by_request))
        return [by_request[request] for request in requests], caches

    def _run_decodes(self, inputs: mx.array, chunks: list[RowChunk], caches: Caches) -> mx.array:
        """Return the output ``(requests, width)``."""
        grow_by_blocks(caches, 1)
        own = inputs[mx.array([chunk.start for chunk in chunks])][:, None]
        return self.stage.forward(own, caches)[:, -1]

    to_wire = staticmethod(to_wire)

    def skip_to(self, layer: int) -> None:
        self.stage.skip_to(layer)

    def deterministic(self) -> AbstractContextManager[None]:
        return nullcontext()


def _weight_bytes(stage: MlxStage) -> int:
    """The size of the weights that a stage has read."""
    weights: dict[str, mx.array] = dict(tree_flatten(stage.model.parameters()))
    if not isinstance(stage, PartialMlxStage):
        return sum(array.nbytes for array in weights.values())
    ends = {name: each for name, each in weights.items() if not name.startswith(stage.layer_prefix)}
    embeds = stage.first or (stage.last and not any(map(LM_HEAD.search, ends)))
    loaded = [
        array
        for name, array in ends.items()
        if (embeds if EMBEDDING.search(name) else stage.last and LM_HEAD.search(name))
        or (stage.last and array.ndim == 1)
    ]
    for layer in stage.own_layers:
        loaded += dict(tree_flatten(layer.parameters())).values()
    return sum(array.nbytes for array in loaded)


def _in_token_order(outputs: list[mx.array], token_indices: list[int]) -> mx.array | None:
    if not outputs:
        return None
    joined = outputs[0] if len(outputs) == 1 else mx.concatenate(outputs)
    if token_indices == sorted(token_indices):
        return joined
    return joined[mx.array(np.argsort(token_indices))]
