"""Runs a file's MTP head in a context of its own, as llama.cpp's `common/speculative.cpp` does.

A multi-token prediction (MTP) head is an extra layer that drafts tokens for speculative decoding.
The file stores it as the block after the last decoder layer, and llama.cpp calls it "nextn". Its
context has a sequence for each request that it drafts for.
"""

import ctypes
from collections.abc import Sequence
from functools import partial

import numpy as np

from pxd.backends.llama_cpp.context import ContextOptions, ContextSize, Floats, LlamaContext
from pxd.backends.llama_cpp.library import llama
from pxd.backends.llama_cpp.model import Embedding, LlamaModel
from pxd.backends.llama_cpp.stage_header import count_layers
from pxd.models.formats.gguf import GgufHeader, GgufTensor
from pxd.planning.cost.llama_cpp_cache import LayerSizes
from pxd.scheduler.cache_sizes import HOUSEHOLD_REQUESTS
from pxd.wire import MAX_MTP_ROWS, MTP_CONTEXT
from pxd.worker.mtp import MAX_MTP_BATCH
from pxd.worker.runner import MtpRow
from pxd.worker.sampling.candidates import Candidates, DeviceLogits

ARCHITECTURES = (
    "qwen35",
    "qwen35moe",
    "qwen3next",
    "qwen4exp",
    "glm4moe",
    "glm-dsa",
    "deepseek2",
    "deepseek32",
)
"""The architectures whose MTP head is tested. Some others chain heads, or cannot roll back."""
_DECODE = llama.LLAMA_PROCESS_TYPE_DECODE


def head_tensors(header: GgufHeader) -> dict[str, GgufTensor]:
    """Return the tensors of a file's MTP head; none unless it has exactly one."""
    block = f"blk.{count_layers(header)}."
    has_one = header.setting("nextn_predict_layers") == 1
    if not has_one or f"{block}nextn.eh_proj.weight" not in header.tensors:
        return {}
    return {name: tensor for name, tensor in header.tensors.items() if name.startswith(block)}


def mtp_bytes(header: GgufHeader, sizes: LayerSizes) -> int:
    """Return the bytes of weights and KV of an MTP head that loads with the layers; else 0."""
    weight_bytes = sum(tensor.nbytes for tensor in head_tensors(header).values())
    if header.architecture not in ARCHITECTURES or not weight_bytes:
        return 0
    # Count its KV per token as that of the largest decoder layer.
    return weight_bytes + MTP_CONTEXT * max(sizes.kv_bytes_per_token)


class LlamaMtpHead(LlamaContext):
    """Implements `pxd.worker.runner.MtpHead`."""

    def __init__(
        self, model: LlamaModel, options: ContextOptions, embedding: Embedding | None = None
    ) -> None:
        """Allocate the head's context. Raises `ContextCreationFailed`.

        Args:
            embedding: Needed if the model was loaded without its embeddings.
        """
        # With pooled keys, each sequence makes the compute buffer larger.
        pools_keys = model.architecture in ("qwen4exp", "glm5-next")
        self.max_sequences = HOUSEHOLD_REQUESTS if pools_keys else MAX_MTP_ROWS
        size = ContextSize(
            MTP_CONTEXT, self.max_sequences, batch=MAX_MTP_BATCH, outputs=self.max_sequences
        )
        # Its batches are too small to be worth a buffer for uploading experts.
        options = options._replace(is_mtp=True, op_offload=False)
        super().__init__(model, size, options)
        # Only Qwen3-Next's graph keeps just the outputs' hidden states. The others have one for
        # every token, and would return the first token's if they were masked.
        self._is_masked = model.architecture == "qwen3next"
        llama.llama_set_embeddings_nextn(self.pointer, True, self._is_masked)
        self._embedding = embedding

    def __call__(self, rows: Sequence[MtpRow]) -> tuple[Floats | Candidates, Floats]:
        # `llama_decode` cannot take a hidden state beside an embedding.
        batch = llama.llama_batch_ext_init(self.pointer)
        try:
            last_indices = [self._add_row(batch, row) for row in rows]
            start = partial(llama.llama_process, self.pointer, _DECODE, batch)
            shape = bytes([*last_indices, *(row.sequence for row in rows)])
            logits = self._run_for_sampling(partial(self._compute, start), len(rows), shape)
        finally:
            llama.llama_batch_ext_free(batch)
        hidden = self.mtp_hidden(len(rows) if self._is_masked else last_indices[-1] + 1)
        if len(hidden) > len(rows):
            hidden = hidden[last_indices]
        return logits.candidates if isinstance(logits, DeviceLogits) else logits, hidden

    def _add_row(self, batch: int, row: MtpRow) -> int:
        """Copy a row into a `llama_batch_ext`, and return the index of its last token there."""
        self.remove(row.sequence, row.position)
        hidden = np.ascontiguousarray(row.hidden, np.float32)
        token_ids = np.array(row.tokens, np.int32)
        embedded = None if self._embedding is None else self._embedding(token_ids)
        index = 0
        for offset, token in enumerate(row.tokens):
            if embedded is None:
                index = llama.llama_batch_ext_add_token(batch, row.sequence, token)
            else:
                embedding = _c_row(embedded[offset])
                index = llama.llama_batch_ext_add_embd(batch, row.sequence, embedding)
            # the same on M-RoPE's four axes
            axes = (ctypes.c_int32 * 4)(*[row.position + offset] * 4)
            llama.llama_batch_ext_set_pos(batch, index, axes)
            llama.llama_batch_ext_set_embd_state(batch, index, _c_row(hidden[offset]))
        llama.llama_batch_ext_set_output_logits(batch, index, True)
        return index


def _c_row(values: Floats) -> ctypes.Structure:
    pointer = values.ctypes.data_as(ctypes.POINTER(ctypes.c_float))
    row: ctypes.Structure = llama.llama_embd(pointer, 1, len(values))
    return row
