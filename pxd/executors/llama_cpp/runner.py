"""Runs the steps of a stage as calls of `llama_decode`."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from itertools import groupby
from typing import Any

import numpy as np
from numpy.typing import NDArray

from pxd.engine.chunked_prefill import without_short_rest
from pxd.engine.scheduler_config import MAX_STEP_TOKENS
from pxd.executors.batch_images import BatchImages
from pxd.executors.llama_cpp.allocator import ContextAllocator
from pxd.executors.llama_cpp.context import Batch, Floats, LlamaContext
from pxd.executors.llama_cpp.kv_cache import SharedPrefixCache
from pxd.executors.llama_cpp.library import count_cores
from pxd.executors.llama_cpp.model import Embedding
from pxd.executors.llama_cpp.mtp_head import LlamaMtpHead
from pxd.executors.llama_cpp.sizes import max_batch
from pxd.executors.model_files import check_skip
from pxd.executors.numpy_ops import NumpyOps
from pxd.executors.protocol import CacheTarget
from pxd.executors.runner import EncodeImage, ForwardBatch, ForwardOutput, RunnerConfig
from pxd.executors.threads import ThreadCount, adapted
from pxd.models.gguf.projector import Projector
from pxd.weights.dtypes import to_float32
from pxd.wire import Buffer, DType, Row, Tensor

_DTYPES = {"i32": "<i4", "f32": "<f4", "f16": "<f2", "bf16": "<u2"}


class LlamaRunner:
    """Implements `pxd.executors.runner.ModelRunner`. Hidden states and logits are float32 on the
    host, so a split model gives the tokens of the whole file."""

    def __init__(
        self,
        allocator: ContextAllocator,
        target: CacheTarget,
        layers: range,
        *,
        last: bool,
        embedding: Embedding | None,
        projector: Projector | None,
        encode_image: EncodeImage | None,
        mtp_head: LlamaMtpHead | None,
    ) -> None:
        """Allocate the KV cache.

        Args:
            embedding: For a first stage whose model was loaded without the vocabulary.
            projector: If given, the stage takes images.
        """
        self._allocator = allocator
        self.kv_cache = allocator.allocate(target)
        self.ops = NumpyOps()
        self._layers, self._embedding, self._mtp_head = layers, embedding, mtp_head
        model = self._context.model
        self._threads = ThreadCount(count_cores()).half()
        self._has_grids, first = projector is not None and projector.mrope, layers.start == 0
        ports = self._context.ports
        self._input_width = ports.input.width if ports.input else model.hidden_size
        output_width = ports.output.width if ports.output else self._input_width
        self.config = RunnerConfig(
            first=first,
            last=last,
            vocab_size=(embedding or model).vocab_size,
            hidden_bytes=4 * output_width,
            takes_images=projector is not None,
            encode_image=encode_image,
            step_tokens=MAX_STEP_TOKENS if first and last else max_batch(),
            mtp_head=mtp_head,
            keep_draft_states=self._keep_draft_states,
            rebuild_cache=self._rebuild_cache,
        )

    @property
    def _context(self) -> LlamaContext:
        return self.kv_cache.context

    def _rebuild_cache(self, target: CacheTarget) -> None:
        self._context.close()  # There may be no memory for two.
        self.kv_cache = self._allocator.allocate(target)

    def input_width(self, _dtype: DType) -> int:
        return self._input_width

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Return float32 hidden states ``(tokens, hidden)`` or logits ``(samples, vocab)``."""
        cache, context = self.kv_cache, self._context
        inputs = from_wire(batch.inputs, batch.body)
        positions = batch.positions.astype(np.int32)
        numbers = np.array([cache.sequence_of(row.request) for row in batch.rows], np.int32)
        sequences, outputs = numbers[batch.row_indices], np.zeros(len(inputs), bool)
        outputs[batch.logits_indices] = True
        results: list[Floats] = []
        normed: dict[int, list[Floats]] = {}
        hidden: list[Floats] = []
        calls = list(self._calls(batch))
        with adapted(self._threads, self._set_threads):
            for part, pooled_row in calls:
                given = inputs[part] if self._embedding is None else self._embedding(inputs[part])
                call = Batch(given, positions[part], sequences[part], outputs[part])
                if self._has_grids:
                    call = call._replace(rope=np.tile(call.positions, (3, 1)))
                if batch.images is not None:
                    call = _with_images(call, part, batch.images)
                if pooled_row is None:
                    results.append(context.decode(call, copy=len(calls) > 1))
                else:
                    logits, states = context.decode_normed(call)
                    results.append(logits)
                    normed.setdefault(pooled_row, []).append(states)
                if batch.for_mtp:
                    hidden.append(context.mtp_hidden(len(call.inputs)))
        values = results[0] if len(results) == 1 else np.concatenate(results)
        pooled = {row: np.concatenate(parts) for row, parts in normed.items()}
        return ForwardOutput(values, pooled, np.concatenate(hidden) if hidden else None)

    def _set_threads(self, count: int) -> None:
        for context in filter(None, (self._context, self._mtp_head)):
            context.set_threads(count)

    def _keep_draft_states(self, batch: ForwardBatch, count: int) -> bool:
        assert isinstance(self.kv_cache, SharedPrefixCache), "only that one takes draft tokens"
        return self.kv_cache.keep_draft_states(count, is_one_call=len([*self._calls(batch)]) == 1)

    def _calls(self, batch: ForwardBatch) -> Iterator[tuple[slice, int | None]]:
        """Divide a step's tokens among calls, each with the row that it pools, if any.

        Rows share a call if they fit. With state, only decodes do: llama.cpp would reorder others.
        An image's tokens have calls of their own.
        """
        size, last = self._context.size, self.config.last
        start = end = num_outputs = 0
        requests: set[int] = set()
        is_open = False
        for index, row, is_image in _runs(batch):
            is_pooled = last and row.request in batch.pooled
            outputs = row.count if is_pooled else row.num_samples * last
            limit = size.outputs if outputs > size.outputs else size.batch
            alone = is_pooled or is_image
            shares = not alone and (row.count == 1 or not self._context.model.is_recurrent)
            fits = end - start + row.count <= size.batch and num_outputs + outputs <= size.outputs
            if not (is_open and shares and fits and row.request not in requests):
                if end > start:
                    yield slice(start, end), None
                start, num_outputs, requests = end, 0, set()
            end, num_outputs, is_open = end + row.count, num_outputs + outputs, shares
            requests.add(row.request)
            if is_pooled or row.count > limit:
                while start < end:
                    count = without_short_rest(min(limit, end - start), end - start)
                    yield slice(start, start + count), index if is_pooled else None
                    start += count
                is_open = False
        if end > start:
            yield slice(start, end), None

    def to_wire(self, hidden_states: Floats) -> tuple[Tensor, Buffer]:
        return Tensor("f32", hidden_states.shape), hidden_states.data.cast("B")

    def skip_to(self, layer: int) -> None:
        check_skip((), self._layers.start, self._layers.stop, layer)

    def deterministic(self) -> AbstractContextManager[None]:
        return self._threads.fixed()


