"""A `llama_context`: the KV cache and the buffers of a step, all of a fixed size.

A *sequence* is llama.cpp's slot for one request, numbered from 0. A *cell* holds the KV of one
token, and can belong to several sequences. llama.cpp calls all KV and recurrent state together the
context's *memory*.

A whole model takes token ids and returns logits. A pipeline stage has only some layers, and takes
rows of hidden states; see `graph_cut.py`.
MTP is multi-token prediction, which llama.cpp calls "nextn".
"""

import ctypes
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.backends.llama_cpp import stage_state
from pxd.backends.llama_cpp.absent import allocating_only
from pxd.backends.llama_cpp.device_candidates import CandidateFinder
from pxd.backends.llama_cpp.graph import GraphHook, OnGraph, view_floats
from pxd.backends.llama_cpp.graph_cut import GraphCutter, GraphPart, read_token_ids, row_width
from pxd.backends.llama_cpp.internals import CACHE_SIZE_LOG, COMPUTE_BUFFER_LOG, RESERVE_OUTPUTS
from pxd.backends.llama_cpp.library import (
    attach_thread_pool,
    capture_log,
    declare,
    device_buffer_type,
    find_gpus,
    ggml,
    has_dedicated_vram,
    llama,
)
from pxd.backends.llama_cpp.memory import NULL_MEMORY, erase_kv, find_paged_kv
from pxd.backends.llama_cpp.model import LlamaModel
from pxd.backends.llama_cpp.warm_buffers import WarmBuffers
from pxd.executors.protocol import ExecutorError
from pxd.models.rope_scaling import Yarn
from pxd.wire import Buffer
from pxd.worker.sampling.candidates import DeviceLogits

Floats = NDArray[np.float32]
Integers = NDArray[np.int32]

_STATE_HEADER_BYTES = 8
"""The bytes before the content of a saved sequence."""
_STATE_ONLY = llama.LLAMA_STATE_SEQ_FLAGS_PARTIAL_ONLY
"""Save or load only sliding windows and recurrent state, without the KV of full attention."""
_ON_DEVICE = llama.LLAMA_STATE_SEQ_FLAGS_ON_DEVICE
_UNBOUNDED = -1  # as either end of a range of positions in llama.h
_ALLOCATION_FAILED = -2  # a status of `llama_decode`

_reserve_outputs = declare(RESERVE_OUTPUTS, ctypes.c_uint32, ctypes.c_void_p, ctypes.c_int32)


class ContextOptions(NamedTuple):
    """What a context computes."""

    kv_bits: int = 16
    yarn: Yarn | None = None
    part: GraphPart | None = None  # None for a whole model
    pooling: int = llama.LLAMA_POOLING_TYPE_NONE  # an encoder's
    flash_attention: bool = True  # where the device has it
    op_offload: bool = True  # whether a GPU computes long batches with the host's weights
    is_mtp: bool = False  # it runs the MTP head instead of the layers
    feeds_mtp: bool = False  # it provides `LlamaContext.mtp_hidden`
    finds_candidates: bool = False  # see `LlamaContext.decode_for_sampling`
    lender: int | None = None  # the `llama_context` whose embeddings and `lm_head` DFlash may use


class ContextSize(NamedTuple):
    """How much a context holds."""

    cells: int  # positions of KV, of all sequences together if `is_unified`
    sequences: int
    snapshots: int = 0  # earlier recurrent states of each sequence, for rollback
    batch: int = 64  # the max tokens of a call
    outputs: int = 64  # the max rows of logits of a call
    is_unified: bool = True  # if not, each sequence has `cells` of its own
    holds_prefixes: bool = False  # cells that belong to no sequence, which attention should skip


@dataclass(slots=True)
class Batch:
    """The tokens of one call of `llama_decode`."""

    inputs: NDArray[Any]  # int32 token ids (tokens,), or float32 values (tokens, width)
    positions: Integers  # (tokens,)
    sequences: Integers  # (tokens,)
    outputs: NDArray[np.bool_]  # (tokens,): whose logits are wanted
    rope: Integers | None = None  # (3, tokens): time, row and column; see `with_image_grids`
    causal: bool = True
    is_image: bool = False  # the inputs come from a vision encoder, and have no token ids
    # These two spare a stage copies of a long prompt's rows, during which its device would wait.
    token_ids: Integers | None = None  # (tokens,), if the rows of `inputs` lack them
    out: Floats | None = None  # (tokens, width): where to write the rows for the next stage
    meanwhile: Callable[[], None] | None = None  # runs while the device computes


