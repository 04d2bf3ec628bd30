"""A `llama_context`: the KV cache and the buffers of a step, all of a fixed size."""

import ctypes
import re
import tempfile
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.llama_cpp.library import ggml, llama, logged
from pxd.executors.llama_cpp.model import LlamaModel
from pxd.models.rope_scaling import Yarn
from pxd.process.scratch import own_directory
from pxd.wire import Buffer

Floats = NDArray[np.float32]
Integers = NDArray[np.int32]

CELL_PADDING = 256
"""llama.cpp rounds the size of a KV cache up to a multiple of this."""
STATE_HEADER = 8
"""The bytes before the content of a saved sequence."""
_PARTIAL = llama.LLAMA_STATE_SEQ_FLAGS_PARTIAL_ONLY
_COMPUTE_BUFFER = re.compile(r"(\S+) compute buffer size = *([\d.]+) MiB")


class ContextOptions(NamedTuple):
    """What a context computes."""

    kv_bits: int = 16
    yarn: Yarn | None = None
    output: bytes = b""  # the name of the tensor with hidden states to return, instead of logits
    pooling: int = llama.LLAMA_POOLING_TYPE_NONE  # an encoder's
    flash_attention: bool = True  # where the device has it
    op_offload: bool = True  # whether a GPU computes long batches with the host's weights
    is_mtp: bool = False  # it runs the MTP head instead of the layers


class ContextSize(NamedTuple):
    """How much a context holds."""

    cells: int  # positions of KV, of all sequences together
    sequences: int
    snapshots: int = 0  # earlier recurrent states of each sequence, for rollback
    batch: int = 64  # the max tokens of a call
    outputs: int = 64  # the max rows of logits of a call


class Batch(NamedTuple):
    """The tokens of one call of `llama_decode`."""

    inputs: NDArray[Any]  # int32 token ids (tokens,), or float32 embeddings (tokens, hidden)
    positions: Integers  # (tokens,)
    sequences: Integers  # (tokens,)
    outputs: NDArray[np.bool_]  # (tokens,): whose logits are wanted
    rope: Integers | None = None  # (3, tokens): time, row and column; see `stage_header`'s `grids`
    causal: bool = True
    for_mtp: bool = False  # `LlamaContext.mtp_hidden` is wanted


class NoContext(MemoryError):
    """llama.cpp has refused a context: usually for its size, or else for its options."""


