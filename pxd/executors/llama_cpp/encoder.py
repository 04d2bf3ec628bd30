"""Runs encoders from GGUF files. llama.cpp pools, as some have layers that follow the pooling."""

from pathlib import Path

import numpy as np

from pxd.executors.encoder_engine import EncoderModel, Integers
from pxd.executors.fast_paths import use_fast_path
from pxd.executors.llama_cpp.context import Batch, ContextOptions, ContextSize, Floats, LlamaContext
from pxd.executors.llama_cpp.library import count_cores, free_memory, llama
from pxd.executors.llama_cpp.model import LlamaModel, simulate
from pxd.executors.llama_cpp.sizes import pad_cells
from pxd.executors.model_files import as_executor_error
from pxd.executors.protocol import LoadSpec, ModelRefused
from pxd.executors.stage_memory import ADVICE, check_fits
from pxd.executors.threads import ThreadCount, adapted
from pxd.models.describe import ModelFiles
from pxd.models.gguf.directory import WEIGHTS, read_model
from pxd.models.pooling import read_embedding
from pxd.wire import MAX_VECTORS

CALL_TOKENS = 256
"""Shorter texts share a call. It computes the attention between all its tokens, and masks that."""
_POOLINGS = {"mean": 1, "cls": 2, "lasttoken": 3, "rerank": 4}


class LlamaEncoder:
    """An `EncoderModel`. Each text's hidden states are a single one, the pooled."""

    def __init__(self, model: LlamaModel, pooling: str) -> None:
        self._model, flash = model, use_fast_path("flash-attention")
        self._options = ContextOptions(pooling=_POOLINGS[pooling], flash_attention=flash)
        self._reranks, self._threads = pooling == "rerank", ThreadCount(count_cores()).half()
        self._context = self._new_context(CALL_TOKENS)

    def _new_context(self, tokens: int) -> LlamaContext:
        size = ContextSize(tokens, MAX_VECTORS, batch=tokens, outputs=tokens)
        return LlamaContext(self._model, size, self._options)

    def forward(self, tokens: Integers, mask: Integers, _types: Integers) -> Floats:
        length, results = tokens.shape[1], []
        if length > self._context.size.batch or not self._context.pointer:
            self._context.close()
            self._context = self._new_context(pad_cells(length))
        texts = max(1, CALL_TOKENS // length)
        with adapted(self._threads, self._context.set_threads):
            for first in range(0, len(tokens), texts):
                rows, positions = np.nonzero(mask[first : first + texts])
                arrays = tokens[first + rows, positions], positions, rows
                ids, places, numbers = (each.astype(np.int32) for each in arrays)
                batch = Batch(ids, places, numbers, np.ones(len(ids), bool))
                results += self._context.pool(
                    batch, 1 if self._reranks else self._model.hidden_size
                )
        return np.array(results) if self._reranks else np.array(results)[:, None]


@as_executor_error()
def check_encoder(path: Path) -> None:
    """Raises `ExecutorError` unless llama.cpp computes what the encoder's makers do."""
    header = read_model(path)
    model, types = simulate(header), header.tensors.get("token_types.weight")
    pointer, flaw = model.pointer, ""
    if llama.llama_model_is_diffusion(pointer):
        flaw = "it is a diffusion model"
    elif read_embedding(path).encoder != "rerank":
        if llama.llama_model_n_embd_out(pointer) != model.hidden_size:
            flaw = "its embeddings are not as wide as its hidden states"
    elif (labels := llama.llama_model_n_cls_out(pointer)) != 1:
        flaw = f"it is a classifier with {labels} labels, and a reranker has one"
    elif model.architecture == "bert" and types and types.shape[1:] > (1,):
        flaw = "llama.cpp leaves out the pooler and the token types of a BERT reranker"
    if flaw:
        raise ModelRefused(f"this GGUF file cannot be served: {flaw}; use the original model")


def load_encoder(spec: LoadSpec, _model_files: ModelFiles, size: int) -> EncoderModel:
    """See `LoadEncoder`."""
    path = Path(spec.path)
    check_encoder(path)
    check_fits(size, free_memory(), ADVICE)
    embedding = read_embedding(path)
    pooling = "rerank" if embedding.encoder == "rerank" else embedding.pooling
    return LlamaEncoder(LlamaModel(sorted(path.glob(WEIGHTS))), pooling)