class ContextCreationFailed(MemoryError):
    """llama.cpp has refused a context: usually for its size, or else for its options."""


class LlamaContext:
    """Runs batches, and edits sequences. Failures raise `RuntimeError` or `MemoryError`."""

    def __init__(
        self,
        model: LlamaModel,
        size: ContextSize,
        options: ContextOptions,
        on_graph: OnGraph | None = None,
    ) -> None:
        """Allocate the context. For a whole model, `on_graph` gets its graphs. Raises
        `ContextCreationFailed` or `ModelRefused`."""
        self.model = model
        self._options = options
        self.part = options.part
        self.finds_candidates = options.finds_candidates
        self._hook: GraphHook | None = None
        self._state_buffers = WarmBuffers()
        self._warm_bytes = 0  # Only buffers of one size are reused, so this rarely changes.
        self._cutter: GraphCutter | None = None
        if self.part:
            # llama.cpp rounds its largest batch up to a multiple of the sequences.
            self._cutter = GraphCutter(self.part, size.batch + size.sequences)
            on_graph = self._cutter.cut
        # The last values given to llama.cpp's setters; None until the first call.
        self._threads: int | None = None
        self._is_causal: bool | None = None
        editors = [on_graph] if on_graph else []
        self._finder: CandidateFinder | None = None
        if options.finds_candidates:
            self._finder = CandidateFinder(model.vocab_size, max(size.outputs, size.sequences))
            editors.append(self._finder.extend)
        params = _build_context_params(size, options)
        if editors:
            # The hook poses as a sampler, because llama.cpp shows each new graph to its samplers.
            self._hook = GraphHook(editors)
            params.samplers = self._hook.samplers
            params.n_samplers = 1
            params.n_outputs_max_per_seq = 1
        with capture_log(quiet=model.is_simulated) as messages, self._allocating() as own_tensors:
            self.pointer = llama.llama_init_from_model(model.pointer, params)
        self._own_tensors = own_tensors
        if self._cutter:
            self._cutter.finish_loading()
        if not self.pointer:
            raise ContextCreationFailed(messages.reason)
        self.compute_bytes, self.cache_bytes = _parse_buffer_sizes(messages.lines)
        if self._cutter:
            self.cache_bytes = int(self.cache_bytes * self._cutter.measure_cache_share())
        self.memory = llama.llama_get_memory(self.pointer)
        # llama.cpp may grant less than was asked for; `self.size` has the real sizes.
        batch = llama.llama_n_ubatch(self.pointer)  # no more than its cells
        snapshots = llama.llama_n_rs_seq(self.pointer)  # none unless the architecture has them
        self.size = size._replace(
            snapshots=snapshots, batch=batch, outputs=min(size.outputs, batch)
        )
        self._buffers = _BatchBuffers(batch)
        self._drafter_layers: Sequence[int] = ()
        if options.feeds_mtp:
            self.keep_all_rows()

    def _allocating(self) -> AbstractContextManager[list[int]]:
        if self.part:
            return allocating_only(self.part.owns)
        # If a cache's last tensor exceeds Vulkan's block of 1 GiB, ggml forgets to initialize its
        # views, and a save aborts. `allocating_only` initializes them.
        if ggml.ggml_backend_buft_name(device_buffer_type()).startswith(b"Vulkan"):
            return allocating_only(lambda _: True)
        return nullcontext([])

    def reserve_outputs(self) -> None:
        """Give llama.cpp's buffer for outputs its full size. Raises `MemoryError`.

        It would otherwise be freed, pinned and cleared in each step with more outputs than before.
        """
        with capture_log() as messages:
            if not _reserve_outputs(self.pointer, self.size.outputs):
                raise MemoryError(messages.reason)

    def keep_all_rows(self) -> None:
        """Have the last layer compute all tokens, as for an MTP head, and not only the outputs."""
        llama.llama_set_embeddings_nextn(self.pointer, True, False)  # on, and not masked

    def feed_drafter(self, layers: Sequence[int], *, is_on: bool = True) -> None:
        """Have `mtp_hidden` return the inputs of `layers` or, without any, the final state."""
        for layer in {*self._drafter_layers, *layers}:
            llama.llama_set_embeddings_layer_inp(self.pointer, layer, layer in layers)
        self._drafter_layers = layers
        llama.llama_set_embeddings_nextn(self.pointer, is_on and not layers, False)

    @cached_property
    def paged_kv(self) -> int | None:
        """The part of `memory` that `share_kv` and `remove_kv` edit; see `find_paged_kv`."""
        # Some files name a window that their architecture ignores. So rather than trust
        # `model.window`, see whether a saved state would have any content.
        state_bytes = llama.llama_state_seq_get_size_ext(self.pointer, 0, _STATE_ONLY)
        return find_paged_kv(self.memory, has_state=state_bytes > _STATE_HEADER_BYTES)

    @property
    def has_attention(self) -> bool:
        """False for a purely recurrent model, such as Mamba."""
        return self.paged_kv != NULL_MEMORY

    @property
    def saved_layout(self) -> str:
        """What the bytes of `save` depend on, beside the model: values may be transposed."""
        build = llama.llama_print_system_info().decode()
        return f"{build} gpu={bool(find_gpus())} flash={self._options.flash_attention} format=2"

    @property
    def input_width(self) -> int:
        """The float32 values that `decode` takes for a token, unless it takes token ids."""
        return row_width(self.part.inputs) if self.part else self.model.hidden_size

    def close(self) -> None:
        if getattr(self, "pointer", None):
            llama.llama_free(self.pointer)
        if self._hook is not None:
            self._hook.close()
        self._state_buffers.clear()
        self.pointer = self.memory = self._hook = self._finder = None

    __del__ = close

    def set_threads(self, count: int) -> None:
        if count != self._threads:  # llama.cpp's setters log, which calls back into Python.
            llama.llama_set_n_threads(self.pointer, count, count)
            pool = self.model.thread_pool(count)
            attach_thread_pool(self.pointer, pool, pool)
            self._threads = count

    def decode(self, batch: Batch, *, copy: bool = True) -> Floats:
        """Return a stage's rows ``(tokens, width)``, or the wanted logits ``(outputs, vocab)``.

        The rows are written to `batch.out`, if it is set.

        Args:
            copy: If false, the logits are only valid until the next batch, or until `close`.
        """
        if self._cutter and self.part and self.part.outputs:
            if any(batch.outputs.tobytes()):
                batch = replace(batch, outputs=np.zeros_like(batch.outputs))
            return self._cutter.read(self._run_stage(self._cutter, batch), batch.out)
        self._run_to_logits(batch)
        logits = self._read_logits(batch.outputs.tobytes().count(1))
        return logits.copy() if copy else logits

    def decode_for_sampling(self, batch: Batch) -> Floats | DeviceLogits:
        """Like `decode` without a copy. With `finds_candidates`, logits stay on the device."""
        outputs = batch.outputs.tobytes()
        if self._finder is None or not any(outputs):
            return self.decode(batch, copy=False)
        shape = outputs + batch.sequences.tobytes()
        return self._run_for_sampling(partial(self._run_to_logits, batch), outputs.count(1), shape)

    def _run_for_sampling(
        self, run: Callable[[], None], num_rows: int, shape: bytes
    ) -> Floats | DeviceLogits:
        """Return the logits of the pass that `run` makes; see `CandidateFinder.begin`."""
        if self._finder is None:
            run()
            return self._read_logits(num_rows)
        self._finder.begin(self.pointer, num_rows, shape)
        try:
            run()
        finally:
            are_on_device = self._finder.end()
        return self._finder.read() if are_on_device else self._read_logits(num_rows)

    def _run_to_logits(self, batch: Batch) -> None:
        if self._cutter is None:
            self._run(batch)
        else:
            self._run_stage(self._cutter, batch)

    def _read_logits(self, num_rows: int) -> Floats:
        return self._read_output(llama.llama_get_logits, num_rows, self.model.vocab_size)

    def decode_dummy_token(self, sequence: int) -> None:
        """Run a meaningless token at the start of an empty sequence."""
        zero = np.zeros(1, np.int32)
        takes_ids = self.part is None and self.model.has_embedding_table
        inputs = zero if takes_ids else np.ones((1, self.input_width), np.float32)
        self.decode(Batch(inputs, zero, np.array([sequence], np.int32), np.ones(1, bool)))

    def decode_normed(self, batch: Batch) -> tuple[Floats, Floats]:
        """Return the wanted logits, and the input of `lm_head` ``(tokens, hidden)``.

        All tokens of the batch count against `ContextSize.outputs`.
        """
        # LFM2's graph would have no logits. llama.cpp then skips the hook, and runs a stage uncut.
        if self.model.architecture in ("lfm2", "lfm2moe"):
            raise RuntimeError("pxd computes no embeddings with this model")
        llama.llama_set_embeddings(self.pointer, True)
        try:
            logits = self.decode(replace(batch, outputs=np.ones_like(batch.outputs)))
            width = self.model.output_size
            normed = self._read_output(llama.llama_get_embeddings, len(batch.inputs), width).copy()
        finally:
            llama.llama_set_embeddings(self.pointer, False)
        return logits[batch.outputs], normed

    def mtp_hidden(self, tokens: int) -> Floats:
        """Return a drafter's input ``(tokens, width)`` after a batch; see `feed_drafter`."""
        if layers := self._drafter_layers:
            shape = tokens, self.model.hidden_size
            inputs = (llama.llama_get_embeddings_layer_inp(self.pointer, layer) for layer in layers)
            return np.hstack([np.ctypeslib.as_array(values, shape) for values in inputs])
        view = self._read_output(llama.llama_get_embeddings_nextn, tokens, self.model.output_size)
        return view.copy()

    def pool(self, batch: Batch, width: int) -> list[Floats]:
        """Run an encoder; return a vector ``(width,)`` for each sequence, numbered from 0."""
        llama.llama_memory_clear(self.memory, False)
        self._run(batch)
        pooled = []
        for sequence in range(batch.sequences[-1] + 1):
            values = llama.llama_get_embeddings_seq(self.pointer, sequence)
            pooled.append(np.ctypeslib.as_array(values, (width,)).copy())
        return pooled

    def _read_output(self, get: "ctypes._NamedFuncPointer", rows: int, width: int) -> Floats:
        """Return a view of one of llama.cpp's output buffers."""
        if not rows:
            return np.empty((0, width), np.float32)
        source = get(self.pointer)
        if not source:
            raise RuntimeError("llama.cpp has computed no output")
        return view_floats(ctypes.addressof(source.contents), rows, width)

    def _run_stage(self, cutter: GraphCutter, batch: Batch) -> Integers:
        """Run a batch of rows, and return their tokens' ids."""
        inputs = batch.inputs
        if batch.is_image:
            tokens = np.zeros(len(inputs), np.int32)
        else:
            cutter.write(inputs)
            ids = batch.token_ids
            tokens = read_token_ids(inputs, self.model.vocab_size) if ids is None else ids
            # Only embeddings can have an image's positions. A later stage's graph ignores them.
            inputs = tokens if batch.rope is None else inputs[:, : self.model.hidden_size]

        def meanwhile() -> None:
            cutter.check_sizes(len(tokens))
            if batch.meanwhile is not None:
                batch.meanwhile()

        layout = batch.positions, batch.sequences, batch.outputs, batch.rope, batch.causal
        self._run(Batch(inputs, *layout, meanwhile=meanwhile))
        return tokens

    def _run(self, batch: Batch) -> None:
        """Run a batch with `llama_decode`."""
        inputs = batch.inputs
        positions = batch.positions
        is_embedded = inputs.ndim == 2
        # DeepStack models take wider inputs than their hidden states; text has zeros there.
        if is_embedded and (missing := self.model.input_size - inputs.shape[1]) > 0:
            inputs = np.pad(inputs, ((0, 0), (0, missing)))
        if is_embedded and self.model.has_mrope:
            # M-RoPE takes four positions per embedding. The first also addresses the KV cell,
            # so it is the token's index. A stage that takes images reads the time from the fourth
            # (`with_image_grids`). Others get no `rope`, and use the first as the time.
            text_rope = np.zeros_like(positions), positions, positions
            time, rows, columns = text_rope if batch.rope is None else batch.rope
            positions = np.concatenate([positions, rows, columns, time])
        if not self._options.pooling and batch.causal != self._is_causal:
            llama.llama_set_causal_attn(self.pointer, batch.causal)
            self._is_causal = batch.causal
        inputs = np.ascontiguousarray(inputs)
        c_batch = self._buffers.fill(inputs, positions, batch.sequences, batch.outputs)
        self._compute(lambda: llama.llama_decode(self.pointer, c_batch), batch.meanwhile)

    def _compute(
        self, start: Callable[[], int], meanwhile: Callable[[], None] | None = None
    ) -> None:
        """Start a pass, and wait for it. `start` returns a status of `llama_decode`."""
        if self.model.device_failure:
            # This fails the health check, which has the stage loaded again.
            raise ExecutorError(self.model.device_failure)
        with capture_log() as messages:
            status = start()
            try:
                if self._finder is not None and not status:
                    self._finder.queue_reads()
                if meanwhile is not None and not status:
                    meanwhile()
            finally:
                llama.llama_synchronize(self.pointer)
        if status:
            error = MemoryError if status == _ALLOCATION_FAILED else RuntimeError
            raise error(f"llama_decode returned {status}: {messages.reason}")
        # Metal learns of a failure while it waits, and only logs it. The outputs are then stale.
        if messages.errors:
            self.model.device_failure = f"the GPU has failed: {messages.errors[-1]}"
            raise RuntimeError(self.model.device_failure)

    def remove(self, sequence: int, start: int = _UNBOUNDED) -> None:
        """Remove a sequence's positions from `start` on, or all of it."""
        if not llama.llama_memory_seq_rm(self.memory, sequence, start, _UNBOUNDED):
            raise RuntimeError(f"llama.cpp cannot roll back to position {start}")

    def remove_kv(self, sequence: int, positions: range) -> None:
        """Remove positions from a sequence's KV, and leave its windows and recurrent state."""
        llama.llama_memory_seq_rm(self.paged_kv, sequence, positions.start, positions.stop)

    def erase_kv(self, sequence: int) -> None:
        """Zero a sequence's KV, as it may hold NaN. The caller must remove the sequence next."""
        # Without flash attention, that would take minutes. The health check then has to reload.
        if self._options.flash_attention and not self.model.device_failure:
            erase_kv(self.memory, sequence)

    def share_kv(self, source: int, target: int, positions: range) -> None:
        """Add positions of one sequence's KV to another, without a copy and without any state."""
        llama.llama_memory_seq_cp(self.paged_kv, source, target, positions.start, positions.stop)

    def save(
        self, sequence: int, *, state_only: bool = False, on_device: bool = False, kv_bytes: int = 0
    ) -> memoryview:
        """Return a sequence as bytes, or only its windows and recurrent state.

        With `on_device`, the values stay in a buffer there until the sequence's next such save,
        and the bytes only describe them. llama.cpp keeps that buffer as long as the context.
        Otherwise, a save with at most `kv_bytes` beside the state reuses an earlier one's buffer.
        """
        flags = (_STATE_ONLY if state_only else 0) | (_ON_DEVICE if on_device else 0)
        size = llama.llama_state_seq_get_size_ext(self.pointer, sequence, flags)

        def allocate(size: int) -> memoryview:
            if on_device or not kv_bytes:
                return np.empty(size, np.uint8).data  # NumPy takes huge pages, and zeroes none.
            if not size <= self._warm_bytes <= size + 2 * kv_bytes:
                self._warm_bytes = size + kv_bytes
            return self._state_buffers.take(self._warm_bytes)[:size]

        def write(data: Buffer) -> None:
            written = llama.llama_state_seq_get_data_ext(
                self.pointer, _c_bytes(data), size, sequence, flags
            )
            if not size or written != size:
                raise RuntimeError("llama.cpp cannot save a sequence")

        if self.part and size and not on_device:
            return stage_state.save_stage_state(self._own_tensors, size, write, allocate)
        data = allocate(size)
        write(data)
        return data

    def load(
        self, sequence: int, data: Buffer, *, state_only: bool = False, on_device: bool = False
    ) -> None:
        """Replace a sequence, or its state, with what `save` returned.

        `data` must be writable, and may be padded.
        """
        flags = (_STATE_ONLY if state_only else 0) | (_ON_DEVICE if on_device else 0)

        def read(data: Buffer) -> None:
            if not llama.llama_state_seq_set_data_ext(
                self.pointer, _c_bytes(data), len(data), sequence, flags
            ):
                raise RuntimeError("llama.cpp cannot restore a sequence")

        if self.part and not on_device:
            stage_state.load_stage_state(self._own_tensors, data, read)
        else:
            read(data)