class LlamaContext:
    """Runs batches, and edits sequences. Failures raise `RuntimeError` or `MemoryError`."""

    def __init__(self, model: LlamaModel, size: ContextSize, options: ContextOptions) -> None:
        """Raises `NoContext`."""
        self.model, self._options = model, options
        params = llama.llama_context_default_params()
        params.n_ctx, params.n_seq_max, params.n_rs_seq = size[:3]
        params.n_batch = params.n_ubatch = size.batch
        params.n_outputs_max = max(size.outputs, size.sequences)
        params.kv_unified, params.swa_full = True, False
        if model.architecture == "minimax-m3":  # In a unified cache, its attention would be dense.
            params.kv_unified, params.n_ctx = False, size.cells * size.sequences
        params.pooling_type, params.embeddings = options.pooling, bool(options.pooling)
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
        if options.output:
            self._hidden = _TensorReader(options.output, model.hidden_size)
            params.cb_eval = self._hidden.callback
        with logged() as messages:
            self.pointer = llama.llama_init_from_model(model.pointer, params)
        if not self.pointer:
            raise NoContext(messages.reason)
        buffers = dict(_COMPUTE_BUFFER.findall("\n".join(messages.lines)))
        self.compute_bytes = int(max(map(float, buffers.values()), default=0) * 2**20)
        """The largest of the devices' buffers for a step."""
        self.memory = llama.llama_get_memory(self.pointer)
        batch = llama.llama_n_ubatch(self.pointer)  # no more than its cells
        self.size = size._replace(batch=batch, outputs=min(size.outputs, batch))
        self.can_snapshot = llama.llama_n_rs_seq(self.pointer) > 0

    def close(self) -> None:
        if getattr(self, "pointer", None):
            llama.llama_free(self.pointer)
        self.pointer = self.memory = None

    __del__ = close

    def set_threads(self, count: int) -> None:
        llama.llama_set_n_threads(self.pointer, count, count)

    def decode(self, batch: Batch) -> Floats:
        """Hidden states ``(tokens, hidden)``, or the wanted logits ``(outputs, vocab)``."""
        if self._options.output:
            # The last layer leaves out the tokens that are no outputs.
            self._hidden.results = []
            self._run(batch._replace(outputs=np.ones_like(batch.outputs)))
            [hidden] = self._hidden.results
            return hidden.reshape(len(batch.inputs), self.model.hidden_size)
        self._run(batch)
        return self._copied(llama.llama_get_logits, batch.outputs.sum(), self.model.vocab_size)

    def decode_normed(self, batch: Batch) -> tuple[Floats, Floats]:
        """The wanted logits, and the input of `lm_head` for all tokens, which count as outputs."""
        llama.llama_set_embeddings(self.pointer, True)
        try:
            logits = self.decode(batch._replace(outputs=np.ones_like(batch.outputs)))
            width = llama.llama_model_n_embd_out(self.model.pointer)
            normed = self._copied(llama.llama_get_embeddings, len(batch.inputs), width)
        finally:
            llama.llama_set_embeddings(self.pointer, False)
        return logits[batch.outputs], normed

    def mtp_hidden(self, tokens: int) -> Floats:
        """What an MTP head takes, ``(tokens, hidden)``, after a batch `for_mtp`."""
        return self._copied(llama.llama_get_embeddings_nextn, tokens, self.model.hidden_size)

    def pool(self, batch: Batch, width: int) -> list[Floats]:
        """An encoder's result ``(width,)`` for each sequence. They are numbered from 0."""
        llama.llama_memory_clear(self.memory, False)
        self._run(batch)
        results = (
            llama.llama_get_embeddings_seq(self.pointer, n) for n in range(batch.sequences[-1] + 1)
        )
        return [np.ctypeslib.as_array(each, (width,)).copy() for each in results]

    def _copied(self, get: "ctypes._NamedFuncPointer", rows: int, width: int) -> Floats:
        values = np.empty((rows, width), np.float32)
        if not rows:
            llama.llama_synchronize(self.pointer)  # so that a step's time is its own
        elif source := get(self.pointer):
            ctypes.memmove(values.ctypes.data, source, values.nbytes)
        else:
            raise RuntimeError("llama.cpp has computed no output")
        return values

    def _run(self, batch: Batch) -> None:
        inputs, positions, count = batch.inputs, batch.positions, len(batch.inputs)
        is_embedded = inputs.ndim == 2
        if is_embedded and (missing := self.model.input_size - inputs.shape[1]):
            inputs = np.pad(inputs, ((0, 0), (0, missing)))
        if is_embedded and self.model.has_mrope:
            plain = np.zeros_like(positions), positions, positions
            time, rows, columns = plain if batch.rope is None else batch.rope
            positions = np.concatenate([positions, rows, columns, time])
        if not self._options.pooling:
            llama.llama_set_causal_attn(self.pointer, batch.causal)
        if batch.for_mtp or batch.outputs.any():  # A change reallocates, so a replay makes none.
            llama.llama_set_embeddings_nextn(self.pointer, batch.for_mtp, False)
        inputs = np.ascontiguousarray(inputs)
        one_each = np.ones(count, np.int32)
        pointers = batch.sequences.ctypes.data + 4 * np.arange(count, dtype=np.uintp)
        fields = {
            "embd" if is_embedded else "token": inputs,
            "pos": positions,
            "n_seq_id": one_each,
            "seq_id": pointers,
            "logits": batch.outputs,
        }
        types = dict(llama.llama_batch._fields_)
        arrays = {name: ctypes.cast(each.ctypes.data, types[name]) for name, each in fields.items()}
        with logged() as messages:
            status = llama.llama_decode(self.pointer, llama.llama_batch(count, **arrays))
        if status:
            error = MemoryError if status == -2 else RuntimeError
            raise error(f"llama_decode returned {status}: {messages.reason}")

    def remove(self, sequence: int, start: int = -1) -> None:
        """Remove a sequence's positions from `start` on, or all of it."""
        if not llama.llama_memory_seq_rm(self.memory, sequence, start, -1):
            raise RuntimeError(f"llama.cpp cannot roll back to position {start}")

    def share(self, source: int, target: int, start: int, end: int) -> None:
        """Add positions [start, end) of one sequence to another, without a copy. That gives the
        target the source's state, too."""
        llama.llama_memory_seq_cp(self.memory, source, target, start, end)

    def size_of(self, sequence: int, *, state_only: bool = False) -> int:
        flags = _PARTIAL * state_only
        return int(llama.llama_state_seq_get_size_ext(self.pointer, sequence, flags))

    def save(self, sequence: int, *, state_only: bool = False) -> bytearray:
        """A sequence as bytes: `STATE_HEADER`, its KV, and then its windows and recurrent state."""
        data = bytearray(self.size_of(sequence, state_only=state_only))
        arguments = _c_bytes(data), len(data), sequence, _PARTIAL * state_only
        if llama.llama_state_seq_get_data_ext(self.pointer, *arguments) != len(data):
            raise RuntimeError("llama.cpp cannot save a sequence")
        return data

    def load(self, sequence: int, data: Buffer, *, state_only: bool = False) -> None:
        """Replace a sequence, or its state, with what `save` returned. `data` is writable, and may
        be padded."""
        arguments = _c_bytes(data), len(data), sequence, _PARTIAL * state_only
        if not llama.llama_state_seq_set_data_ext(self.pointer, *arguments):
            raise RuntimeError("llama.cpp cannot restore a sequence")

    def resize(self, size: ContextSize) -> None:
        """Change the size, and keep all sequences, but not their snapshots. If the new size cannot
        be had, this keeps the old one and raises `NoContext`."""
        # Through a file, as there may be no memory for both contexts.
        with tempfile.NamedTemporaryFile(dir=own_directory()) as file:
            path, data = file.name.encode(), bytearray()
            if not llama.llama_state_save_file(self.pointer, path, None, 0):
                file.truncate(0)  # The disk is full.
                data = bytearray(llama.llama_state_get_size(self.pointer))
                llama.llama_state_get_data(self.pointer, _c_bytes(data), len(data))
            old_size = self.size
            self.close()
            try:
                LlamaContext.__init__(self, self.model, size, self._options)
            except NoContext:
                LlamaContext.__init__(self, self.model, old_size, self._options)
                raise
            finally:
                self._restore(path, data)

    def _restore(self, path: bytes, data: bytearray) -> None:
        if not self.pointer or not (
            llama.llama_state_set_data(self.pointer, _c_bytes(data), len(data))
            if data
            else llama.llama_state_load_file(self.pointer, path, None, 0, ctypes.c_size_t())
        ):
            # Every request and prefix is lost, which only a new process makes known to the head.
            raise SystemExit("llama.cpp's KV cache was lost while it was resized")


def _c_bytes(data: Buffer) -> "ctypes.Array[ctypes.c_uint8]":
    return (ctypes.c_uint8 * len(data)).from_buffer(data)


class _TensorReader:
    """Copies a tensor out of each graph, and skips all that follows it."""

    def __init__(self, name: bytes, width: int) -> None:
        self.results: list[Floats] = []
        name_of = ggml.ggml_get_name

        def on_node(tensor: int, ask: bool, _: object) -> bool:
            if ask:
                return bool(name_of(tensor) == name)
            values = np.empty((ggml.ggml_nrows(tensor), width), np.float32)
            ggml.ggml_backend_tensor_get(tensor, values.ctypes.data, 0, values.nbytes)
            self.results.append(values)
            return False

        self.callback = llama.ggml_backend_sched_eval_callback(on_node)