def _runs(batch: ForwardBatch) -> Iterator[tuple[int, Row, bool]]:
    """The rows, cut where images begin and end: each with its index, and whether it is an image."""
    if batch.images is None:
        yield from ((index, row, False) for index, row in enumerate(batch.rows))
        return
    in_image = np.isin(np.arange(len(batch.positions)), batch.images.indices)
    for index, row in enumerate(batch.rows):
        start, end = batch.query_start_loc[index : index + 2]
        left = row.count
        for is_image, run in groupby(in_image[start:end].tolist()):
            count = len(list(run))
            position, left = row.position + row.count - left, left - count
            samples = min(count, max(0, row.num_samples - left))
            yield index, Row(row.request, position, count, samples), is_image


def _with_images(call: Batch, part: slice, images: BatchImages) -> Batch:
    """Change the call of the tokens `part`, of which all or none belong to an image."""
    low, high = np.searchsorted(images.indices, (part.start, part.stop))
    if images.rope_positions is not None:
        call = call._replace(rope=images.rope_positions[:, part].astype(np.int32))
    if high > low and images.embeddings is not None:
        embeddings = np.concatenate(images.embeddings[:, low:high], axis=1)
        call = call._replace(inputs=embeddings, is_image=True)
    if high > low and images.attention_ends is not None:
        if images.attention_ends[part.start] != call.positions[-1]:
            raise RuntimeError("the tokens of an image do not fit into one call of llama.cpp")
        call = call._replace(causal=False)
    return call


def from_wire(tensor: Tensor, body: Buffer) -> NDArray[Any]:
    """Token ids as int32, and hidden states as float32."""
    values = np.frombuffer(body, _DTYPES[tensor.dtype]).reshape(tensor.shape)
    return values if tensor.dtype in ("i32", "f32") else to_float32(values)