def _parse_buffer_sizes(log_lines: list[str]) -> tuple[int, int]:
    """Return the bytes of a new context's compute buffers on its device, and of its KV and state.

    llama.cpp logs them to a hundredth of a MiB, as in "CPU compute buffer size = 12.50 MiB".
    """
    text = "\n".join(line for line in log_lines if "MiB" in line)
    mib_by_device = {device: float(mib) for device, mib in COMPUTE_BUFFER_LOG.findall(text)}
    # A GPU has a second, smaller buffer on the host, mostly for the attention mask. With unified
    # memory, that takes from the same RAM.
    sizes_mib = mib_by_device.values()
    compute_mib = max(sizes_mib, default=0) if has_dedicated_vram() else sum(sizes_mib)
    cache_mib = sum(float(mib) for mib in CACHE_SIZE_LOG.findall(text))
    return int(compute_mib * 2**20), int(cache_mib * 2**20)


def _build_context_params(size: ContextSize, options: ContextOptions) -> Any:
    """Return the `llama_context_params` for this size and these options."""
    params = llama.llama_context_default_params()
    params.n_ctx = size.cells if size.is_unified else size.cells * size.sequences
    params.n_seq_max = size.sequences
    params.n_rs_seq = size.snapshots
    params.n_batch = params.n_ubatch = size.batch
    params.n_outputs_max = max(size.outputs, size.sequences)
    params.kv_unified = size.is_unified and (size.sequences > 1 or size.holds_prefixes)
    params.swa_full = False
    params.pooling_type = options.pooling
    params.embeddings = bool(options.pooling)
    params.ctx_other = options.lender
    params.op_offload = options.op_offload
    if not options.flash_attention:
        params.flash_attn_type = llama.LLAMA_FLASH_ATTN_TYPE_DISABLED
    if options.is_mtp:
        params.ctx_type = llama.LLAMA_CONTEXT_TYPE_MTP
    if options.kv_bits == 8:
        params.type_k = params.type_v = llama.GGML_TYPE_Q8_0
    if options.yarn is not None:
        params.rope_scaling_type = llama.LLAMA_ROPE_SCALING_TYPE_YARN
        params.rope_freq_scale = 1 / options.yarn.factor
        params.yarn_orig_ctx = options.yarn.original
    return params


