"""Runs a model on mlx-lm with none of pxd's code, for `pxd doctor --full`."""

import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
from mlx_lm.generate import generate_step
from mlx_lm.utils import load_config, load_model


def load(path: Path) -> Callable[[Sequence[int], Sequence[int]], Iterator[np.ndarray]]:
    """Load the model in `path`, and return `_score` bound to that model."""
    # mlx-lm knows Qwen3.5's language model only by the name of the multimodal model.
    model_type = re.sub(r"(qwen3_5.*)_text", r"\1", load_config(path)["model_type"])
    model, _ = load_model(path, model_config={"model_type": model_type})
    return partial(_score, model)


def _score(model: Any, prompt: Sequence[int], tokens: Sequence[int]) -> Iterator[np.ndarray]:
    """Yield the logprobs ``(vocab,)`` that predict each of `tokens`, which follow `prompt`."""
    forced = iter(tokens)
    for _, logprobs in generate_step(
        mx.array(list(prompt)),
        model,
        max_tokens=len(tokens),
        # Feed `tokens` instead of sampling. mlx-lm runs one step ahead, which gets the filler 0.
        sampler=lambda _: mx.array([next(forced, 0)]),
        # In 16 bits, the subtraction that normalizes them would round once more.
        logits_processors=[lambda _, logits: logits.astype(mx.float32)],
    ):
        yield np.array(logprobs)
