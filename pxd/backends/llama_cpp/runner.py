"""Runs the steps of a stage as calls of `llama_decode`.

A *step* is one batch from the scheduler, and a *row* is one request's consecutive tokens in it. One
*call* takes a limited number of tokens and outputs, so a step may need several. A *pooled* row
belongs to an embedding request, which needs the final hidden state of each of its tokens.

For a call of several requests, llama.cpp lines up their recurrent states, and moves others aside
without their snapshots. A rollback would then fail, or silently give a wrong state. So no such call
may run between a request's draft tokens and their rollback. llama.cpp 1.1 may have fixed that:
https://github.com/ggml-org/llama.cpp/issues/31656
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.backends.llama_cpp.allocator import ContextAllocator
from pxd.backends.llama_cpp.context import Batch, ContextSize, Floats, LlamaContext
from pxd.backends.llama_cpp.draft_model import DraftHead, DraftModel
from pxd.backends.llama_cpp.graph_cut import row_width
from pxd.backends.llama_cpp.library import count_cores, find_gpus, has_dedicated_vram
from pxd.backends.llama_cpp.model import Embedding
from pxd.backends.llama_cpp.mtp_head import LlamaMtpHead
from pxd.backends.llama_cpp.sizes import max_batch
from pxd.backends.llama_cpp.step_results import StepResults
from pxd.executors.protocol import CacheTarget
from pxd.models.formats.dtypes import to_float32
from pxd.models.gguf.projector import Projector
from pxd.scheduler.chunked_prefill import avoid_short_tail
from pxd.scheduler.scheduler_config import MAX_STEP_TOKENS
from pxd.wire import Buffer, DType, Row, Step, Tensor
from pxd.worker.batch_images import BatchImages
from pxd.worker.checks.fast_paths import record_fast_path
from pxd.worker.loading.model_files import check_skip
from pxd.worker.loading.threads import ThreadCount, adaptive_threads
from pxd.worker.runner import EncodeImage, ForwardBatch, ForwardOutput, RunnerConfig
from pxd.worker.sampling.numpy_ops import NumpyOps

_DTYPES = {"i32": "<i4", "f32": "<f4", "f16": "<f2", "bf16": "<u2"}  # NumPy has no bfloat16.
_NO_INPUTS = np.empty(0, np.int32)


class _DecodeCall(NamedTuple):
    """The part of a step that one `llama_decode` computes."""

    tokens: slice  # of the step's tokens
    pooled_row: int | None = None  # the row's index, if the tokens are of an embedding request


@dataclass(slots=True)
class _RowGroup:
    """Consecutive rows that can run together."""

    is_shareable: bool  # whether further rows may join
    pooled_row: int | None  # as in `_DecodeCall`
    row_tokens: int | None  # the length of all its rows, if they must be equally long
    num_tokens: int = 0
    num_outputs: int = 0
    request_ids: set[int] = field(default_factory=set)

    def can_add(self, row: Row, num_outputs: int, limits: ContextSize) -> bool:
        return (
            self.is_shareable
            and self.row_tokens in (None, row.num_tokens)
            and row.request_id not in self.request_ids
            and self.num_tokens + row.num_tokens <= limits.batch
            and self.num_outputs + num_outputs <= limits.outputs
        )

    def add(self, row: Row, num_outputs: int) -> None:
        self.num_tokens += row.num_tokens
        self.num_outputs += num_outputs
        self.request_ids.add(row.request_id)


class LlamaRunner:
    """Implements `pxd.worker.runner.ModelRunner`.

    Hidden states and logits are float32 on the host, so splitting a model changes no token.
    """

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
        drafter: DraftModel | None,
    ) -> None:
        """Allocate the KV cache.

        Args:
            embedding: For a first stage whose model was loaded without its embedding table.
            projector: If given, the stage takes images.
            drafter: In place of `mtp_head`. It is loaded with each cache that leaves room for it.
        """
        self._allocator = allocator
        self.kv_cache = allocator.allocate(target)
        self.ops = NumpyOps()
        self._layers = layers
        self._embedding = embedding
        self._mtp_head: DraftHead | None = mtp_head
        self._drafter = drafter
        self._prepared: tuple[ForwardBatch, list[tuple[_DecodeCall, Batch]]] | None = None
        model = self._context.model
        self._threads = ThreadCount(count_cores())
        self._has_mrope = projector is not None and projector.uses_mrope
        first = layers.start == 0
        part = self._context.part
        output_width = row_width(part.outputs) if part and not last else self._context.input_width
        self.config = RunnerConfig(
            first=first,
            last=last,
            vocab_size=model.vocab_size,
            hidden_bytes=4 * output_width,  # per token, in float32
            has_gpu=bool(find_gpus()),
            finds_candidates=self._context.finds_candidates,
            takes_images=projector is not None,
            encode_image=encode_image,
            step_tokens=MAX_STEP_TOKENS if first and last else max_batch(),
            mtp_head=mtp_head,
            keep_draft_states=self._keep_draft_states,
            spares_draft_states=self._spares_draft_states,
            rebuild_cache=self._rebuild_cache,
            prepare=self._prepare,
        )
        self._finish_allocating()

    @property
    def _context(self) -> LlamaContext:
        return self.kv_cache.context

    def _rebuild_cache(self, target: CacheTarget) -> None:
        if self._drafter is not None:
            self._set_head(None)
        self._context.close()  # There may be no memory for two.
        self.kv_cache = self._allocator.allocate(target)
        self._finish_allocating()

    def _finish_allocating(self) -> None:
        """Take the memory that goes with a new context, so that no step has to."""
        self._allocate_state_copies()
        self._load_drafter()  # The hidden states that it asks for are outputs, too.
        if self.config.last and has_dedicated_vram():
            self._context.reserve_outputs()

    def _allocate_state_copies(self) -> None:
        """Take the memory of `Layout.state_copies` now, by saving the state after one token.

        llama.cpp would allocate it in the middle of an answer, and abort if it is gone by then.
        """
        for sequence in range(self.kv_cache.spec.built.layout.state_copies):
            with adaptive_threads(self._threads, self._set_threads):
                self._context.decode_dummy_token(sequence)
            self._context.save(sequence, state_only=True, on_device=True)
            self._context.remove(sequence)

    def _load_drafter(self) -> None:
        if self._drafter is None:
            return
        if self.kv_cache.spec.built.layout.draft_bytes:
            self._set_head(self._drafter.load(self._context))
        else:
            record_fast_path("mtp", "the context leaves no memory for its drafter")

    def _set_head(self, head: DraftHead | None) -> None:
        self._mtp_head = head
        self.config = self.config._replace(mtp_head=head)

    def input_width(self, _dtype: DType) -> int:
        return self._context.input_width

    def _prepare(self, batch: ForwardBatch) -> None:
        self._prepared = batch, self._lay_out_calls(batch)

    def _lay_out_calls(self, batch: ForwardBatch) -> list[tuple[_DecodeCall, Batch]]:
        """Return the calls of a batch, without their inputs."""
        positions = batch.positions.astype(np.int32)
        row_sequences = [self.kv_cache.sequence_of(row.request_id) for row in batch.rows]
        sequences = np.array(row_sequences, np.int32)[batch.row_indices]
        outputs = np.zeros(len(positions), bool)
        if self.config.last:
            outputs[batch.logits_indices] = True
        calls = []
        for part in self._split_into_calls(batch):
            own = part.tokens
            # For text, M-RoPE's time, row and column all equal the position.
            rope = np.tile(positions[own], (3, 1)) if self._has_mrope else None
            calls.append(
                (part, Batch(_NO_INPUTS, positions[own], sequences[own], outputs[own], rope))
            )
        return calls

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Return float32 hidden states ``(tokens, hidden)`` or logits ``(samples, vocab)``."""
        context = self._context
        prepared, self._prepared = self._prepared, None
        calls = prepared[1] if prepared and prepared[0] is batch else self._lay_out_calls(batch)
        inputs = from_wire(batch.inputs, batch.body)
        results = StepResults(batch.find_undecided)
        hidden_states = None
        if not self.config.last:
            hidden_states = np.empty((len(inputs), self.config.hidden_bytes // 4), np.float32)
        normed_by_row: dict[int, list[Floats]] = {}
        mtp_hidden: list[Floats] = []
        with adaptive_threads(self._threads, self._set_threads):
            for number, ((token_slice, pooled_row), call) in enumerate(calls, 1):
                call.inputs = inputs[token_slice]
                if self._embedding is not None:
                    call.token_ids = call.inputs
                    call.inputs = self._embedding(call.token_ids)
                if batch.images is not None:
                    _apply_images(call, token_slice, batch.images)
                if number == len(calls):
                    call.meanwhile = batch.meanwhile
                if number > 1:
                    results.detach()  # The call overwrites llama.cpp's logits.
                if hidden_states is not None:
                    call.out = hidden_states[token_slice]
                    context.decode(call)
                elif pooled_row is not None:
                    logits, states = context.decode_normed(call)
                    results.add(logits)
                    normed_by_row.setdefault(pooled_row, []).append(states)
                elif batch.find_undecided is not None:
                    results.add(context.decode_for_sampling(call))
                else:
                    results.add(context.decode(call, copy=False))
                if batch.for_mtp:
                    mtp_hidden.append(context.mtp_hidden(len(call.inputs)))
        values = results.join() if hidden_states is None else hidden_states
        pooled = {row: np.concatenate(parts) for row, parts in normed_by_row.items()}
        return ForwardOutput(values, pooled, np.concatenate(mtp_hidden) if mtp_hidden else None)

    def _set_threads(self, count: int) -> None:
        for context in filter(None, (self._context, self._mtp_head)):
            context.set_threads(count)

    def _keep_draft_states(self, batch: ForwardBatch, count: int) -> bool:
        """Return whether llama.cpp itself can roll back `count` draft tokens of `batch`."""
        num_calls = len(list(self._split_into_calls(batch)))
        return self.kv_cache.keep_draft_states(count, is_one_call=num_calls == 1)

    def _spares_draft_states(self, step: Step) -> bool:
        # A store may park a running sequence, and any call reuses the cells that a window has left.
        if step.store is not None or self._context.model.window:
            return False
        return sum(map(self._can_share_call, step.rows)) <= 1

    def _split_into_calls(self, batch: ForwardBatch) -> Iterator[_DecodeCall]:
        """Yield a call for each group of rows, or several for a row that is too long for one."""
        limits = self._context.size
        start = 0
        for group in self._group_rows(batch):
            # Only a group of one row can exceed a limit. If it has too many outputs, assume that
            # each token is one.
            max_tokens = limits.outputs if group.num_outputs > limits.outputs else limits.batch
            end = start + group.num_tokens
            while start < end:
                count = avoid_short_tail(min(max_tokens, end - start), end - start)
                yield _DecodeCall(slice(start, start + count), group.pooled_row)
                start += count

    def _group_rows(self, batch: ForwardBatch) -> list[_RowGroup]:
        """Pack consecutive rows into groups, greedily. Images and pooled rows stay alone."""
        limits = self._context.size
        is_last = self.config.last
        is_recurrent = self._context.model.is_recurrent
        needs_snapshots = False  # of an earlier group
        groups: list[_RowGroup] = []
        for index, row, is_image in _split_at_images(batch):
            is_pooled = is_last and row.request_id in batch.pooled
            num_outputs = 0
            if is_last:
                num_outputs = row.num_tokens if is_pooled else row.num_samples
            is_shareable = self._can_share_call(batch.rows[index]) and not (is_pooled or is_image)
            may_join = is_shareable and index not in batch.pass_starts
            if not (may_join and groups and groups[-1].can_add(row, num_outputs, limits)):
                group = _RowGroup(
                    is_shareable and not needs_snapshots,
                    pooled_row=index if is_pooled else None,
                    row_tokens=row.num_tokens if is_recurrent else None,
                )
                groups.append(group)
            groups[-1].add(row, num_outputs)
            needs_snapshots |= is_recurrent and row.num_samples > 1
        return groups

    def _can_share_call(self, row: Row) -> bool:
        """Whether llama.cpp would run the row in one graph with others, and in their order."""
        if not self._context.size.is_unified:
            return False  # It batches only rows of equal length, with consecutive sequence ids.
        if not self._context.model.is_recurrent:
            return True
        # With recurrent state, llama.cpp reorders rows of unequal length, so only decodes share.
        # Without any attention, it batches only consecutive sequence ids.
        return self._context.has_attention and row.num_tokens == row.num_samples

    def to_wire(self, hidden_states: Floats) -> tuple[Tensor, Buffer]:
        return Tensor("f32", hidden_states.shape), hidden_states.data.cast("B")

    def skip_to(self, layer: int) -> None:
        """Raise `ExecutorError` for any layer but the first: llama.cpp cannot skip layers."""
        check_skip((), self._layers.start, self._layers.stop, layer)

    def deterministic(self) -> AbstractContextManager[None]:
        return self._threads.fixed()


def _split_at_images(batch: ForwardBatch) -> Iterator[tuple[int, Row, bool]]:
    """Cut the rows where images begin and end. Yield (row index, piece, whether it is an image)."""
    if batch.images is None:
        yield from ((index, row, False) for index, row in enumerate(batch.rows))
        return
    in_image = np.isin(np.arange(len(batch.positions)), batch.images.indices)
    for index, row in enumerate(batch.rows):
        start, end = batch.query_start_loc[index : index + 2]
        num_left = row.num_tokens
        for is_image, run in groupby(in_image[start:end].tolist()):
            count = len(list(run))
            position = row.position + row.num_tokens - num_left
            num_left -= count
            # A row's samples are at its end, so the pieces after this one take theirs first.
            num_samples = min(count, max(0, row.num_samples - num_left))
            yield index, Row(row.request_id, position, count, num_samples), is_image


def _apply_images(call: Batch, part: slice, images: BatchImages) -> None:
    """Apply `images` to the call of the tokens `part`, which are all text or all image."""
    # The call has the image tokens [low, high), counted among those of the whole step.
    low, high = np.searchsorted(images.indices, (part.start, part.stop))
    if images.rope_positions is not None:
        call.rope = images.rope_positions[:, part].astype(np.int32)
    is_image = high > low
    if is_image and images.embeddings is not None:
        # (layers, tokens, hidden) -> (tokens, layers * hidden)
        call.inputs = np.concatenate(images.embeddings[:, low:high], axis=1)
        call.is_image = True
    # The image's tokens attend to each other in both directions, so the call must have them all.
    if is_image and images.attention_ends is not None:
        if images.attention_ends[part.start] != call.positions[-1]:
            raise RuntimeError("the tokens of an image do not fit into one call of llama.cpp")
        call.causal = False


def from_wire(tensor: Tensor, body: Buffer) -> NDArray[Any]:
    """Decode token ids as int32, or hidden states as float32."""
    values = np.frombuffer(body, _DTYPES[tensor.dtype]).reshape(tensor.shape)
    return values if tensor.dtype in ("i32", "f32") else to_float32(values)
