"""llama.cpp as its own programs use it, and pxd's engines with their logits, to compare the two."""

import ctypes
import gc
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from pxd.backends.llama_cpp.library import llama
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.worker.loading.threads import ThreadCount
from pxd.worker.runner import ForwardBatch, ForwardOutput
from pxd.worker.sampling.candidates import DeviceLogits
from tests.backends.pipeline import Pipeline
from tests.models.model_directory import make_model_directory


class PlainLlama:
    """A whole file, with one sequence."""

    def __init__(self, file: Path, kv_bits: int = 16) -> None:
        self.model = llama.llama_model_load_from_file(
            bytes(file), llama.llama_model_default_params()
        )
        params = llama.llama_context_default_params()
        params.n_ctx, params.n_threads, params.n_threads_batch = 2048, 1, 1
        params.kv_unified, params.swa_full = True, False
        if kv_bits == 8:
            params.type_k = params.type_v = llama.GGML_TYPE_Q8_0
        self.context = llama.llama_init_from_model(self.model, params)
        assert self.context

    def decode(self, tokens: Sequence[int]) -> np.ndarray:
        ids = (ctypes.c_int32 * len(tokens))(*tokens)
        assert llama.llama_decode(self.context, llama.llama_batch_get_one(ids, len(ids))) == 0
        return self.logits()

    def decode_all(self, tokens: Sequence[int]) -> tuple[np.ndarray, np.ndarray]:
        """Return the logits ``(tokens, vocab)``, and final hidden states ``(tokens, hidden)``."""
        llama.llama_set_embeddings(self.context, True)  # This makes all tokens outputs.
        vocab_size = len(self.decode(tokens))
        width = llama.llama_model_n_embd(self.model)
        logits = llama.llama_get_logits(self.context)[: len(tokens) * vocab_size]
        hidden = llama.llama_get_embeddings(self.context)[: len(tokens) * width]
        return np.reshape(logits, (-1, vocab_size)), np.reshape(hidden, (-1, width))

    def logits(self) -> np.ndarray:
        """Of the last token, float32 ``(vocab,)``."""
        size = llama.llama_vocab_n_tokens(llama.llama_model_get_vocab(self.model))
        return np.ctypeslib.as_array(llama.llama_get_logits_ith(self.context, -1), (size,)).copy()

    def __del__(self) -> None:
        llama.llama_free(self.context)
        llama.llama_model_free(self.model)


def load_stages(
    file: Path, layers: int, cuts: Sequence[int], variant: ModelVariant = DEFAULT_VARIANT
) -> tuple[Pipeline, list[np.ndarray]]:
    """Also returns the list that gets the logits of each step."""
    # Earlier stages are in reference cycles, and the collector does not see llama.cpp's memory.
    # Gigabytes of them would slow down every fork.
    gc.collect()
    directory = make_model_directory(file, file.parent / "linked")
    pipeline = Pipeline.load(directory, layers, cuts, ("llama.cpp",), variant)
    return pipeline, record_logits(pipeline)


def record_logits(pipeline: Pipeline) -> list[np.ndarray]:
    """Let all stages use one thread, and return a list that gets the logits of each step."""
    logits: list[np.ndarray] = []
    for engine in pipeline.engines:
        runner: Any = engine.runner
        assert not runner.config.decode_mismatch, "the load's validation warns of a healthy model"
        runner._threads = ThreadCount(1)  # Attention rounds differently with more.
    forward = runner.forward

    def record(batch: ForwardBatch) -> ForwardOutput:
        output: ForwardOutput = forward(batch)
        values = output.values
        if isinstance(values, DeviceLogits):
            values = values.read_rows(range(len(values.candidates.totals))).copy()
        logits.extend(np.array(values))
        return output

    runner.forward = record
    return logits


def batch_logits(file: Path, layers: int, cuts: Sequence[int]) -> np.ndarray:
    """Return the logits ``(samples, vocab)`` of three requests that share their steps.

    The first is longer than the windows of generated models, and than DeepSeek V4's blocks. It runs
    alone if the model takes one request at a time.
    """
    pipeline, logits = load_stages(file, layers, cuts)
    max_requests = min(info.capabilities.max_requests for info in pipeline.infos)
    tokens_by_request = [
        {1: 130},
        {2: 5, 1: 9, 3: 40},
        {3: 1, 1: 1, 2: 1},
        {2: 1, 1: 1, 3: 3},
        {1: 1},
        {1: 1},
    ]
    positions = Counter[int]()
    rng = np.random.default_rng(0)
    for step in tokens_by_request:
        rows = [
            (request, positions[request], rng.integers(2, 100, count).tolist(), 1)
            for request, count in step.items()
            if request <= max_requests
        ]
        pipeline.step(rows)
        positions.update(step)
    assert np.isfinite(logits).all()
    assert len(np.unique(logits, axis=0)) > 1, "the logits do not depend on the tokens"
    return np.array(logits)
