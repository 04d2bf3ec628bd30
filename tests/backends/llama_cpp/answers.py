"""Prompts for the real scheduler on llama.cpp, and a reference for its answers."""

import random
from collections.abc import Sequence
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import numpy as np

from pxd.backends.llama_cpp.context import Batch, ContextOptions, ContextSize, LlamaContext
from pxd.backends.llama_cpp.model import LlamaModel
from pxd.planning.model import Layout
from pxd.worker.loading.threads import ThreadCount
from tests.backends.llama_cpp.tiny import VOCAB_SIZE
from tests.backends.scheduled import ScheduledPipeline
from tests.pipeline.driven_head import Answer

END = 1


def offloading(root: Path) -> dict:
    return {"offload_bytes": 1 << 28, "offload_directory": str(root / "kv")}


def load_for_restores(
    path: Path, bounds: Sequence[int], context: int = 1024, snapshots: int = 3, **spec: Any
) -> ScheduledPipeline:
    """Load stages with an empty disk, and on one thread: attention rounds differently with more."""
    num_bytes = context << 19
    spec |= {"context": context, "kv_bytes": num_bytes, "offload_bytes": num_bytes}
    spec["layout"] = Layout(batch=512, requests=2, snapshots=snapshots)
    spec["offload_directory"] = mkdtemp(dir=path.parent)
    pipeline = ScheduledPipeline.load(path, bounds, ["llama.cpp"], **spec)
    for engine in pipeline.engines:
        assert not engine.runner.config.decode_mismatch
        engine.runner._threads = ThreadCount(1)
    return pipeline


def message(seed: int, length: int) -> list[int]:
    return [*random.Random(seed).choices(range(2, VOCAB_SIZE), k=length - 1), END]


class Reference:
    """Scores each answer in an empty context of the whole file, in one call."""

    def __init__(self, path: Path, kv_bits: int = 16, tokens: int = 768) -> None:
        model = LlamaModel([*path.glob("*.gguf")])
        size = ContextSize(tokens, 1, batch=tokens, outputs=tokens)
        self._context = LlamaContext(model, size, ContextOptions(kv_bits))
        self._context.set_threads(1)

    def check(self, prompt: Sequence[int], output: Answer) -> None:
        text = np.array([*prompt, *output.tokens[:-1]], np.int32)
        positions = np.arange(len(text), dtype=np.int32)
        self._context.remove(0)
        logits = self._context.decode(
            Batch(text, positions, 0 * positions, positions >= len(prompt) - 1)
        )
        logprobs = logits - np.log(np.exp(logits).sum(axis=1, keepdims=True))
        wanted = logprobs[range(len(logits)), output.tokens]
        assert np.abs(np.subtract(output.logprobs, wanted)).max() < 0.05
