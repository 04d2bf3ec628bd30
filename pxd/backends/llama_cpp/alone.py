"""Runs a GGUF file as llama.cpp's own programs do, for `pxd doctor --full`.

The whole file is loaded with llama.cpp's defaults, without pxd's stages or KV cache. Its logits are
the reference for pxd's own.
"""

import atexit
import ctypes
import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from pxd.backends.llama_cpp.library import capture_log, count_cores, llama


def load(path: Path) -> Callable[[Sequence[int], Sequence[int]], Iterator[np.ndarray]]:
    """Load a model, and return `score(prompt, tokens)`; see `_score`. Raises `RuntimeError`."""
    with capture_log() as messages:
        model = llama.llama_model_load_from_file(bytes(path), llama.llama_model_default_params())
    if not model:
        raise RuntimeError(messages.reason)
    # Metal aborts at exit unless all buffers have been freed.
    atexit.register(llama.llama_model_free, model)
    return partial(_score, model)


def _score(model: int, prompt: Sequence[int], tokens: Sequence[int]) -> Iterator[np.ndarray]:
    """Yield the logits ``(vocab,)`` that predict each of `tokens`, which follow `prompt`."""
    params = llama.llama_context_default_params()
    params.n_ctx = len(prompt) + len(tokens)
    params.swa_full = False  # Sliding-window layers keep only their window.
    threads = min(count_cores(), int(os.environ.get("OMP_NUM_THREADS") or count_cores()))
    params.n_threads = params.n_threads_batch = threads
    if not (context := llama.llama_init_from_model(model, params)):
        raise MemoryError(f"there is no room for a context of {params.n_ctx} tokens")
    vocab_size = llama.llama_vocab_n_tokens(llama.llama_model_get_vocab(model))
    # One prefill, then one decode per token. The last token is only predicted, and never fed.
    steps = [prompt] + [[token] for token in tokens[:-1]]
    try:
        for step_tokens in steps:
            for start in range(0, len(step_tokens), params.n_batch):
                chunk = step_tokens[start : start + params.n_batch]
                ids = (ctypes.c_int32 * len(chunk))(*chunk)
                if status := llama.llama_decode(context, llama.llama_batch_get_one(ids, len(ids))):
                    raise RuntimeError(f"llama_decode returned {status}")
            yield np.ctypeslib.as_array(
                llama.llama_get_logits_ith(context, -1), (vocab_size,)
            ).copy()
    finally:
        llama.llama_free(context)
