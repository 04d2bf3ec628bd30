"""Runs a file's MTP head in a context of its own, as llama.cpp's `common/speculative.cpp` does.

A multi-token prediction (MTP) head is an extra layer that drafts tokens for speculative decoding.
The file stores it as the block after the last decoder layer, and llama.cpp calls it "nextn". Its
context has a single sequence.
"""

import ctypes
from collections.abc import Sequence

import numpy as np

from pxd.executors.llama_cpp.context import ContextOptions, ContextSize, Floats, LlamaContext
from pxd.executors.llama_cpp.library import llama
from pxd.executors.llama_cpp.model import Embedding, LlamaModel
from pxd.executors.llama_cpp.stage_header import count_layers
from pxd.executors.llama_cpp.stage_ports import StagePorts
from pxd.executors.worker.mtp import MAX_MTP_BATCH
from pxd.models.formats.gguf import GgufHeader, GgufTensor
from pxd.planning.cost.llama_cpp_cache import LayerSizes
from pxd.wire import MTP_CONTEXT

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


_SEQUENCE = 0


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
    """Implements `pxd.executors.runner.MtpHead`."""

    def __init__(
        self, model: LlamaModel, options: ContextOptions, embedding: Embedding | None = None
    ) -> None:
        """Allocate the head's context. Raises `ContextCreationFailed`.

        Args:
            embedding: Needed if the model was loaded without its embeddings.
        """
        size = ContextSize(MTP_CONTEXT, 1, batch=MAX_MTP_BATCH, outputs=1)
        # Its batches are too small to be worth a buffer for uploading experts.
        options = options._replace(is_mtp=True, ports=StagePorts(), op_offload=False)
        super().__init__(model, size, options)
        # Only Qwen3-Next's graph keeps just the outputs' hidden states. The others have one for
        # every token, and would return the first token's if they were masked.
        self._is_masked = model.architecture == "qwen3next"
        llama.llama_set_embeddings_nextn(self.pointer, True, self._is_masked)
        self._embedding = embedding

    def __call__(
        self, tokens: Sequence[int], hidden: Floats, position: int
    ) -> tuple[Floats, Floats]:
        """Run `tokens` with their hidden states, replacing the KV from `position` on.

        Return the last token's logits ``(1, vocab)`` and hidden state ``(1, hidden)``. The logits
        are valid only until the next call, or until `close`.
        """
        self.remove(_SEQUENCE, position)
        hidden = np.ascontiguousarray(hidden, np.float32)
        embedded = None if self._embedding is None else self._embedding(np.array(tokens, np.int32))
        # `llama_decode` cannot take a hidden state beside an embedding.
        batch = llama.llama_batch_ext_init(self.pointer)
        try:
            for index, token in enumerate(tokens):
                if embedded is None:
                    llama.llama_batch_ext_add_token(batch, _SEQUENCE, token)
                else:
                    llama.llama_batch_ext_add_embd(batch, _SEQUENCE, _c_row(embedded[index]))
                # the same on M-RoPE's four axes
                axes = (ctypes.c_int32 * 4)(*[position + index] * 4)
                llama.llama_batch_ext_set_pos(batch, index, axes)
                llama.llama_batch_ext_set_embd_state(batch, index, _c_row(hidden[index]))
            llama.llama_batch_ext_set_output_logits(batch, len(tokens) - 1, True)
            self._compute(
                lambda: llama.llama_process(self.pointer, llama.LLAMA_PROCESS_TYPE_DECODE, batch)
            )
        finally:
            llama.llama_batch_ext_free(batch)
        logits = self._read_output(llama.llama_get_logits, 1, self.model.vocab_size)
        return logits, self.mtp_hidden(1 if self._is_masked else len(tokens))[-1:]


def _c_row(values: Floats) -> ctypes.Structure:
    pointer = values.ctypes.data_as(ctypes.POINTER(ctypes.c_float))
    row: ctypes.Structure = llama.llama_embd(pointer, 1, len(values))
    return row
