"""Runs embedding models and rerankers (encoders) from GGUF files.

Pooling turns the hidden states of a text into one vector. It is left to llama.cpp, because some
encoders have further layers after it.
"""

from pathlib import Path

import numpy as np

from pxd.backends.llama_cpp.context import Batch, ContextOptions, ContextSize, Floats, LlamaContext
from pxd.backends.llama_cpp.library import count_cores, free_memory, llama
from pxd.backends.llama_cpp.model import LlamaModel, simulate
from pxd.backends.llama_cpp.sizes import pad_cells
from pxd.executors.protocol import LoadSpec, ModelRefused
from pxd.models.describe import ModelFiles
from pxd.models.gguf.directory import WEIGHTS, read_model_header
from pxd.models.pooling import read_embedding_config
from pxd.wire import MAX_VECTORS
from pxd.worker.checks.fast_paths import use_fast_path
from pxd.worker.encoder_engine import EncoderModel, Integers
from pxd.worker.loading.model_files import as_executor_error
from pxd.worker.loading.stage_memory import LOW_MEMORY_ADVICE, check_weights_fit
from pxd.worker.loading.threads import ThreadCount, adaptive_threads

CALL_TOKENS = 256
"""Short texts share a call of this size. Its attention covers all tokens, and is then masked."""
_POOLINGS = {"mean": 1, "cls": 2, "lasttoken": 3, "rerank": 4}  # `llama_pooling_type`


class LlamaEncoder:
    """An `EncoderModel` that returns one hidden state for each text: the pooled one."""

    def __init__(self, model: LlamaModel, pooling: str) -> None:
        self._model = model
        flash = use_fast_path("flash-attention")
        self._options = ContextOptions(pooling=_POOLINGS[pooling], flash_attention=flash)
        self._reranks = pooling == "rerank"
        self._threads = ThreadCount(count_cores())
        self._context = self._new_context(CALL_TOKENS)

    def _new_context(self, tokens: int) -> LlamaContext:
        size = ContextSize(tokens, MAX_VECTORS, batch=tokens, outputs=tokens)
        return LlamaContext(self._model, size, self._options)

    def forward(self, tokens: Integers, mask: Integers, _types: Integers) -> Floats:
        """Encode ``(texts, length)`` to ``(texts, 1, hidden)``, or to scores ``(texts, 1)``."""
        length = tokens.shape[1]
        results = []
        # A text must fit into one call. The pointer is null if the last enlargement has failed.
        if length > self._context.size.batch or not self._context.pointer:
            self._context.close()
            self._context = self._new_context(pad_cells(length))
        width = 1 if self._reranks else self._model.hidden_size
        texts_per_call = max(1, CALL_TOKENS // length)
        with adaptive_threads(self._threads, self._context.set_threads):
            for first in range(0, len(tokens), texts_per_call):
                # Leave out the padding, where `mask` is 0. Each text becomes one sequence.
                rows, positions = np.nonzero(mask[first : first + texts_per_call])
                batch = Batch(
                    inputs=tokens[first + rows, positions].astype(np.int32),
                    positions=positions.astype(np.int32),
                    sequences=rows.astype(np.int32),
                    outputs=np.ones(len(rows), bool),
                )
                results += self._context.pool(batch, width)
        return np.array(results) if self._reranks else np.array(results)[:, None]


@as_executor_error()
def check_encoder(path: Path) -> None:
    """Raise `ExecutorError` unless llama.cpp computes the same as the original encoder."""
    if reason := _find_unsupported_feature(path):
        raise ModelRefused(f"this GGUF file cannot be served: {reason}; use the original model")


def _find_unsupported_feature(path: Path) -> str | None:
    header = read_model_header(path)
    model = simulate(header)
    if llama.llama_model_is_diffusion(model.pointer):
        return "it is a diffusion model"

    is_reranker = read_embedding_config(path).encoder == "rerank"
    if not is_reranker:
        if llama.llama_model_n_embd_out(model.pointer) != model.hidden_size:
            return "its embeddings are not as wide as its hidden states"
        return None

    num_labels = llama.llama_model_n_cls_out(model.pointer)
    if num_labels != 1:
        return f"it is a classifier with {num_labels} labels, and a reranker has one"
    token_types = header.tensors.get("token_types.weight")  # (hidden, types)
    has_several_token_types = token_types is not None and token_types.shape[1:] > (1,)
    if model.architecture == "bert" and has_several_token_types:
        return "llama.cpp leaves out the pooler and the token types of a BERT reranker"
    return None


def load_encoder(spec: LoadSpec, _model_files: ModelFiles, size: int) -> EncoderModel:
    """Load an encoder that takes `size` bytes. Implements `LoadEncoder`."""
    path = Path(spec.path)
    check_encoder(path)
    check_weights_fit(size, free_memory(), LOW_MEMORY_ADVICE)
    embedding = read_embedding_config(path)
    pooling = "rerank" if embedding.encoder == "rerank" else embedding.pooling
    return LlamaEncoder(LlamaModel(sorted(path.glob(WEIGHTS))), pooling)