class _BatchBuffers:
    """A `llama_batch` that is filled again for each call, as making C pointers is slow."""

    def __init__(self, max_tokens: int) -> None:
        self._tokens = np.zeros(max_tokens, np.int32)
        self._positions = np.zeros(4 * max_tokens, np.int32)  # M-RoPE has four for each token.
        self._sequences = np.zeros(max_tokens, np.int32)
        self._outputs = np.zeros(max_tokens, bool)
        # `seq_id` is an array of pointers: each token's points at its entry of `_sequences`.
        offsets = self._sequences.itemsize * np.arange(max_tokens, dtype=np.uintp)
        self._arrays: dict[str, NDArray[Any]] = {
            "token": self._tokens,
            "pos": self._positions,
            "n_seq_id": np.ones(max_tokens, np.int32),
            "seq_id": self._sequences.ctypes.data + offsets,
            "logits": self._outputs,
        }
        types = dict(llama.llama_batch._fields_)
        pointers = {name: array.ctypes.data_as(types[name]) for name, array in self._arrays.items()}
        self._token_batch = llama.llama_batch(**pointers)
        del pointers["token"]
        self._embedding_batch = llama.llama_batch(**pointers)

    def fill(
        self, inputs: NDArray[Any], positions: Integers, sequences: Integers, outputs: NDArray[Any]
    ) -> Any:
        """Return the `llama_batch`. Embeddings are not copied, and must outlive its use."""
        count = len(inputs)
        self._positions[: len(positions)] = positions
        self._sequences[:count] = sequences
        self._outputs[:count] = outputs
        if inputs.ndim == 1:
            batch = self._token_batch
            self._tokens[:count] = inputs
        else:
            batch = self._embedding_batch
            batch.embd = ctypes.cast(inputs.ctypes.data, ctypes.POINTER(ctypes.c_float))
        batch.n_tokens = count
        return batch


def _c_bytes(data: Buffer) -> "ctypes.Array[ctypes.c_uint8]":
    return (ctypes.c_uint8 * len(data)).from_buffer(data)
