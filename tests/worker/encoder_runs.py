"""Loads an encoder and runs texts through it."""

from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.executors.protocol import LoadSpec
from pxd.request_options import SamplingParams, Task
from pxd.wire import NewRequest, Row, Step, Tensor
from pxd.worker.encoder_engine import EncoderEngine

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
pytest.importorskip("pxd.backends.torch.skeleton")
TEXTS = [[2 + (7 * place + size) % 38 for place in range(size)] for size in (9, 30, 3, 25, 8)]


def load(kind: str, path: Path) -> EncoderEngine:
    """With so little memory that MLX attends in pieces."""
    spec = LoadSpec(path=str(path), start=0, end=3, kv_bytes=1 << 20, working_bytes=20_000)
    return EncoderEngine(
        import_module(f"{EXECUTOR_KINDS[kind].package}.encoder").load_encoder, spec, id
    )


def run(engine: EncoderEngine, task: Task, texts: list[list[int]] = TEXTS) -> np.ndarray:
    tokens = np.array([token for text in texts for token in text], "<i4")
    step = Step(
        pipeline="p",
        session=0,
        step=0,
        rows=tuple(Row(number, 0, len(text), 1) for number, text in enumerate(texts)),
        tensor=Tensor("i32", tokens.shape),
        new_requests=tuple(NewRequest(n, SamplingParams(), task=task) for n in range(len(texts))),
    )
    vectors: Any = engine.step(step, tokens.tobytes())
    return np.array([np.frombuffer(vector, "<f4") for vector in vectors])
